"""Messages between two processes, once and in order, however often their connections break.

Messages are cut into numbered records, which are kept until the other end has counted them. TLS
refuses what is damaged, replayed or reordered on the way; that ends a connection, and another one
repeats what is missing. A link may spread its records over several connections. All of it happens
in an event loop.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import math
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from thinwire.network.tls import sockets
from thinwire.network.tls.pacing import MOST_LANES, PIECE, Lanes, Yielding

#: Kind, number, how many records the sender has received, channel, and the bytes that follow.
HEAD = struct.Struct("<BQQQI")
HELLO, BEAT, PART, LAST, BYE = range(5)
_ANSWER = 0x80  # in the kind of a record that is to be counted at once
RECORD_BYTES = 1 << 18
MOST_BYTES = 1 << 34  # of a message, and of those that nobody has asked for yet
TLS_BYTES, _TLS_RECORD = 22, 1 << 14  # TLS adds so many bytes to each of its records
_HANDSHAKE_BYTES = 1100  # that each end sends before the first record
_STRIPE, _LANE_BYTES = 16 << 10, 48 << 10  # a record on one of several connections; and under way
_AHEAD = 1 << 12  # records that may be sent beyond the first one that is not counted
_AHEAD_BYTES = 1 << 26
_WAKING_BYTES = 48 << 10  # A socket's buffer holds these from the start.
_BEAT_S = 0.5
_STALLED_S = 4.0  # without a byte, after which another connection is tried
Deliver = Callable[[int, bytearray], None]


class _Record(NamedTuple):
    kind: int
    channel: int
    data: Any


class Link:
    """One end of the link ``name``, which hands channel and bytes of each message to ``deliver``.

    Attributes:
        connections: Its connections, the newest first.
        silent: The seconds for which nothing has come, counted while this process runs.
        ended: Why nothing will ever come again, or "".
        breaks: How many of the connections that this end has dialled have ended.
        is_relayed: Whether its newest connection goes, or went, through a third machine.
        is_needed: Whether this end dials. The other end may connect to it in any case.
        most_bytes: The size of the largest message that it accepts.
        yielding: The window that limits it while it sends in the background, or None.
        sent_bytes: All bytes that it has written to sockets, those of TLS included.
        received_bytes: The same for the bytes that it has read.
        resent_bytes: The bytes that it has sent again after a connection broke.
    """

    def __init__(self, name: bytes, deliver: Deliver) -> None:
        self.name, self.deliver, self.most_bytes = name, deliver, MOST_BYTES
        self.connections: list[Connection] = []
        self.silent, self.ended, self.breaks, self.is_relayed = 0.0, "", 0, False
        self.is_needed = True
        self.received = self.unconfirmed_bytes = 0
        self.sent_bytes = self.received_bytes = self.resent_bytes = 0
        self.lanes, self._their_width = Lanes(), 1
        self.yielding: Yielding | None = None
        self._broke = self._busy_at = time.monotonic()
        self._messages = collections.deque[_Record]()  # not cut yet
        self._sent = collections.deque[_Record]()  # from the number ``_confirmed`` on
        self._lost: list[int] = []
        self._confirmed = self._ahead_bytes = self._early_bytes = 0
        self._early: dict[int, _Record] = {}
        self._message, self._change = bytearray(), asyncio.Event()
        self._beat()

    @property
    def unsent_bytes(self) -> int:
        """The bytes of messages that wait for a connection to take them."""
        return sum(len(record.data) for record in self._messages)

    @property
    def connection(self) -> Connection | None:
        """Its newest connection, if it has any."""
        return self.connections[0] if self.connections else None

    @property
    def down(self) -> float:
        """Seconds for which there has been no connection."""
        return 0.0 if self.connections else time.monotonic() - self._broke

    @property
    def wanted(self) -> int:
        """The number of connections that either end wants to send over."""
        return max(self.lanes.width, self._their_width) if self.is_needed else 0

    @property
    def numbered(self) -> int:
        """The number of records that have been sent."""
        return self._confirmed + len(self._sent)

    async def changed(self) -> None:
        """Wait until the link ends, loses a connection or wants more."""
        await self._change.wait()

    def _tell_change(self) -> None:
        change, self._change = self._change, asyncio.Event()
        change.set()

    def open(self) -> None:
        """Begin to dial, unless the link is needed already."""
        if not self.is_needed:
            self.is_needed = True
            self.silent = 0.0
            self._broke = time.monotonic()
            self._tell_change()

    def hang_up(self) -> None:
        """Close the connections until the link is needed again."""
        self.is_needed = False
        for connection in self.connections:
            connection.transport.close()

    def send(self, channel: int, data: bytes, last: int = LAST) -> None:
        """Send a message, now or over a later connection."""
        if not self.ended:
            self.open()
            self._messages.append(_Record(last, channel, memoryview(data)))
            self.unconfirmed_bytes += HEAD.size + len(data)
            self.pump()

    async def leave(self, patience: float) -> None:
        """End the link once the other end has everything, or has been silent for so long."""
        self.yielding = None
        if self.is_needed or self.connections:
            self.send(0, b"", BYE)
        while self.is_needed and self.unconfirmed_bytes and self.silent < patience:
            await asyncio.sleep(0.01 + min(self.silent / 20, _BEAT_S))
        self.end("this end has left")

    def end(self, why: str) -> None:
        """End the link at once."""
        self.ended, self.unconfirmed_bytes = self.ended or why, 0
        for store in (self._messages, self._sent, self._early):
            store.clear()
        for connection in [*self.connections]:
            connection.transport.close()
            self.detach(connection)
        self._tell_change()

    def attach(self, connection: Connection, confirmed: int) -> None:
        """Use a new connection, whose other end has received so many records."""
        self._confirm(confirmed)
        self.connections.insert(0, connection)
        self.silent, self.is_relayed = 0.0, connection.is_relayed
        self.sent_bytes += _HANDSHAKE_BYTES
        self.received_bytes += _HANDSHAKE_BYTES
        for oldest in self.connections[2 * MOST_LANES :]:
            oldest.transport.abort()
        self.pump()

    def detach(self, connection: Connection) -> None:
        """Send the records again that may have been lost with a connection."""
        if connection in self.connections:
            self.connections.remove(connection)
            self._broke = time.monotonic()
            self._lost = sorted([*self._lost, *(number for number, *_ in connection.underway)])
            self._tell_change()
            self.pump()

    def pump(self) -> None:
        """Write records as long as a connection takes them."""
        while not self.ended and (self._lost or self._may_cut()) and (lane := self._free_lane()):
            if not self._lost:
                number = self.numbered
                self._sent.append(self._cut())
            elif (number := self._lost.pop(0)) < self._confirmed:
                continue
            else:
                self.resent_bytes += len(self._sent[number - self._confirmed].data)
            kind, channel, data = self._sent[number - self._confirmed]
            if not any(connection.underway for connection in self.connections):
                self._busy_at = time.monotonic()
            lane.underway.append((number, len(data), time.monotonic()))
            lane.underway_bytes += len(data)
            is_timed = self.yielding or lane.may_need_lanes or self.lanes.width > 1
            lane.write(kind | (_ANSWER if is_timed else 0), number, channel, data)

    def _may_cut(self) -> bool:
        is_near = len(self._sent) < _AHEAD and self._ahead_bytes < _AHEAD_BYTES
        return bool(self._messages) and is_near

    def _cut(self) -> _Record:
        """Take the next record from the first message."""
        is_striped = self.lanes.width > 1 or self.connections[0].may_need_lanes
        stripe = min(max(_STRIPE, int(self.lanes.rate / 200 / self.lanes.width)), RECORD_BYTES)
        size = PIECE if self.yielding else stripe if is_striped else RECORD_BYTES
        if self.yielding and self.yielding.window > 32 * PIECE:
            size = min(self.yielding.window // 32, RECORD_BYTES)
        record = self._messages.popleft()
        if len(record.data) > size:
            self._messages.appendleft(record._replace(data=record.data[size:]))
            record = _Record(PART, record.channel, record.data[:size])
        self._ahead_bytes += len(record.data)
        return record

    def _free_lane(self) -> Connection | None:
        """Return the connection with the fewest bytes under way, unless all have enough."""
        lanes, most = self.connections[: self.lanes.width], math.inf
        if self.yielding and sum(lane.underway_bytes for lane in lanes) >= self.yielding.window:
            return None
        if len(lanes) > 1:  # A slow connection must not hoard records that others could carry.
            round_trip_s = min(*(lane.round_trip_s for lane in lanes), 1.0)
            most = max(_LANE_BYTES, 4 * self.lanes.rate * round_trip_s / len(lanes))
        free = (lane for lane in lanes if lane.has_room and lane.underway_bytes < most)
        return min(free, key=lambda lane: lane.underway_bytes, default=None)

    def take(self, kind: int, number: int, channel: int, data: bytearray) -> None:
        """Take in a record; raises ValueError for one that can't be part of the link."""
        if number < self.received or number in self._early:
            return
        self._early[number] = _Record(kind, channel, data)
        self._early_bytes += len(data)
        if number >= self.received + _AHEAD or self._early_bytes > _AHEAD_BYTES + RECORD_BYTES:
            raise ValueError(f"record {number} came where {self.received} was due")
        while self.received in self._early:
            kind, channel, data = self._early.pop(self.received)
            self.received, self._early_bytes = self.received + 1, self._early_bytes - len(data)
            if len(self._message) + len(data) > self.most_bytes:
                raise ValueError(f"a message has more than {self.most_bytes:,} bytes")
            if kind == PART or self._message:
                self._message += data
            if kind == LAST:
                message, self._message = self._message or data, bytearray()
                self.deliver(channel, message)
            elif kind == BYE:
                for connection in self.connections:
                    connection.beat()
                self.end("it has ended")

    def count(self, lane: Connection, taken: int, their_width: int) -> None:
        """Take in a heartbeat, which says how many records have come over its connection."""
        now, wanted, nbytes = time.monotonic(), self.wanted, 0
        waiting = sum(connection.underway_bytes for connection in self.connections)
        busy = [connection for connection in self.connections if connection.underway]
        while lane.underway and lane.taken < taken:
            _, size, sent_at = lane.underway.popleft()
            lane.taken, nbytes = lane.taken + 1, nbytes + size
            lane.round_trip_s = min(lane.round_trip_s, now - sent_at)
            if self.yielding:
                self.yielding.note(now - sent_at, bool(self._messages))
        lane.underway_bytes -= nbytes
        if nbytes and lane.may_need_lanes and waiting > _STRIPE and not self.yielding:
            # One connection may still be sending what it took while it was alone. Its rate says
            # nothing about several, so a trial waits for them as if they were not connected yet.
            in_use = len(self.connections) if len(busy) > 1 else 1
            self.lanes.note(nbytes, min(now - self._busy_at, _BEAT_S), in_use)
        self._busy_at = now if nbytes else self._busy_at
        self._their_width = min(max(their_width, 1), MOST_LANES)
        if self.wanted > wanted:
            lane.beat()
            self._tell_change()

    def confirm(self, count: int) -> None:
        """Take in that the other end has the first ``count`` records, and send more."""
        self._confirm(count)
        self.pump()

    def _confirm(self, count: int) -> None:
        if count > self.numbered and not self.ended:
            raise ValueError("it has been restarted")
        while self._confirmed < count and self._sent:
            kind, _, data = self._sent.popleft()
            self.unconfirmed_bytes -= len(data) + (0 if kind == PART else HEAD.size)
            self._confirmed, self._ahead_bytes = self._confirmed + 1, self._ahead_bytes - len(data)

    def _beat(self) -> None:
        if self.ended:
            return
        asyncio.get_running_loop().call_later(_BEAT_S, self._beat)
        for connection in [*self.connections]:
            if connection.silent >= _STALLED_S:
                connection.transport.abort()
            elif connection.has_room:
                connection.beat()
            connection.silent += _BEAT_S
            connection.wake_after(1)  # Otherwise a very slow connection would seem silent.
        self.silent += _BEAT_S


