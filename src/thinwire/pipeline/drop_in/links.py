"""``Links``: compressing stand-ins for the point-to-point calls of ``torch.distributed``."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import threading
import typing
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor

from thinwire.data_parallel.reducer import connect
from thinwire.frame import Direction
from thinwire.network import Transport, TransportError
from thinwire.pipeline.assembly import group_ranks
from thinwire.pipeline.control import Control
from thinwire.pipeline.drop_in.coder import BACKWARD, FORWARD, LinkCoder
from thinwire.pipeline.drop_in.kinds import Labeller, TensorKind
from thinwire.pipeline.drop_in.mailbox import Lane, Mailbox
from thinwire.pipeline.drop_in.samples import identify_samples
from thinwire.pipeline.drop_in.stream import Arrival, Label
from thinwire.pipeline.references import RAM
from thinwire.pipeline.tensors import compute_on_host
from thinwire.schemes import scheme
from thinwire.utils import devices
from thinwire.utils._torch_internals import get_group_timeout
from thinwire.utils.compatibility import Internal, internal
from thinwire.utils.errors import LinkError, SpecError, get_reason

#: The version of the messages. Ranks with different ones would wait for each other.
_PROTOCOL = 2
_DRAIN_SECONDS = 1.0


@dataclasses.dataclass(eq=False)
class Receive:
    """A receive that was started. ``arrival`` is set when it is complete."""

    into: Tensor
    peer: int
    lane: Lane
    arrival: Arrival | None = None


@dataclasses.dataclass
class _Queue:
    """The receives from one peer in one lane that are not complete yet, the oldest first."""

    receives: collections.deque[Receive] = dataclasses.field(default_factory=collections.deque)
    #: DualPipeV may run a forward and a backward pass in two threads.
    lock: threading.Lock = dataclasses.field(default_factory=threading.Lock)


class _Work:
    """The result of ``isend`` and ``irecv``."""

    def __init__(self, finish: Callable[[], None]) -> None:
        self._finish: Callable[[], None] | None = finish

    def wait(self) -> bool:
        """Block until the operation is complete."""
        if self._finish is not None:
            self._finish()
            self._finish = None
        return True


class Links(LinkCoder):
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
        forward: The scheme of the activations. The default is AQ-SGD in 6 bits a value at a
            sample's first visit, 5 at its second, and 4 afterwards.
        backward: The codec of their gradients. The default takes 6 bits a value.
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
        forward: str = FORWARD,
        backward: str = BACKWARD,
        *,
        ram: int = RAM,
        seed: int = 0,
        deadline: float | timedelta | None = None,
        transport: Transport | None = None,
        settings: Internal[Mapping[str, Any] | None] = None,
    ) -> None:
        if isinstance(deadline, timedelta):
            deadline = deadline.total_seconds()
        self._deadline = get_group_timeout(group) if deadline is None else deadline
        advice = "all ranks of a pipeline must call compress_pipeline, or create Links"
        with compute_on_host():
            self._transport = connect(group, transport, self._deadline, advice)
        self._ranks: Sequence[int] = range(self._transport.size)
        if dist.is_initialized():
            self._ranks = group_ranks(group)
        self._rank = self._ranks[self._transport.address]
        # They are compared before they are checked, so that no rank fails alone.
        specs = {"forward": _normalize_spec(forward), "backward": _normalize_spec(backward)}
        settings = {"protocol": _PROTOCOL, "num_stages": len(self._ranks), **(settings or {})}
        self._compare_settings({**specs, "ram": ram, "seed": seed, **settings})
        layout = f"{settings['num_stages']} stages on the ranks {list(self._ranks)}"
        super().__init__(forward, backward, ram, seed, layout, self._transport.bytes_a_message)
        self._mailbox = Mailbox(self._transport, self._deadline)
        # A thread that is still waiting in gloo when Python exits would abort the process.
        self._stop = weakref.finalize(self, self._mailbox.stop)
        self._queues: dict[tuple[int, Lane], _Queue] = collections.defaultdict(_Queue)
        self._failure: str | None = None
        self._labeller = Labeller(self._transport.address, self.origins, self.warnings)
        #: The group that the caller has named, by the function and the global rank of the peer.
        self._groups: dict[tuple[str, int], dist.ProcessGroup] = {}

    def _compare_settings(self, settings: Mapping[str, Any]) -> None:
        names = [f"rank {rank}" for rank in self._ranks]
        control = Control(self._transport, self._transport.address, range(len(names)), names)
        control.deadline = self._deadline
        with compute_on_host():
            by_rank = control.gather_setup({name: repr(x) for name, x in settings.items()})
        # A rank that fails below must not take its answer with it.
        with contextlib.suppress(TransportError):
            self._transport.flush(self._deadline)
        for name, other in zip(names, by_rank, strict=True):
            for key in sorted(other.keys() | by_rank[0].keys()):
                if other.get(key) != by_rank[0].get(key):
                    raise ValueError(
                        f"{name} has {key}={other.get(key)}, and {names[0]} has "
                        f"{key}={by_rank[0].get(key)}: all ranks need the same"
                    )

    # The stand-ins, which find out what a tensor is.

    def see(self, inputs: Any) -> None:
        """Name the micro-batch whose activations are sent next.

        The first stage calls this for each micro-batch. A later stage need only do so if it has
        completed the receive of another micro-batch in between.

        Args:
            inputs: On the first stage, the model's input, of shape [rows, ...], or a tuple, list or
                dictionary of such tensors. The hash of a row is its sample's id, and reaches the
                later stages with the activations. On these, the tensor that was given to ``recv``.

        Raises:
            ValueError: If the scheme predicts from tokens, and the input is a float tensor.
        """
        origin = self.origins.find(inputs)
        if origin is not None and origin[1].is_part_of_microbatch:
            self._labeller.resume_microbatch(*origin)
            return
        with self.broadcast_errors(), compute_on_host():
            self._labeller.begin_microbatch(identify_samples(inputs, self.forward_scheme))

    def isend(
        self,
        tensor: Tensor,
        dst: int,
        group: dist.ProcessGroup | None = None,
        tag: int = 0,
        *,
        kind: TensorKind | None = None,
    ) -> _Work:
        """Compress a tensor, and start to send it. The tensor may be changed at once.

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
        with self.broadcast_errors():
            self._check_matching("to", dst, group, tag)
            if kind is not None and kind not in typing.get_args(TensorKind):
                raise ValueError(f"kind={kind!r} is not one of {typing.get_args(TensorKind)}")
            label = self._labeller.label(tensor, self._find_peer(dst), kind)
        number = self.start_send(tensor, dst, label)
        return _Work(functools.partial(self._finish_send, dst, number))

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
        with self.broadcast_errors():
            self._check_matching("from", src, group, tag)
        receive = self.start_receive(tensor, src, Lane.MAIN)

        def finish() -> None:
            completed = self._complete_receives(receive)
            for one, arrival in completed:
                self._labeller.gradients.add(one.into, one.peer, arrival)
            assert receive.arrival is not None
            if receive.arrival.stream.direction != Direction.BACKWARD:
                # The caller may wait only for the last tensor of a micro-batch.
                for _, earlier in completed:
                    self._labeller.follow_arrival(receive.peer, earlier)
                self._labeller.follow_arrival(receive.peer, receive.arrival)

        return _Work(finish)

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
            start = self.isend if op.op is dist.isend else self.irecv
            works.append(start(op.tensor, op.peer, op.group, op.tag))
        return works

    def close(self) -> None:
        """Let the last messages leave, and release the transport. The links end with it."""
        self._failure = self._failure or "they were closed"
        self._stop()
        self._queues.clear()
        self._transport.close()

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

    # Sending and receiving.

    @internal
    def start_send(self, x: Tensor, dst: int, label: Label) -> int:
        """Start to send a tensor, and return the number of its message."""
        with self.broadcast_errors(f"to rank {dst}"):
            peer = self._find_peer(dst)
            return self._mailbox.send(peer, self.encode(x, peer, label))

    def _finish_send(self, dst: int, number: int | None) -> None:
        with self.broadcast_errors(f"to rank {dst}"):
            self._mailbox.wait_until_sent(self._find_peer(dst), number)

    @internal
    def flush(self) -> None:
        """Wait until all messages have left this process."""
        for peer in self._mailbox.list_peers():
            self._finish_send(self._ranks[peer], None)

    @internal
    def start_receive(self, into: Tensor, src: int, lane: Lane) -> Receive:
        """Take a place in the order of the messages from ``src``."""
        with self.broadcast_errors():
            receive = Receive(into, self._find_peer(src), lane)
        self._queues[receive.peer, lane].receives.append(receive)
        self._mailbox.expect(receive.peer, lane)
        return receive

    @internal
    def finish_receive(self, receive: Receive) -> Arrival:
        """Complete a receive and all that are ahead of it."""
        self._complete_receives(receive)
        assert receive.arrival is not None
        return receive.arrival

    def _complete_receives(self, last: Receive) -> list[tuple[Receive, Arrival]]:
        """Complete the receives up to ``last``, and return those that were not complete yet."""
        queue = self._queues[last.peer, last.lane]
        completed = []
        with self.broadcast_errors(f"from rank {self._ranks[last.peer]}"), queue.lock:
            while last.arrival is None:
                first = queue.receives.popleft()
                place, sections, _ = self._mailbox.take(first.peer, first.lane)
                try:
                    first.arrival = self.decode(place, sections, first.peer, first.into)
                except ValueError as error:
                    raise TransportError(str(error)) from error
                completed.append((first, first.arrival))
        return completed

    @internal
    def meet(self, peer: int) -> None:
        """Wait until the rank at this place in the group calls this too, or any rank has failed."""
        with self.broadcast_errors(f"from rank {self._ranks[peer]}"):
            self._mailbox.send(peer, b"")
            self._mailbox.expect(peer, Lane.MEETING)
            self._mailbox.take(peer, Lane.MEETING)

    @internal
    def meet_all(self) -> None:
        """Wait until all ranks call this, or one has failed. Only neighbours need a connection."""
        place = self._transport.address
        for peer in (place - 1, place + 1, place + 1, place - 1):
            if 0 <= peer < len(self._ranks):
                self.meet(peer)

    def _find_peer(self, rank: int) -> int:
        """Return the transport's address of a global rank."""
        if rank == self._rank or rank not in self._ranks:
            others = [other for other in self._ranks if other != self._rank]
            raise ValueError(
                f"rank {self._rank} has links to the global ranks {others}, not {rank}"
            )
        return self._ranks.index(rank)

    @contextlib.contextmanager
    @internal
    def broadcast_errors(self, direction: str = "") -> Iterator[None]:
        """Tell the other ranks of an exception inside the block. The links end with it."""
        if self._failure is not None:
            raise LinkError(f"the links of rank {self._rank} have ended: {self._failure}")
        try:
            devices.refuse_graph_capture()
            self._mailbox.check()
            try:
                yield
            except TransportError as error:
                raise LinkError(
                    f"rank {self._rank}: a message {direction} failed: {error}"
                ) from error
        except BaseException as error:
            if self._failure is None:
                kind, self._failure = get_reason(error, self._rank)
                with compute_on_host():
                    self._mailbox.abort(kind, self._failure)
                self._transport.drain(_DRAIN_SECONDS)
            raise


def _normalize_spec(spec: str) -> str:
    """Return the spelling of a spec that all of its spellings have, if it is valid."""
    try:
        return str(scheme(str(spec)))
    except SpecError:
        return str(spec)
