"""``Links``: compressing stand-ins for the point-to-point calls of ``torch.distributed``."""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.frame import Direction
from thinwire.network import Transport
from thinwire.pipeline import placement
from thinwire.pipeline.drop_in.endpoint import Endpoint, Receive, Stages
from thinwire.pipeline.drop_in.kinds import Labeller, TensorKind
from thinwire.pipeline.drop_in.labels import Flag, Label
from thinwire.pipeline.drop_in.lessons import MAX_LESSONS
from thinwire.pipeline.drop_in.mailbox import Lane
from thinwire.pipeline.drop_in.plans import Choice
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.pipeline.plan import Plan
from thinwire.pipeline.references import RAM
from thinwire.pipeline.tensors import compute_on_host
from thinwire.utils.internal import Internal


class _Work:
    """The result of ``isend`` and ``irecv``.

    If torch carries the tensor, ``operation`` does that, and ``steps`` has a wait for it.
    """

    def __init__(self, finish: Callable[[], None], operation: dist.P2POp | None = None) -> None:
        self.steps: list[Callable[[], object]] = [finish]
        self.operation = operation

    def wait(self) -> bool:
        """Block until the operation is complete."""
        while self.steps:
            self.steps[0]()
            del self.steps[0]
        self.operation = None
        return True