class Connection(asyncio.Protocol):
    """Records over TLS for the link ``name``, which ``find`` returns. The caller greets first.

    Attributes:
        congestion: The congestion control of its socket, or "" if the system does not say.
        may_need_lanes: Whether a part of its path may slow down at each lost packet.
        underway: The number, size and time of each record that the other end has not counted.
        taken: How many records the other end has counted.
        round_trip_s: The least time until it has counted one.
    """

    transport: asyncio.Transport

    def __init__(
        self, name: bytes, calls: bool, find: Callable[[], Link], plain: sockets.Socket
    ) -> None:
        self._name, self._calls, self._find = name, calls, find
        self._link: Link | None = None
        self._buffer, self._received, self._uncounted_bytes = bytearray(), 0, 0
        self.has_room, self.closed, self.silent = True, asyncio.Event(), 0.0
        self._waking_bytes = 1
        self.is_relayed = plain.is_relayed
        self.congestion, is_far = "", False
        if plain.family in (socket.AF_INET, socket.AF_INET6):
            self.congestion, is_far = (
                sockets.tune(plain),
                not sockets.is_loopback(plain.getpeername()[0]),
            )
        self.may_need_lanes = is_far and (self.congestion != "bbr" or self.is_relayed)
        self.underway = collections.deque[tuple[int, int, float]]()
        self.underway_bytes, self.taken, self.round_trip_s = 0, 0, math.inf

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self._ungreeted = asyncio.get_running_loop().call_later(2 * _STALLED_S, transport.abort)
        if self._calls and self._find().ended:
            self._refuse()
        elif self._calls:
            transport.write(HEAD.pack(HELLO, 0, self._find().received, 0, 16) + self._name)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ungreeted.cancel()
        self.closed.set()
        if self._link is not None:
            self._link.detach(self)

    def pause_writing(self) -> None:
        self.has_room = False

    def resume_writing(self) -> None:
        self.has_room = True
        if self._link is not None:
            asyncio.get_running_loop().call_soon(self._link.pump)

    def write(self, kind: int, number: int, channel: int, data: bytes | memoryview = b"") -> None:
        """Write a record, with the number of those that the link has received."""
        assert self._link is not None
        self._link.sent_bytes += _on_socket(len(data))
        self.transport.write(
            HEAD.pack(kind, number, self._link.received, channel, len(data)) + data
        )

    def beat(self) -> None:
        """Write a heartbeat, which counts the records that have come."""
        assert self._link is not None
        self._uncounted_bytes = 0
        self.write(BEAT, self._received, self._link.lanes.width)

    def data_received(self, data: bytes) -> None:
        buffer, self.silent = self._buffer, 0.0
        buffer += data
        if self._link is not None:
            self._link.silent = 0.0
        missing = 0  # of the record that has begun
        try:
            while len(buffer) >= HEAD.size and not self.transport.is_closing():
                kind, number, confirmed, channel, size = HEAD.unpack_from(buffer)
                if size > RECORD_BYTES:
                    raise ValueError(f"a record of {size} bytes")
                if len(buffer) < (end := HEAD.size + size):
                    missing = end - len(buffer)
                    break
                content = buffer[HEAD.size : end]
                del buffer[:end]
                if self._link is None:
                    self._on_greeting(kind, confirmed, content)
                else:
                    self._take(self._link, kind, number, channel, content)
                    self._link.confirm(confirmed)
        except ValueError as error:
            self.transport.abort()
            if self._link is not None:
                self._link.end(str(error))
        if self._uncounted_bytes >= 4 * RECORD_BYTES and not self.transport.is_closing():
            self.beat()
        # TLS may have read almost a whole record of its own, which it can't hand over yet.
        self.wake_after(min(max(missing - _TLS_RECORD, 1), _WAKING_BYTES))

    def wake_after(self, nbytes: int) -> None:
        """Let the system wake the event loop only when so many bytes have come.

        Waking for each packet takes a tenth of a core at 50 Mbit/s, and the GIL from training.
        """
        if nbytes != self._waking_bytes and sys.platform == "linux":
            self._waking_bytes = nbytes
            with contextlib.suppress(AttributeError, OSError):  # The socket may be closed.
                plain = self.transport.get_extra_info("socket")
                plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, nbytes)

    def _take(self, link: Link, kind: int, number: int, channel: int, data: bytearray) -> None:
        link.received_bytes += _on_socket(len(data))
        if kind == BEAT:
            link.count(self, number, channel)
        elif kind == BYE and data:
            link.end("it has ended this link")
        elif kind & ~_ANSWER in (PART, LAST, BYE):
            self._received += 1
            # Empty records count too, since only so many may be under way.
            self._uncounted_bytes += 4 * RECORD_BYTES if kind & _ANSWER else len(data) + 1024
            link.take(kind & ~_ANSWER, number, channel, data)
        else:
            raise ValueError(f"a record of the kind {kind}")

    def _on_greeting(self, kind: int, confirmed: int, name: bytearray) -> None:
        if name != self._name:
            raise ValueError("the greeting of another link")
        link = self._find()
        if kind != HELLO or link.ended or confirmed > link.numbered:
            link.end("it has ended this link, or was restarted")
            self._refuse()
            return
        self._ungreeted.cancel()
        self._link = link
        if not self._calls:
            self.write(HELLO, 0, 0, self._name)
        link.attach(self, confirmed)

    def _refuse(self) -> None:
        self.transport.write(HEAD.pack(BYE, 0, 0, 0, len(self._name)) + self._name)
        self.transport.close()


def _on_socket(nbytes: int) -> int:
    """Return the bytes that a record of this size takes on the socket."""
    return HEAD.size + nbytes + TLS_BYTES * -(-(HEAD.size + nbytes) // _TLS_RECORD)
