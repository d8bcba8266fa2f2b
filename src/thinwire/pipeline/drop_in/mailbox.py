"""Carry frames of any size and number between ranks, and tell all ranks of a failure.

gloo moves a message only after its receive was posted, with space for all of it. So frames travel
in pieces of a fixed maximum size, and a thread for each peer keeps posting receives for them. Other
threads send the pieces and wait for an abort. The caller only ever waits for these threads, so it
hears of a failure wherever it waits.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import enum
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

from thinwire import frame
from thinwire.frame import Place, Section
from thinwire.network.transport import FOREVER, Transport, TransportError
from thinwire.pipeline.drop_in.labels import Flag, read_place
from thinwire.utils.errors import PeerAborted

#: ``Control`` has the channels below these.
_ABORT_CHANNEL = 16
_PIECE_CHANNELS = range(17, 17 + 64)
#: A shorter piece ends its frame. The pages that no piece reaches take no memory.
_PIECE_BYTES = 1 << 20
_ABORT_BYTES = 4096
#: A peer may run ahead by so many bytes that no receive has asked for. Then its sends wait.
_UNASKED_BYTES = 1 << 26
#: While a receive waits, all that is ahead of its frame has to be accepted, up to this limit.
_MAX_HELD_BYTES = 1 << 34
_JOIN_S = 1.0
#: After a connection has ended, a thread without progress for so many seconds will make no more.
_STALL_S = 3.0
#: After a peer's abort, what does not need that peer goes on for so many seconds. The peer may have
#: been a step ahead, and the earlier step can still be completed.
_GRACE_S = 3.0


class Lane(enum.Enum):
    """The messages of a lane are received in their order. Lanes are independent."""

    MAIN = enum.auto()
    #: The gradients of a schedule, which need not keep their place among its activations.
    RETURNING = enum.auto()
    #: Empty messages, by which two ranks wait for each other.
    MEETING = enum.auto()


class Frame(NamedTuple):
    """A frame whose checksum is right."""

    place: Place
    sections: list[Section]
    nbytes: int


@dataclasses.dataclass
class _Peer:
    """The traffic with one other rank.

    Attributes:
        queued: The number of pieces that were put into ``outgoing``.
        sent: The number of those that have left this process.
        frames: For each lane, those that have arrived and have not been taken.
        asked: For each lane, the number of frames that were expected so far.
        arrived: The same for those that have arrived.
        held_bytes: The bytes that have arrived, and have not been taken.
        loss: The peer's abort, or else why the connection has ended, as it also does when the peer
            has finished.
    """

    address: int
    outgoing: queue.SimpleQueue[memoryview | None] = dataclasses.field(
        default_factory=queue.SimpleQueue
    )
    queued: int = 0
    sent: int = 0
    send_error: Exception | None = None
    frames: dict[Lane, collections.deque[Frame]] = dataclasses.field(
        default_factory=lambda: {lane: collections.deque() for lane in Lane}
    )
    asked: dict[Lane, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(Lane, 0))
    arrived: dict[Lane, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(Lane, 0))
    held_bytes: int = 0
    receive_error: Exception | None = None
    loss: Exception | None = None

    @property
    def may_send(self) -> bool:
        """Whether another piece is accepted from this peer."""
        is_awaited = any(self.asked[lane] > self.arrived[lane] for lane in Lane)
        return is_awaited or self.held_bytes < _UNASKED_BYTES


class Mailbox:
    """The frames between this rank and all others. Peers are named by their addresses.

    The methods that wait raise PeerAborted if a rank has failed, and TransportError if the peer
    is gone, has sent a damaged frame, or is silent for ``timeout`` seconds.
    """

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport = transport
        self._timeout = timeout
        self._peers: dict[int, _Peer] = {}
        self._threads: list[threading.Thread] = []
        self._changed = threading.Condition()
        self._abort: PeerAborted | None = None
        self._has_ended = False
        self._error: Exception | None = None

    def connect(self, address: int) -> None:
        """Start the threads of a peer now, since Python starts none while it exits."""
        with self._changed:
            self._connect(address)

    def send(self, address: int, data: bytes) -> int:
        """Start to send a frame, and return the number to pass to ``wait_until_sent``."""
        view = memoryview(data)
        with self._changed:
            peer = self._connect(address)
            _raise_abort(peer.loss)
            self._raise_own_error()  # This frame would be taken for the one that is missing.
            for start in range(0, len(view) + 1, _PIECE_BYTES):
                peer.outgoing.put(view[start : start + _PIECE_BYTES])
                peer.queued += 1
            return peer.queued

    def wait_until_sent(self, address: int, number: int) -> None:
        """Wait until a frame will arrive even if this process ends."""
        peer = self._peers[address]
        self._wait(peer, lambda: peer.sent >= number, lambda: peer.send_error, "it was not taken")

    def expect(self, address: int, lane: Lane) -> int:
        """Let one more frame of a lane arrive, and return its number for ``wait_until_arrived``."""
        with self._changed:
            peer = self._connect(address)
            peer.asked[lane] += 1
            self._changed.notify_all()
            return peer.asked[lane]

    def wait_until_arrived(self, address: int, lane: Lane, number: int) -> None:
        """Wait until a frame can be taken."""
        peer = self._peers[address]

        def has_arrived() -> bool:
            return peer.arrived[lane] >= number

        self._wait(peer, has_arrived, lambda: peer.receive_error, "nothing arrived")

    def take(self, address: int, lane: Lane) -> Frame:
        """Return the next frame of a lane. This waits without a limit, until the mailbox ends."""
        peer = self._peers[address]
        frames = peer.frames[lane]
        with self._changed:
            self._changed.wait_for(lambda: frames or self._has_ended)
            if not frames:
                raise TransportError("the links have ended")
            peer.held_bytes -= frames[0].nbytes
            self._changed.notify_all()
            return frames.popleft()

    def fail(self, error: Exception) -> None:
        """Raise the error of a thread that should have sent a frame in all methods that wait."""
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    def check(self) -> None:
        """Raise the error of ``fail``, or PeerAborted if a rank has failed some seconds ago."""
        self._raise_own_error()
        _raise_abort(self._abort)

    def check_connection(self, address: int) -> None:
        """Raise an error if a peer has failed or is gone, which may take a moment to be known."""
        with self._changed:
            peer = self._connect(address)
            if self._changed.wait_for(lambda: peer.loss, _JOIN_S):
                _raise_abort(peer.loss)
                raise TransportError(peer.loss)

    def _raise_own_error(self) -> None:
        if self._error is not None:
            raise self._error

    def abort(self, kind: str, reason: str) -> None:
        """Drop the frames that wait to be sent, and tell all other ranks why."""
        with self._changed:
            if self._has_ended:
                return
            self._has_ended = True
            self._changed.notify_all()
        parts = frame.build(Place(), [frame.abort_section(kind, reason)])
        for address in range(self._transport.size):
            if address != self._transport.address:
                with contextlib.suppress(TransportError):  # A rank that is gone need not know.
                    self._transport.send(address, _ABORT_CHANNEL, parts)

    def stop(self) -> None:
        """Let the last frames leave, and end the threads."""
        with self._changed:
            for peer in self._peers.values():
                self._linger(peer)
                peer.outgoing.put(None)
            self._has_ended = True
            self._changed.notify_all()
        if self._transport.interrupt():
            for thread in self._threads:
                if thread is not threading.current_thread():  # The collector runs in any thread.
                    thread.join(_JOIN_S)

    def _linger(self, peer: _Peer) -> None:
        is_failing = sys.exception() is not None or hasattr(sys, "last_value")
        self._changed.wait_for(
            lambda: peer.sent >= peer.queued or self._has_ended or peer.send_error or peer.loss,
            _JOIN_S if is_failing else self._timeout,  # The others should hear of a failure soon.
        )

    def _wait(
        self,
        peer: _Peer,
        is_done: Callable[[], bool],
        get_error: Callable[[], Exception | None],
        silence: str,
    ) -> None:
        def has_ended() -> bool:
            return is_done() or (self._error or self._abort or get_error()) is not None

        with self._changed:
            self._changed.wait_for(lambda: has_ended() or peer.loss, self._timeout)
            # gloo never ends the wait for a piece that is half across when the connection is lost.
            # But a peer may also have ended after its last frame, which a thread still works on.
            stall = _JOIN_S if isinstance(peer.loss, PeerAborted) else _STALL_S
            progress = None
            while peer.loss is not None and progress != (peer.sent, peer.held_bytes):
                progress = peer.sent, peer.held_bytes
                self._changed.wait_for(has_ended, stall)
            if is_done():
                return
            self._raise_own_error()
            _raise_abort(self._abort or peer.loss)
            error = get_error() or peer.loss
            raise TransportError(error or f"{silence} within {self._timeout:g} s") from error

    def _connect(self, address: int) -> _Peer:
        """Return a peer, and start its threads. Ranks without traffic need no connection."""
        if address in self._peers:
            return self._peers[address]
        peer = _Peer(address)
        self._peers[address] = peer
        # The source must have read this receive's notice before it can finish any send.
        is_posted = threading.Event()
        self._start(lambda: self._watch(peer, is_posted))
        is_posted.wait()
        self._start(lambda: self._read(peer))
        self._start(lambda: self._write(peer))
        return peer

    def _start(self, work: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=work, name="thinwire-mailbox", daemon=True))
        self._threads[-1].start()

    # The threads of a peer.

    def _watch(self, peer: _Peer, is_posted: threading.Event) -> None:
        """Wait for an abort, and pass it on, since other ranks may not be watching its origin."""
        try:
            try:
                handle = self._transport.post_receive(peer.address, _ABORT_CHANNEL, _ABORT_BYTES)
            finally:
                is_posted.set()
            frame.raise_abort(frame.parse(self._transport.wait(handle, FOREVER))[1])
        except (PeerAborted, TransportError, ValueError) as error:
            peer.loss = error
        with self._changed:
            self._changed.notify_all()
            if not isinstance(peer.loss, PeerAborted):
                return
            self._changed.wait_for(lambda: self._has_ended, _GRACE_S)
            self._abort = self._abort or peer.loss
        self.abort(peer.loss.kind, str(peer.loss))

    def _write(self, peer: _Peer) -> None:
        """Send one piece at a time, so that an abort does not queue behind all of them."""
        try:
            while (piece := peer.outgoing.get()) is not None and not self._has_ended:
                channel = _PIECE_CHANNELS[peer.sent % len(_PIECE_CHANNELS)]
                self._transport.deliver(peer.address, channel, [piece])
                with self._changed:
                    peer.sent += 1
                    self._changed.notify_all()
        except Exception as error:  # noqa: BLE001  It is raised in the thread that waits.
            with self._hear_last_words(peer):
                peer.send_error = error

    def _read(self, peer: _Peer) -> None:
        """Put the frames together, and sort them into their lanes."""
        data = bytearray()
        try:
            for piece in self._iter_pieces(peer):
                data += piece
                with self._changed:
                    peer.held_bytes += len(piece)
                if peer.held_bytes > _MAX_HELD_BYTES:
                    raise TransportError("it sends far more than is received")
                if len(piece) < _PIECE_BYTES:
                    lane, parsed = _parse(data)
                    data = bytearray()
                    with self._changed:
                        peer.frames[lane].append(parsed)
                        peer.arrived[lane] += 1
                        self._changed.notify_all()
        except Exception as error:  # noqa: BLE001  as above
            with self._hear_last_words(peer):
                peer.receive_error = error

    def _iter_pieces(self, peer: _Peer) -> Iterator[memoryview]:
        """Yield the pieces from a peer, each until the next is asked for.

        Posting a receive sends the source a notice. If that meets a closed socket, TCP drops what
        is still on its way from there. So receives are posted only when all earlier ones are used
        up, and the one for the next piece last: no piece leaves before all notices were read.
        """
        while True:
            handles = [
                self._transport.post_receive(peer.address, channel, _PIECE_BYTES)
                for channel in reversed(_PIECE_CHANNELS)
            ]
            for handle in reversed(handles):
                with self._changed:
                    self._changed.wait_for(lambda: peer.may_send or self._has_ended)
                    if self._has_ended:
                        return
                yield self._transport.wait(handle, FOREVER)
                self._transport.release(handle)

    @contextlib.contextmanager
    def _hear_last_words(self, peer: _Peer) -> Iterator[None]:
        """Let the block report an error, after the abort that the peer may have sent before it."""
        with self._changed:
            self._changed.wait_for(lambda: peer.loss, _JOIN_S)
            yield
            self._changed.notify_all()


def _raise_abort(error: Exception | None) -> None:
    """Raise a copy of an abort, since several threads and calls may raise the same one."""
    if isinstance(error, PeerAborted):
        raise PeerAborted(str(error), error.kind)


def _parse(data: bytearray) -> tuple[Lane, Frame]:
    if not data:
        return Lane.MEETING, Frame(Place(), [], 0)
    place, sections = frame.parse(data)
    lane = Lane.RETURNING if Flag.RETURNING in read_place(place)[1] else Lane.MAIN
    return lane, Frame(place, sections, len(data))