class Links(Endpoint):
    """Compressed versions of ``send`` and ``recv``, for a pipeline with a loop of your own.

    Creating it is collective: all ranks of ``group`` must do so, with the same arguments. As in
    ``torch.distributed``, the messages between two ranks are received in the order in which they
    were sent, into tensors of their size and dtype. Tensors may be on any device.

    Unless a send names the ``kind`` of its tensor, the links compress only what they recognize:

    * An activation requires a gradient, or is a detached copy of a tensor that does. Under
      ``torch.no_grad()``, it has the place after ``see`` that an activation had in training, and
      changes no cache. A frozen stage's only float tensor is one from the second micro-batch on.
    * A gradient is what autograd has computed for a received activation, or a copy of that. On a
      stage without autograd, it is a tensor that goes back in an activation's size, from the second
      one on.
    * All other tensors arrive unchanged. So do attention masks, whole numbers, tensors of fewer
      than 64 values, and those with an infinity or a NaN, whatever their kind.

    Args:
        group: The process group of the pipeline. Default: the default process group.
        forward: The scheme of the activations, or a ``Plan``, as in ``compress_pipeline``. Edge
            ``i`` of a plan lies between the group's ranks ``i`` and ``i + 1``.
        backward: The codec of their gradients.
        bits: The bits of a value in both directions, as in ``compress_pipeline``.
        ram: The limit in bytes of the cache that each end of a link keeps for each activation.
            Samples that do not fit into it are sent as in a first visit.
        seed: The seed for stochastic rounding, from 0 to 2^63 - 1.
        deadline: The timeout in seconds for each message, and for the ranks to connect. Default:
            the timeout of ``group``.
        transport: A transport whose endpoints are the ranks of ``group``. If None, one is created.

    Raises:
        ValueError: If the ranks have different arguments. All of them raise it.
        SpecError: If a scheme is invalid, or needs ``Pipeline``. The message names it.
        LinkError: If a rank does not connect. The methods raise it if a rank is lost or a message
            is damaged, and the other ranks then raise it too.

    Example::

        links = tw.Links()
        if rank == 0:
            links.see(tokens)
            hidden = first_half(tokens)
            links.send(hidden, 1)
            links.recv(gradient, 1)
            hidden.backward(gradient)
        else:
            links.recv(hidden, 0)
            second_half(hidden.requires_grad_()).mean().backward()
            links.send(hidden.grad, 0)
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        forward: str | Plan | None = None,
        backward: str | None = None,
        *,
        bits: float | None = None,
        ram: int = RAM,
        seed: int = 0,
        deadline: float | timedelta | None = None,
        transport: Transport | None = None,
        stages: Internal[Stages | None] = None,
    ) -> None:
        choice = Choice(forward, backward, bits)
        super().__init__(group, choice, ram, seed, deadline, transport, stages)
        self._group = group
        self._has_schedule = stages is not None
        self._labeller = Labeller(self.address, self.origins, self.warnings)
        #: The group that the caller has named, by the function and the global rank of the peer.
        self._groups: dict[tuple[str, int], dist.ProcessGroup] = {}
        #: The micro-batch of the latest activation in training.
        self._latest: Samples | None = None

    def see(self, inputs: Any, lengths: Tensor | Sequence[int] | None = None) -> None:
        """Name the micro-batch whose activations are sent next.

        The first stage of a loop calls this for each micro-batch. A later stage need only do so if
        it has completed the receive of another micro-batch in between. With a schedule, it is only
        needed for ``lengths``, and is called with the whole batch before the step.

        Args:
            inputs: On the first stage, the model's input, of shape [rows, ...], or a tuple, list or
                dictionary of such tensors. The hash of a row is its sample's id, and reaches the
                later stages with the activations. It leaves out the padding if an attention mask
                is among the inputs. On later stages, the tensor that was given to ``recv``.
            lengths: The number of tokens in each row, which may be padded at the right or at the
                left. The activations of the padding and their gradients are then not sent on any
                link, and arrive as zeros. No loss and no other position may depend on them.

        Raises:
            ValueError: If ``lengths`` don't suit the input, or if the scheme needs tokens and the
                input is a float tensor.
        """
        origin = self.origins.find(inputs)
        if origin is not None and origin[1].is_part_of_microbatch:
            self._labeller.resume_microbatch(*origin)
            return
        with self.broadcast_errors(), compute_on_host():
            self.identifier.set_lengths(inputs, lengths)
            if not self._has_schedule:
                self._labeller.begin_microbatch(self.identifier.identify(inputs))

    def isend(
        self,
        tensor: Tensor,
        dst: int,
        group: dist.ProcessGroup | None = None,
        tag: int = 0,
        *,
        kind: TensorKind | None = None,
    ) -> _Work:
        """Start to compress and send a tensor. The tensor may be changed at once.

        Args:
            tensor: The tensor to send.
            dst: The global rank of the receiver.
            group: As in torch. Messages are matched by their order, so all that go from one rank
                to another must name the same group, or none.
            tag: It must be 0.
            kind: ``"activation"``, ``"gradient"``, or ``"exact"`` for a tensor that must arrive
                unchanged. By default, the links find out, which takes tens of milliseconds for
                a detached activation.

        Returns:
            An object whose ``wait()`` blocks until this message has left the process. It then
            arrives even if the process ends.
        """
        return self._start_alone(self._prepare_send(tensor, dst, group, tag, kind))

    def irecv(
        self, tensor: Tensor, src: int, group: dist.ProcessGroup | None = None, tag: int = 0
    ) -> _Work:
        """Start to receive a tensor.

        Args:
            tensor: The tensor to fill.
            src: The global rank of the sender.
            group: As in ``isend``.
            tag: It must be 0.

        Returns:
            An object whose ``wait()`` blocks until ``tensor`` is filled.
        """
        return self._start_alone(self._prepare_receive(tensor, src, group, tag))

    def send(
        self,
        tensor: Tensor,
        dst: int,
        group: dist.ProcessGroup | None = None,
        tag: int = 0,
        *,
        kind: TensorKind | None = None,
    ) -> None:
        """Compress and send a tensor, and block until it has left this process.

        Args:
            tensor: The tensor to send.
            dst: The global rank of the receiver.
            group: As in ``isend``.
            tag: It must be 0.
            kind: As in ``isend``.
        """
        self.isend(tensor, dst, group, tag, kind=kind).wait()

    def recv(
        self, tensor: Tensor, src: int, group: dist.ProcessGroup | None = None, tag: int = 0
    ) -> None:
        """Receive a tensor, and block until it has arrived.

        Args:
            tensor: The tensor to fill.
            src: The global rank of the sender.
            group: As in ``isend``.
            tag: It must be 0.
        """
        self.irecv(tensor, src, group, tag).wait()

    def batch_isend_irecv(self, p2p_op_list: Sequence[dist.P2POp]) -> list[_Work]:
        """Start several sends and receives, as ``torch.distributed.batch_isend_irecv`` does.

        Args:
            p2p_op_list: The operations, made with ``dist.isend`` and ``dist.irecv``, without tags.

        Returns:
            An object with ``wait()`` for each operation.
        """
        works = []
        for op in p2p_op_list:
            prepare = self._prepare_send if op.op is dist.isend else self._prepare_receive
            works.append(prepare(op.tensor, op.peer, op.group, op.tag))
        operations = [work.operation for work in works if work.operation is not None]
        # NCCL has one handle for a whole batch, and other backends one for each operation.
        handles = dist.batch_isend_irecv(operations) if operations else []
        for number, work in enumerate(work for work in works if work.operation is not None):
            own = [handles[number]] if len(handles) == len(operations) else handles
            work.steps[:0] = [handle.wait for handle in own]
        return works

    def _start_alone(self, work: _Work) -> _Work:
        """Start torch's part of an operation, if it has one."""
        if (op := work.operation) is not None:
            work.steps.insert(0, op.op(op.tensor, op.peer, op.group).wait)
        return work

    def _prepare_send(
        self,
        tensor: Tensor,
        dst: int,
        group: dist.ProcessGroup | None,
        tag: int,
        kind: TensorKind | None = None,
    ) -> _Work:
        with self.broadcast_errors():
            self._check_matching("to", dst, group, tag)
            if kind is not None and kind not in typing.get_args(TensorKind):
                raise ValueError(f"kind={kind!r} is not one of {typing.get_args(TensorKind)}")
            label = self._labeller.label(tensor, self.find_peer(dst), kind)
            label = label._replace(is_guessed=True)
            self._follow_steps(label)
        operation = None
        if self._suits_torch(tensor, dst):
            label = label.add_flags(Flag.ANNOUNCED)
            copy = tensor.detach().clone(memory_format=torch.contiguous_format)
            operation = dist.P2POp(dist.isend, copy, dst, self._group)
        send = self.start_send(tensor, dst, label)
        return _Work(functools.partial(self.finish_send, send), operation)

    def _prepare_receive(
        self, tensor: Tensor, src: int, group: dist.ProcessGroup | None, tag: int
    ) -> _Work:
        with self.broadcast_errors():
            self._check_matching("from", src, group, tag)
            suits_torch = self._suits_torch(tensor, src)
        receive = self.start_receive(tensor, src, Lane.MAIN, suits_torch)
        work = _Work(functools.partial(self._follow_receive, receive))
        if suits_torch:
            dense = tensor.data.contiguous()
            work.operation = dist.P2POp(dist.irecv, dense, src, self._group)
            work.steps.insert(0, functools.partial(tensor.data.copy_, dense))  # if it is a copy
        return work

    def _suits_torch(self, tensor: Tensor, rank: int) -> bool:
        """Return whether torch carries a tensor. Over gloo, the links do that just as fast."""
        is_spared = self.find_peer(rank) in self.edges.spared and dist.is_initialized()
        return is_spared and placement.sends_directly(self._group, tensor.device.type)

    def _follow_receive(self, receive: Receive) -> None:
        completed = self.complete_receives(receive)
        for one, arrival in completed:
            self._labeller.gradients.add(one.into, one.peer, arrival)
        assert receive.arrival is not None
        if receive.arrival.stream.direction != Direction.BACKWARD:
            # The caller may wait only for the last tensor of a micro-batch, or for that one first.
            for arrival in [arrival for _, arrival in completed] or [receive.arrival]:
                self._labeller.follow_arrival(receive.peer, arrival)

    def _follow_steps(self, label: Label) -> None:
        """End a step before an activation if the gradient of the one before it has come back."""
        if label.stream.direction == Direction.FORWARD and label.is_training:
            if self.lessons.has_samples(self._latest) or self.lessons.backlog >= MAX_LESSONS:
                self.end_step()
            self._latest = label.samples

    def _check_matching(
        self, direction: str, rank: int, group: dist.ProcessGroup | None, tag: int
    ) -> None:
        """Raise ValueError if torch would match a message by anything but its order."""
        if tag:
            raise ValueError("tw.Links matches messages by their order, and accepts no tags")
        if group is not None and self._groups.setdefault((direction, rank), group) is not group:
            raise ValueError(
                f"tw.Links matches messages by their order, but those {direction} rank {rank} name "
                "different groups; if both ranks have them in the same order, name only one"
            )
