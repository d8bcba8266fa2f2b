"""Send and receive the labelled tensors of a rank, with threads that code the large ones."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import itertools
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.data_parallel.reducer import connect
from thinwire.native.threads import use_spare_cores
from thinwire.network import Transport, TransportError
from thinwire.pipeline.assembly import group_ranks
from thinwire.pipeline.drop_in.coder import LinkCoder
from thinwire.pipeline.drop_in.labels import Arrival, Flag, Label, Stream, name_carrying_stream
from thinwire.pipeline.drop_in.mailbox import Lane, Mailbox
from thinwire.pipeline.drop_in.neighbours import is_fast, meet_neighbours
from thinwire.pipeline.drop_in.plans import Choice
from thinwire.pipeline.drop_in.stream import Decoded
from thinwire.pipeline.drop_in.worker import Worker, is_slow
from thinwire.pipeline.plan import Plan
from thinwire.pipeline.tensors import compute_on_host
from thinwire.utils import devices
from thinwire.utils._torch_internals import get_group_timeout
from thinwire.utils.errors import LinkError, get_reason
from thinwire.utils.internal import Internal, internal

#: The version of the messages. Ranks with different ones would wait for each other.
_PROTOCOL = 3
_DRAIN_SECONDS = 1.0
#: Each message that waits for its encoder, or is decoded before it is asked for, takes a buffer.
_MAX_UNENCODED = 4
_MAX_AHEAD = 2


class Stages(NamedTuple):
    """What a schedule knows of its pipeline.

    Attributes:
        ranks: The place in the group of each stage's rank.
        carrier: As in ``Neighbour``.
        settings: What must be equal on all ranks.
    """

    ranks: Sequence[int]
    carrier: str
    settings: Mapping[str, Any]


class Send(NamedTuple):
    """A send that was started. ``number`` is for ``Mailbox.wait_until_sent``."""

    peer: int
    stream: Stream
    number: futures.Future[int]


class _Decoding(NamedTuple):
    """The job for the frame that ``Mailbox.expect`` has given this ``number``."""

    number: int
    decoded: futures.Future[Decoded]


@dataclasses.dataclass(eq=False)
class Receive:
    """A receive that was started. ``arrival`` is set when it is complete.

    ``is_announced`` says that torch's own operations fill the tensor.
    """

    into: Tensor
    peer: int
    lane: Lane
    is_announced: bool
    arrival: Arrival | None = None


@dataclasses.dataclass
class _Outbox:
    """The encoder for one peer, and its latest messages."""

    worker: Worker = dataclasses.field(default_factory=Worker)
    sends: collections.deque[Send] = dataclasses.field(
        default_factory=lambda: collections.deque(maxlen=_MAX_UNENCODED)
    )


@dataclasses.dataclass
class _Inbox:
    """The messages from one peer in one lane.

    Attributes:
        receives: Those that were started and are not complete yet, the oldest first.
        decodings: Their jobs, followed by those of messages that are decoded ahead.
        promised: The number of further receives that are certain to be started in this step.
        lock: DualPipeV may run a forward and a backward pass in two threads.
    """

    worker: Worker = dataclasses.field(default_factory=Worker)
    receives: collections.deque[Receive] = dataclasses.field(default_factory=collections.deque)
    decodings: collections.deque[_Decoding] = dataclasses.field(default_factory=collections.deque)
    promised: int = 0
    lock: threading.Lock = dataclasses.field(default_factory=threading.Lock)


class Endpoint(LinkCoder):
    """A rank's end of the links. Creating it is collective. A peer is a place in the group."""

    def __init__(
        self,
        group: dist.ProcessGroup | None,
        choice: Choice,
        ram: int,
        seed: int,
        deadline: float | timedelta | None,
        transport: Transport | None,
        stages: Stages | None,
    ) -> None:
        if isinstance(deadline, timedelta):
            deadline = deadline.total_seconds()
        deadline = get_group_timeout(group) if deadline is None else deadline
        advice = "all ranks of a pipeline must call compress_pipeline, or create Links"
        with compute_on_host():
            self._transport = connect(group, transport, deadline, advice)
        self._ranks: Sequence[int] = range(self._transport.size)
        if dist.is_initialized():
            self._ranks = group_ranks(group)
        address = self._transport.address
        self.address: Internal[int] = address
        self._rank = self._ranks[address]

        # The settings are compared before they are checked, so that no rank fails alone.
        places, carrier, settings = stages or Stages(range(len(self._ranks)), "", {})
        settings = {**choice.describe(), "ram": ram, "seed": seed, **settings}
        settings |= {"protocol": _PROTOCOL, "num_stages": len(places)}
        with compute_on_host():
            neighbours = meet_neighbours(self._transport, self._ranks, deadline, settings, carrier)
        self._neighbours = neighbours
        on_this_host = sum(other.host == neighbours[address].host for other in neighbours)
        self._local_ranks = max(on_this_host, int(os.environ.get("LOCAL_WORLD_SIZE") or 1))
        pairs = itertools.pairwise(places)
        links = sum(a != b and not is_fast(neighbours, a, b) for a, b in pairs)
        plans = choice.make_plans(links, None if stages is None else len(places) - 1)
        spared = {peer for peer in range(len(neighbours)) if is_fast(neighbours, address, peer)}
        if isinstance(choice.forward, Plan):
            # A loop receives before it knows the edge, which is therefore that of the two ranks.
            adjacent = [] if stages else [peer for peer in (address - 1, address + 1) if peer >= 0]
            spared = {peer for peer in adjacent if plans.usual.schemes(min(address, peer)) is None}
        cuts = f"{len(places)} stages on the ranks {list(self._ranks)}"
        super().__init__(plans, ram, seed, cuts, self._transport.bytes_a_message, spared)

        self._mailbox = Mailbox(self._transport, deadline)
        self._outboxes: dict[int, _Outbox] = collections.defaultdict(_Outbox)
        self._inboxes: dict[tuple[int, Lane], _Inbox] = collections.defaultdict(_Inbox)
        # A thread that is still waiting in gloo when Python exits would abort the process.
        threads = self._mailbox, self._outboxes, self._inboxes
        self._stop = weakref.finalize(self, _stop_threads, *threads, deadline, os.getpid())
        self._failure: str | None = None

    def close(self) -> None:
        """Let the last messages leave, and release the transport. The links end with it."""
        self._failure = self._failure or "they were closed"
        self._stop()
        self._inboxes.clear()
        self._transport.close()

    @internal
    def leaves_to_torch(self, rank: int, edge: int) -> bool:
        """Return whether a schedule's own operations carry the tensors of an edge to a rank."""
        peer = self.find_peer(rank)
        carriers = {self._neighbours[one].carrier for one in (peer, self.address)}
        return self.edges.is_off(peer, edge) and len(carriers) == 1 and all(carriers)

    def _start_thread(self, worker: Worker, device: torch.device) -> None:
        """Give a worker a thread, whose kernels share the cores that the stages leave idle."""
        worker.start(functools.partial(use_spare_cores, device, self._local_ranks))

    # Sending.

    @internal
    def start_send(self, x: Tensor, dst: int, label: Label) -> Send:
        """Start to send a tensor, which may be changed at once unless its label ``is_kept``."""
        with self.broadcast_errors(f"to rank {dst}"):
            peer = self.find_peer(dst)
            self._mailbox.connect(peer)
            outbox = self._outboxes[peer]
            stream = name_carrying_stream(label.stream, label.flags)
            with self._count_waiting(peer, stream):
                if len(outbox.sends) == _MAX_UNENCODED:
                    outbox.sends[0].number.result()
                send = Send(peer, stream, self._start_encoding(outbox.worker, x, peer, label))
            outbox.sends.append(send)
            return send

    def _start_encoding(
        self, worker: Worker, x: Tensor, peer: int, label: Label
    ) -> futures.Future[int]:
        x = x.detach()
        if Flag.ANNOUNCED in label.flags:
            x = torch.empty(x.shape, dtype=x.dtype, device="meta")
        elif is_slow(x):
            self._start_thread(worker, x.device)
        number = worker.add(self._make_send(x, peer, label, is_later=worker.has_thread))
        if not worker.has_thread:
            worker.wait(number)
        return number

    def _make_send(self, x: Tensor, peer: int, label: Label, is_later: bool) -> Callable[[], int]:
        """Return a job that sends the present values of ``x``."""
        send = functools.partial(self._send, peer, label)
        is_plain = type(x) is Tensor
        if (
            not is_later
            or Flag.ANNOUNCED in label.flags
            or (label.is_kept and is_plain and x.is_cpu)
        ):
            return functools.partial(send, x)
        if x.is_cpu or not is_plain:
            copy = self.buffers.take(x.shape, x.dtype).copy_(x)
            return functools.partial(send, copy, is_buffer=True)
        (on_host,), copied = devices.download([x])
        assert on_host is not None
        return functools.partial(send, on_host, copied)

    def _send(
        self,
        peer: int,
        label: Label,
        x: Tensor,
        copied: torch.Event | None = None,
        is_buffer: bool = False,
    ) -> int:
        try:
            if copied is not None:
                copied.synchronize()
            data = self.encode(x, peer, label)
            if is_buffer:
                self.buffers.release(x)
            return self._mailbox.send(peer, data)
        except Exception as error:  # The caller may be waiting for the answer to this message.
            self._mailbox.fail(error)
            raise

    @internal
    def finish_send(self, send: Send) -> None:
        """Wait until a message has left this process."""
        direction = f"to rank {self._ranks[send.peer]}"
        with self.broadcast_errors(direction), self._count_waiting(send.peer, send.stream):
            self._mailbox.wait_until_sent(send.peer, send.number.result())

    @internal
    def flush(self) -> None:
        """Wait until all messages have left this process."""
        for outbox in list(self._outboxes.values()):
            self.finish_send(outbox.sends[-1])

    @internal
    def finish_encoding(self) -> None:
        outboxes = list(self._outboxes.values())
        futures.wait([send.number for outbox in outboxes for send in list(outbox.sends)])

    @contextlib.contextmanager
    def _count_waiting(self, peer: int, stream: Stream) -> Iterator[None]:
        start = time.perf_counter()
        yield
        self.edges.get_sender(peer, stream).timers.wait_s += time.perf_counter() - start

    # Receiving.

    @internal
    def promise_receives(self, into: Tensor, src: int, lane: Lane, count: int) -> None:
        """Let so many messages of this step, for tensors like ``into``, be decoded ahead."""
        inbox = self._inboxes[self.find_peer(src), lane]
        self._start_thread(inbox.worker, into.device)
        inbox.promised += count

    @internal
    def start_receive(self, into: Tensor, src: int, lane: Lane, is_announced: bool) -> Receive:
        """Take a place in the order of the messages from ``src``."""
        with self.broadcast_errors():
            receive = Receive(into, self.find_peer(src), lane, is_announced)
        inbox = self._inboxes[receive.peer, lane]
        if is_slow(into) and not is_announced:
            self._start_thread(inbox.worker, into.device)
        if len(inbox.decodings) == len(inbox.receives):
            self._start_decoding(receive.peer, lane, into)
        inbox.receives.append(receive)
        inbox.promised = max(inbox.promised - 1, 0)
        # A message of the next step must wait, since the caller may save or load the state first.
        while len(inbox.decodings) < len(inbox.receives) + min(inbox.promised, _MAX_AHEAD):
            self._start_decoding(receive.peer, lane, None)
        return receive

    def _start_decoding(self, peer: int, lane: Lane, into: Tensor | None) -> None:
        def decode() -> Decoded:
            place, sections, _ = self._mailbox.take(peer, lane)
            return self.decode(place, sections, peer, into)

        inbox = self._inboxes[peer, lane]
        number = self._mailbox.expect(peer, lane)
        inbox.decodings.append(_Decoding(number, inbox.worker.add(decode)))

    @internal
    def finish_receive(self, receive: Receive) -> Arrival:
        """Complete a receive and all that are ahead of it."""
        self.complete_receives(receive)
        assert receive.arrival is not None
        return receive.arrival

    @internal
    def complete_receives(self, last: Receive) -> list[tuple[Receive, Arrival]]:
        """Complete the receives up to ``last``, and return those that were not complete yet."""
        peer = last.peer
        inbox = self._inboxes[peer, last.lane]
        completed = []
        with self.broadcast_errors(f"from rank {self._ranks[peer]}"), inbox.lock:
            while last.arrival is None:
                start = time.perf_counter()
                first = inbox.receives[0]
                number, decoded = inbox.decodings[0]
                self._mailbox.wait_until_arrived(peer, last.lane, number)
                try:
                    first.arrival = self.deliver(inbox.worker.wait(decoded), peer, first.into)
                except ValueError as error:
                    raise TransportError(str(error)) from error
                if (Flag.ANNOUNCED in first.arrival.flags) != first.is_announced:
                    raise TransportError("within a host, both tensors need the same kind of device")
                inbox.receives.popleft()
                inbox.decodings.popleft()
                completed.append((first, first.arrival))
                stream = name_carrying_stream(first.arrival.stream, first.arrival.flags)
                self.edges.get_receiver(peer, stream).timers.wait_s += time.perf_counter() - start
        return completed

    # Waiting for other ranks, and telling them of a failure.

    @internal
    def meet(self, peer: int) -> None:
        """Wait until the rank at this place in the group calls this too, or any rank has failed."""
        with self.broadcast_errors(f"from rank {self._ranks[peer]}"):
            self._mailbox.send(peer, b"")
            number = self._mailbox.expect(peer, Lane.MEETING)
            self._mailbox.wait_until_arrived(peer, Lane.MEETING, number)
            self._mailbox.take(peer, Lane.MEETING)

    @internal
    def meet_all(self) -> None:
        """Wait until all ranks call this, or one has failed. Only neighbours need a connection."""
        place = self.address
        for peer in (place - 1, place + 1, place + 1, place - 1):
            if 0 <= peer < len(self._ranks):
                self.meet(peer)

    @internal
    def find_peer(self, rank: int) -> int:
        """Return the transport's address of a global rank."""
        if rank == self._rank or rank not in self._ranks:
            others = [other for other in self._ranks if other != self._rank]
            raise ValueError(
                f"rank {self._rank} has links to the global ranks {others}, not {rank}"
            )
        return self._ranks.index(rank)

    @internal
    def check_neighbours(self, ranks: Sequence[int]) -> None:
        """Raise LinkError if one of the ``ranks`` is lost, after torch's operations have failed."""
        for rank in ranks if self._failure is None else ():
            with self.broadcast_errors(f"from rank {rank}"):
                self._mailbox.check_connection(self.find_peer(rank))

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


def _stop_threads(
    mailbox: Mailbox,
    outboxes: Mapping[int, _Outbox],
    inboxes: Mapping[tuple[int, Lane], _Inbox],
    deadline: float,
    process: int,
) -> None:
    if os.getpid() != process:  # A fork shares the sockets, but has none of the threads.
        return
    for outbox in outboxes.values():
        outbox.worker.stop(deadline)
    mailbox.stop()
    for inbox in inboxes.values():
        inbox.worker.stop(deadline)
