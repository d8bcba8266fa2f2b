"""An open port: it checks tickets, and joins callers that want to meet each other."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any

from thinwire.network.tls import sockets, tickets
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import ANSWER_S, Socket, spawn
from thinwire.network.tls.tickets import NAME_BYTES, Claim, Reply, Ticket, Way

STRANGERS = 128  # connections without a proven ticket; the oldest gives way
CONNECTIONS = 512  # that wait to be joined or are relayed
IDLE_S = 60.0  # after which a relayed connection is closed; links send two heartbeats a second


class Port(ABC):
    """Accepts the connections of ``listener``. A stranger costs a descriptor for 4 s at most.

    Args:
        listener: A listening socket.
        connections: The most connections that are joined to others or wait for that.
        idle_s: The seconds without a byte after which joined connections are closed.
    """

    kind = Reply.SERVER

    def __init__(
        self, listener: socket.socket, connections: int = CONNECTIONS, idle_s: float = IDLE_S
    ) -> None:
        self._most, self._idle_s = connections, idle_s
        self._strangers: dict[Socket, asyncio.Task[None]] = {}
        self._waiting = collections.defaultdict[Ticket, list[Socket]](list)
        self.counts = collections.Counter[bytes]()  # of such connections, by run
        self._joined = collections.Counter[bytes]()  # pairs of them, by the name of their link
        spawn(self._listen(listener))

    @abstractmethod
    async def serve_caller(self, plain: Socket, claim: Claim) -> None:
        """Answer a caller. Its socket is closed afterwards, unless it has been taken."""

    async def _listen(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    plain, _ = await asyncio.get_running_loop().sock_accept(listener)
                except OSError:  # as when there are too many files
                    await asyncio.sleep(0.1)
                    continue
                self.accept(Socket.taking(plain))
                await asyncio.sleep(0)

    def accept(self, plain: Socket) -> None:
        """Examine a new connection."""
        if len(self._strangers) >= STRANGERS:
            self._strangers.pop(next(iter(self._strangers))).cancel()
        self._strangers[plain] = task = spawn(self._examine(plain))
        task.add_done_callback(lambda _: plain.close())

    async def _examine(self, plain: Socket) -> None:
        with contextlib.suppress(OSError):
            try:
                sockets.tune(plain)
                async with asyncio.timeout(ANSWER_S):
                    claim = await tickets.challenge(plain, self.kind)
            finally:
                self._strangers.pop(plain, None)
            if claim is None:
                plain.send(Reply.NO)
            else:
                await self.serve_caller(plain, claim)

    async def join_callers(self, plain: Socket, ticket: Ticket) -> None:
        """Join a caller to the one that comes the opposite way, and copy their bytes."""
        # Busy links add connections, which must not keep a later link from getting its first one.
        most = self._most // 2 if self._joined[ticket.name] else self._most
        if self.counts.total() >= most:
            plain.send(Reply.FULL)
            return
        opposite = ticket._replace(way=Way.CALLING + Way.ANSWERING - ticket.way)
        self.counts[ticket.wanted] += 1
        try:
            if other := next(filter(_is_open, reversed(self._waiting.get(opposite, ()))), None):
                self.counts[ticket.wanted] += 1
                self._joined[ticket.name] += 1
                try:
                    await _relay([Socket.taking(plain), Socket.taking(other)], self._idle_s)
                finally:
                    self.counts[ticket.wanted] -= 1
                    self._joined -= collections.Counter([ticket.name])
            else:
                await self._wait(plain, ticket)
        finally:
            self.counts -= collections.Counter([ticket.wanted])

    async def _wait(self, plain: Socket, ticket: Ticket) -> None:
        self._waiting[ticket].append(plain)
        try:
            end = time.monotonic() + ANSWER_S
            while _is_open(plain) and time.monotonic() < end:
                await asyncio.sleep(0.1)
        finally:
            self._waiting[ticket].remove(plain)
            if not self._waiting[ticket]:
                del self._waiting[ticket]


class TLSServer(Port):
    """The port of a hub or a rank, for callers that have the run's ``key``.

    Args:
        listener: A listening socket.
        key: The run's key.
        enter: Is given each connection that is meant for this process, and the name of its link.
        name: The name of this rank. Another one may have the same private address and port.

    Attributes:
        serve_pair: Answers staying machines, which have keys of their own. None refuses them.
    """

    def __init__(
        self,
        listener: socket.socket,
        key: Key,
        enter: Callable[[Socket, bytes], object],
        name: bytes = bytes(NAME_BYTES),
    ) -> None:
        super().__init__(listener)
        self._key, self._enter, self._name = key, enter, name
        self.serve_pair: Callable[[Socket, Claim], Awaitable[None]] | None = None

    async def serve_caller(self, plain: Socket, claim: Claim) -> None:
        ticket = claim.ticket
        if ticket.name == tickets.PAIRING and self.serve_pair is not None:
            await self.serve_pair(plain, claim)
        elif not claim.is_proven(self._key.secret):
            plain.send(Reply.NO)
        elif ticket.way in (Way.CALLING, Way.ANSWERING):
            await self.join_callers(plain, ticket)
        elif ticket.way == Way.DIRECT and ticket.wanted == self._name:
            plain.send(Reply.YES)
            self._enter(Socket.taking(plain), ticket.name)
        else:
            plain.send(Reply.NO)


def _is_open(plain: Socket) -> bool:
    """Return whether a caller still waits, in silence."""
    try:
        plain.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return True
    except OSError:
        pass
    return False


class _Relayed(asyncio.Protocol):
    """One of two connections, each of which is given what the other receives."""

    other: _Relayed

    def __init__(self, ended: asyncio.Event) -> None:
        self._ended, self.has_spoken = ended, False

    def connection_made(self, transport: Any) -> None:
        self.transport: asyncio.Transport = transport

    def data_received(self, data: bytes) -> None:
        if hasattr(self, "other"):
            self.has_spoken = True
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended.set()


async def _relay(both: list[Socket], idle_s: float) -> None:
    """Tell each caller the other's address, and copy bytes until one leaves or both are idle."""
    loop, ended, ends = asyncio.get_running_loop(), asyncio.Event(), list[_Relayed]()
    try:
        places = [tickets.packed_place(plain.getpeername()[:2]) for plain in reversed(both)]
        for plain in both:
            ends.append((await loop.connect_accepted_socket(lambda: _Relayed(ended), plain))[1])
        for end, other, place in zip(ends, reversed(ends), places, strict=True):
            end.other, end.has_spoken = other, True
            end.transport.write(Reply.YES + place)
        while not ended.is_set() and any(end.has_spoken for end in ends):
            ends[0].has_spoken = ends[1].has_spoken = False
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), idle_s / 2)
    finally:
        for plain in both[len(ends) :]:
            plain.close()
        for end in ends:
            end.transport.close()
            loop.call_later(ANSWER_S, end.transport.abort)  # if its caller reads nothing
