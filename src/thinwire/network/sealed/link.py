"""Messages between two processes, once and in order, however often their connection breaks.

Records are numbered, and kept until the other end has counted them. TLS refuses what is damaged,
replayed or reordered on the way; that ends a connection, and the next one repeats what is missing.
All of it happens in an event loop.
"""

from __future__ import annotations

import asyncio
import collections
import struct
import time
from collections.abc import Callable
from typing import Any

#: Kind, number, how many records the sender has received, channel, and the bytes that follow.
HEAD = struct.Struct("<BQQQI")
HELLO, BEAT, PART, LAST, BYE = range(5)
RECORD_BYTES = 1 << 18
MOST_BYTES = 1 << 34  # of a message, and of those that nobody has asked for yet
_BEAT_S = 0.5
_STALLED_S = 4.0  # without a byte, after which another connection is tried
Deliver = Callable[[int, bytearray], None]


class Link:
    """One end of the link ``name``, which hands channel and bytes of each message to ``deliver``.

    ``silent``: seconds for which nothing has come, counted while this process runs. ``ended``: why
    nothing ever will again.
    """

    def __init__(self, name: bytes, deliver: Deliver) -> None:
        self.name, self.deliver = name, deliver
        self.connection: Connection | None = None
        self.silent, self.ended = 0.0, ""
        self.received = self.unconfirmed_bytes = 0
        self._broke = time.monotonic()
        self._unsent: collections.deque[tuple[int, int, memoryview]] = collections.deque()
        self._sent: collections.deque[tuple[int, int, memoryview]] = collections.deque()
        self._confirmed = self._numbered = self._untold_bytes = 0
        self._message = bytearray()
        self._beat()

    @property
    def down(self) -> float:
        """Seconds for which there has been no connection."""
        return 0.0 if self.connection else time.monotonic() - self._broke

    def send(self, channel: int, data: bytes, last: int = LAST) -> None:
        """Send a message, now or over a later connection."""
        view = memoryview(data)
        for first in range(0, 0 if self.ended else len(view) or 1, RECORD_BYTES):
            part = view[first : first + RECORD_BYTES]
            self._unsent.append((PART if first + len(part) < len(view) else last, channel, part))
            self.unconfirmed_bytes += HEAD.size + len(part)
        self.pump()

    async def leave(self, patience: float) -> None:
        """End the link once the other end has everything, or has been silent for so long."""
        self.send(0, b"", BYE)
        while self.unconfirmed_bytes and self.silent < patience:
            await asyncio.sleep(0.01)
        self.end("this end has left")

    def end(self, why: str) -> None:
        self.ended, self.unconfirmed_bytes = self.ended or why, 0
        self._unsent.clear()
        self._sent.clear()
        if self.connection:
            self.connection.transport.close()
            self.detach()

    def attach(self, connection: Connection, confirmed: int) -> None:
        """Go on over a new connection, after so many records."""
        self._confirm(confirmed)
        if self.connection:
            self.connection.transport.abort()
        self.connection, self.silent = connection, 0.0
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self.pump()

    def detach(self) -> None:
        self.connection, self._broke = None, time.monotonic()

    def pump(self) -> None:
        """Write records as long as the connection takes them."""
        while self._unsent and self.connection and self.connection.has_room:
            number = self._confirmed + len(self._sent)
            self._sent.append(record := self._unsent.popleft())
            self._numbered, self._untold_bytes = max(self._numbered, number + 1), 0
            self.connection.write(record[0], number, self.received, *record[1:])

    def take(self, kind: int, number: int, confirmed: int, channel: int, data: bytearray) -> None:
        """Take in a record; raises ValueError for one that can't be next."""
        self._confirm(confirmed)
        if kind == BEAT or number < self.received:
            return
        if (
            number > self.received
            or kind not in (PART, LAST, BYE)
            or len(self._message) > MOST_BYTES
        ):
            raise ValueError(f"record {number} came where {self.received} was due")
        self.received += 1
        self._untold_bytes += len(data)
        if self.connection and (kind == BYE or self._untold_bytes >= 4 * RECORD_BYTES):
            self._untold_bytes = 0
            self.connection.write(BEAT, 0, self.received)
        if kind == PART or self._message:
            self._message += data
        if kind == LAST:
            message, self._message = self._message or data, bytearray()
            self.deliver(channel, message)
        elif kind == BYE:
            self.end("it has ended")

    def _confirm(self, count: int) -> None:
        if count > self._numbered:
            raise ValueError("it has been started anew")
        while self._confirmed < count:
            self.unconfirmed_bytes -= HEAD.size + len((self._sent or self._unsent).popleft()[2])
            self._confirmed += 1

    def _beat(self) -> None:
        if self.ended:
            return
        asyncio.get_running_loop().call_later(_BEAT_S, self._beat)
        if self.connection and self.silent >= _STALLED_S:
            self.connection.transport.abort()
        elif self.connection and self.connection.has_room:
            self.connection.write(BEAT, 0, self.received)
        self.silent += _BEAT_S


class Connection(asyncio.Protocol):
    """Records over TLS for the link ``name``, which ``find`` returns.

    The caller greets first. The other end answers unless it has a connection, so that both agree
    on one where two were dialled.
    """

    transport: asyncio.Transport

    def __init__(self, name: bytes, calls: bool, find: Callable[[], Link]) -> None:
        self._name, self._calls, self._find = name, calls, find
        self._link: Link | None = None
        self._buffer = bytearray()
        self.has_room, self.closed = True, asyncio.Event()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self._ungreeted = asyncio.get_running_loop().call_later(2 * _STALLED_S, transport.abort)
        if self._calls:
            self.write(HELLO, 0, self._find().received, 0, self._name)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ungreeted.cancel()
        self.closed.set()
        if self._link is not None and self._link.connection is self:
            self._link.detach()

    def pause_writing(self) -> None:
        self.has_room = False

    def resume_writing(self) -> None:
        self.has_room = True
        if self._link is not None:
            asyncio.get_running_loop().call_soon(self._link.pump)

    def write(
        self,
        kind: int,
        number: int,
        received: int,
        channel: int = 0,
        data: bytes | memoryview = b"",
    ) -> None:
        self.transport.write(HEAD.pack(kind, number, received, channel, len(data)) + data)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        if self._link is not None:
            self._link.silent = 0.0
        try:
            while len(buffer) >= HEAD.size and not self.transport.is_closing():
                kind, number, confirmed, channel, size = HEAD.unpack_from(buffer)
                if size > RECORD_BYTES:
                    raise ValueError(f"a record of {size} bytes")
                if len(buffer) < (end := HEAD.size + size):
                    return
                content = buffer[HEAD.size : end]
                del buffer[:end]
                if self._link is None:
                    self._greeted(kind, confirmed, content)
                elif self._link.connection is self:
                    self._link.take(kind, number, confirmed, channel, content)
        except ValueError as error:
            self.transport.abort()
            if self._link is not None:
                self._link.end(str(error))

    def _greeted(self, kind: int, confirmed: int, name: bytearray) -> None:
        if name != self._name:
            raise ValueError("the greeting of another link")
        link = self._find()
        if kind != HELLO or link.ended or confirmed > link._numbered:
            link.end("it has ended this link, or was started anew")
            self.write(BYE, 0, 0, 0, self._name)
            self.transport.close()
        elif link.connection and not self._calls:
            self.transport.close()
        else:
            self._ungreeted.cancel()
            self._link = link
            if not self._calls:
                self.write(HELLO, 0, link.received, 0, self._name)
            link.attach(self, confirmed)
