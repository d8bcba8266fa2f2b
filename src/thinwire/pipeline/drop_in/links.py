"""``Links``: compressing stand-ins for the point-to-point calls of ``torch.distributed``."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from thinwire import frame
from thinwire.data_parallel.reducer import connect
from thinwire.frame import Direction, Place
from thinwire.network import Transport, TransportError
from thinwire.pipeline.assembly import group_ranks
from thinwire.pipeline.control import Control
from thinwire.pipeline.drop_in.coder import BACKWARD, FORWARD, LinkCoder
from thinwire.pipeline.drop_in.inbox import Inbox, send_frame
from thinwire.pipeline.drop_in.samples import Samples, identify_samples
from thinwire.pipeline.drop_in.stream import UNCOMPRESSED, Stream
from thinwire.pipeline.references import RAM
from thinwire.pipeline.tensors import compute_on_host, is_compressible, is_mask
from thinwire.schemes import scheme
from thinwire.utils._torch_internals import get_group_timeout
from thinwire.utils.compatibility import Internal, internal
from thinwire.utils.errors import LinkError, SpecError, get_reason

#: ``Control`` has the first channels. The second of these is for the gradients of a schedule.
CHANNELS = (16, 17)
_DRAIN_SECONDS = 1.0
#: Space in a frame for the sample ids and the tokens, and for the maps of predictions.
_SIDE_BYTES = 1 << 28
_RECEIVED_AHEAD = (
    "rank %d has received several micro-batches before it sends one on, so its activations may be "
    "coded against those of other samples, and lose precision; call links.see(received) before "
    "sending those of each"
)


@dataclasses.dataclass(eq=False)
class Receive:
    """A receive that was started. ``stream`` and ``samples`` are set when it is complete."""

    into: Tensor
    peer: int
    channel: int
    stream: Stream | None = None
    samples: Samples | None = None


@dataclasses.dataclass
class _Queue:
    """The receives from one peer on one channel that are not complete yet, the oldest first."""

    inbox: Inbox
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

    The links tell what a tensor is:

    * An activation is a float tensor that requires a gradient, that has the width of an earlier
      activation, or that is the first after ``see`` or after an activation was received. It belongs
      to that micro-batch. Under ``torch.no_grad()``, one without a gradient changes no cache.
    * A gradient is a float tensor that requires none, and goes to a rank from which an activation
      of its width has come.
    * Integers, attention masks, tensors of fewer than 64 values and all other tensors arrive
      unchanged, and so does a tensor with an infinity or a NaN. Send a float table after the
      activations, or with ``torch.distributed`` itself.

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
        try:
            with compute_on_host():
                self._transport = connect(group, transport, self._deadline)
        except LinkError as error:
            advice = "all ranks of a pipeline must call compress_pipeline, or create Links"
            raise LinkError(f"{error}; {advice}") from error
        self._ranks: Sequence[int] = range(self._transport.size)
        if dist.is_initialized():
            self._ranks = group_ranks(group)
        self._rank = self._ranks[self._transport.address]
        # They are compared before they are checked, so that no rank fails alone.
        specs = {"forward": _normalize_spec(forward), "backward": _normalize_spec(backward)}
        settings = {"num_stages": len(self._ranks), **(settings or {})}
        self._compare_settings({**specs, "ram": ram, "seed": seed, **settings})
        layout = f"{settings['num_stages']} stages on the ranks {list(self._ranks)}"
        super().__init__(forward, backward, ram, seed, layout, self._transport.bytes_a_message)
        self._queues: dict[tuple[int, int], _Queue] = {}
        self._failure: str | None = None
        # The micro-batch to which the next activation belongs, and that activation's stream.
        self._samples: Samples | None = None
        self._next = Stream(Direction.FORWARD)
        #: Whether a micro-batch was received while the one before it had not been sent on.
        self._has_received_ahead = False
        #: By storage and offset, the stream and the samples that a tensor was last received with.
        self._origins = WeakIdKeyDictionary()
        #: The streams of activations and gradients, by their receiver and their form.
        self._known_streams: dict[tuple[Any, ...], Stream] = {}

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
        self._has_received_ahead = False
        stream, samples = self._find_origin(inputs)
        if stream is not None and stream.direction == Direction.FORWARD:
            self._samples = samples
            self._next = Stream(Direction.FORWARD, stream.edge + 1)
            return
        with self.broadcast_errors(), compute_on_host():
            self._samples = identify_samples(inputs, self.forward_scheme)
        self._next = Stream(Direction.FORWARD)

    def isend(self, tensor: Tensor, dst: int) -> _Work:
        """Compress a tensor, and start to send it. The tensor may be changed at once.

        Args:
            tensor: The tensor to send.
            dst: The global rank of the receiver.

        Returns:
            An object whose ``wait()`` blocks until all messages so far have left this process.
        """
        stream = self._choose_stream(tensor, dst)
        is_training = tensor.requires_grad or torch.is_grad_enabled()
        is_training = is_training or stream.direction == Direction.BACKWARD
        samples = self._samples if stream.direction == Direction.FORWARD else None
        if samples is not None and is_training and self._has_received_ahead:
            self.warn_once(_RECEIVED_AHEAD, self._rank)
        self.send_stream(tensor, dst, CHANNELS[0], stream, samples, is_training)
        return _Work(self.flush)

    def _choose_stream(self, x: Tensor, dst: int) -> Stream:
        form = _describe_form(x, dst)
        known = self._known_streams.get(form)
        if known and known.direction == Direction.BACKWARD and not x.requires_grad:
            return known
        is_expected = known or x.requires_grad or self._next.number == 0
        if not (is_expected and is_compressible(x)) or is_mask(x):
            return UNCOMPRESSED
        stream = self._next
        self._next = stream._replace(number=stream.number + 1)
        if self._samples is None:  # Nothing then tells where a micro-batch begins.
            stream = Stream(Direction.FORWARD, self._transport.address)
        self._known_streams.setdefault(form, stream)
        return stream

    def irecv(self, tensor: Tensor, src: int) -> _Work:
        """Start to receive a tensor.

        Args:
            tensor: The tensor to fill.
            src: The global rank of the sender.

        Returns:
            An object whose ``wait()`` blocks until ``tensor`` is filled.
        """
        receive = self.start_receive(tensor, src, CHANNELS[0])
        queue = self._queues[receive.peer, receive.channel]
        # As with torch's, the sender may wait for its send before this rank waits for the receive.
        with compute_on_host():
            queue.inbox.reserve([other.into.nbytes for other in queue.receives])

        def finish() -> None:
            stream = self.finish_receive(receive)
            if stream.direction == Direction.FORWARD:
                following = Stream(Direction.FORWARD, stream.edge + 1)
                if stream.number == 0:
                    self._has_received_ahead = self._next == following
                self._samples = receive.samples
                self._next = following
                gradients = Stream(Direction.BACKWARD, stream.edge)
                self._known_streams[_describe_form(tensor, src)] = gradients

        return _Work(finish)

    def send(self, tensor: Tensor, dst: int) -> None:
        """Compress and send a tensor, and block until it has left this process.

        Args:
            tensor: The tensor to send.
            dst: The global rank of the receiver.
        """
        self.isend(tensor, dst).wait()

    def recv(self, tensor: Tensor, src: int) -> None:
        """Receive a tensor, and block until it has arrived.

        Args:
            tensor: The tensor to fill.
            src: The global rank of the sender.
        """
        self.irecv(tensor, src).wait()

    def batch_isend_irecv(self, p2p_op_list: Sequence[dist.P2POp]) -> list[_Work]:
        """Start several sends and receives, as ``torch.distributed.batch_isend_irecv`` does.

        Args:
            p2p_op_list: The operations, made with ``dist.isend`` and ``dist.irecv``, without tags.

        Returns:
            An object with ``wait()`` for each operation.
        """
        if any(op.tag for op in p2p_op_list):
            raise ValueError("tw.Links matches messages by their order, and accepts no tags")
        starts = [self.isend if op.op is dist.isend else self.irecv for op in p2p_op_list]
        return [start(op.tensor, op.peer) for start, op in zip(starts, p2p_op_list, strict=True)]

    def close(self) -> None:
        """Release the transport. Nothing can be sent or received afterwards."""
        self._failure = self._failure or "they were closed"
        self._queues.clear()
        self._transport.close()

    # Sending and receiving.

    @internal
    def send_stream(
        self,
        x: Tensor,
        dst: int,
        channel: int,
        stream: Stream,
        samples: Samples | None,
        is_training: bool,
    ) -> None:
        """Start to send a message of ``stream``."""
        with self.broadcast_errors(f"to rank {dst}"), compute_on_host():
            peer = self._find_peer(dst)
            # A table that is only passed on stays exact, though it may require a gradient by now.
            if stream.direction == Direction.FORWARD and self._find_origin(x)[0] == UNCOMPRESSED:
                stream = UNCOMPRESSED
            data = self.encode(x, peer, stream, samples, is_training)
            for (source, _), queue in self._queues.items():
                if source == peer:  # It is still running, since it has to receive this message.
                    queue.inbox.post_ahead()
            send_frame(self._transport, peer, channel, data)

    @internal
    def flush(self) -> None:
        """Wait until all messages have left this process."""
        with self.broadcast_errors("to another rank"):
            self._transport.flush(self._deadline)

    @internal
    def start_receive(self, into: Tensor, src: int, channel: int) -> Receive:
        """Take a place in the order of the messages from ``src``."""
        with self.broadcast_errors():
            peer = self._find_peer(src)
        if (peer, channel) not in self._queues:
            self._queues[peer, channel] = _Queue(Inbox(self._transport, peer, channel))
        receive = Receive(into, peer, channel)
        self._queues[peer, channel].receives.append(receive)
        return receive

    @internal
    def finish_receive(self, receive: Receive) -> Stream:
        """Complete a receive and all that are ahead of it, and return its stream."""
        with self.broadcast_errors(f"from rank {self._ranks[receive.peer]}"), compute_on_host():
            queue = self._queues[receive.peer, receive.channel]
            with queue.lock:
                while receive.stream is None:
                    first = queue.receives.popleft()
                    max_bytes = 8 * first.into.nbytes + _SIDE_BYTES
                    data = queue.inbox.receive_frame(max_bytes, self._deadline)
                    try:
                        first.stream, first.samples = self.decode(data, first.peer, first.into)
                    except ValueError as error:
                        raise TransportError(str(error)) from error
                    by_offset = self._origins.setdefault(first.into.untyped_storage(), {})
                    by_offset[first.into.storage_offset()] = first.stream, first.samples
        return receive.stream

    def _find_origin(self, x: Any) -> tuple[Stream | None, Samples | None]:
        """Return the stream and the samples of a tensor that was received, or of a view of it."""
        if not isinstance(x, Tensor) or x.is_sparse:
            return None, None
        by_offset: dict[int, tuple[Stream | None, Samples | None]]
        by_offset = self._origins.get(x.untyped_storage(), {})
        return by_offset.get(int(x.storage_offset()), (None, None))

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
            try:
                yield
            except TransportError as error:
                raise LinkError(
                    f"rank {self._rank}: a message {direction} failed: {error}"
                ) from error
        except BaseException as error:
            if self._failure is None:
                self._abort(*get_reason(error, self._rank))
            raise

    def _abort(self, kind: str, reason: str) -> None:
        self._failure = reason
        with compute_on_host():
            data = b"".join(frame.build(Place(), [frame.abort_section(kind, reason)]))
            for peer, rank in enumerate(self._ranks):
                for channel in CHANNELS if rank != self._rank else ():
                    with contextlib.suppress(TransportError):  # A rank that is gone need not know.
                        send_frame(self._transport, peer, channel, data)
        self._transport.drain(_DRAIN_SECONDS)


def _normalize_spec(spec: str) -> str:
    """Return the spelling of a spec that all of its spellings have, if it is valid."""
    try:
        return str(scheme(str(spec)))
    except SpecError:
        return str(spec)


def _describe_form(x: Tensor, peer: int) -> tuple[Any, ...]:
    """Return what the tensors of a stream have in common, whatever their rows and positions."""
    return peer, x.dim(), x.shape[-1:], x.dtype
