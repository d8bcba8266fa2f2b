"""Connections for links: dialled directly, or by both ends to a relay that joins them.

Whoever dials first sends a ticket in the clear: the link's name, tagged with the key. TLS begins
after the answer, from end to end, so a relay only copies bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import hmac
import itertools
import logging
import os
import socket
import struct
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from typing import Any

from thinwire.network.sealed.key import Key
from thinwire.network.sealed.link import Connection, Link

Address = tuple[str, int]
#: The other end is to be the listener itself; or a third one, and this end calls or answers.
DIRECT, CALLING, ANSWERING = range(3)
_TICKET = struct.Struct("<9sB16s16s")
_MAGIC, _YES, _NO = b"thinwire1", b"\x01", b"\x02"
ANSWER_S = 4.0
_STRANGERS = 256  # connections without a ticket yet; the oldest gives way
_WINSOCK = 10_000  # the first number of its errors
_TASKS: set[asyncio.Task[Any]] = set()

# asyncio warns of each write to a connection that has just broken, which is routine here
logging.getLogger("asyncio").addFilter(
    lambda record: (
        not str(record.msg).startswith(("socket.send() raised", "SSL connection is closed"))
    )
)


class WrongKey(OSError):
    """The listener has another key, or is no thinwire."""


def new_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop of the same kind on every system. The default one of Windows ties each
    socket to a completion port, which then refuses the duplicates that ``Door`` hands on."""
    return asyncio.SelectorEventLoop()


def run(work: Coroutine[Any, Any, int]) -> int:
    """Like ``asyncio.run``, but in a loop that can carry links."""
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(work)


def spawn(work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Start a task that nobody awaits; the loop alone would not keep it."""
    _TASKS.add(task := asyncio.create_task(work))
    task.add_done_callback(_TASKS.discard)
    return task


def listening(host: str, ports: Iterable[int]) -> socket.socket:
    """Return a socket on the first free one of ``ports``; "": of all addresses. Raises OSError."""
    both = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in host else socket.AF_INET
    error = OSError(errno.EADDRINUSE, "no port is left")
    for port in ports:
        try:
            return _prepared(socket.create_server((host, port), family=family, dualstack_ipv6=both))
        except OSError as refusal:
            error = refusal
    raise error


def _prepared(connection: socket.socket) -> socket.socket:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


async def dial(
    address: Address, key: Key, name: bytes, way: int, source: str = "", seconds: float = ANSWER_S
) -> socket.socket:
    """Return a connection whose ticket is accepted, from the address ``source``. Raises OSError."""
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as unless_accepted:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        connection = _prepared(unless_accepted.enter_context(socket.socket(family)))
        if source:
            connection.bind((source, 0))
        async with asyncio.timeout(seconds):
            await loop.sock_connect(connection, address)
            await loop.sock_sendall(connection, _TICKET.pack(_MAGIC, way, name, key.tag(name)))
            answer = await _exactly(connection, 1)
        if answer != _YES:
            raise WrongKey("its run has another key" if answer == _NO else "that is no thinwire")
        unless_accepted.pop_all()
    return connection


async def _exactly(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := await asyncio.get_running_loop().sock_recv(connection, size - len(data))):
            raise ConnectionResetError(errno.ECONNRESET, "closed")
        data += more
    return data


async def carry(
    plain: socket.socket, key: Key, name: bytes, calls: bool, find: Callable[[], Link]
) -> None:
    """Seal a connection, and let it carry a link until it breaks."""
    loop, connection = asyncio.get_running_loop(), Connection(name, calls, find)
    options: dict[str, Any] = {"sock": plain, "ssl_handshake_timeout": 2 * ANSWER_S}
    with contextlib.suppress(OSError):
        if calls:
            await loop.create_connection(
                lambda: connection, ssl=key.caller, server_hostname="", **options
            )
        else:
            await loop.connect_accepted_socket(lambda: connection, ssl=key.answerer, **options)
        await connection.closed.wait()


class Caller:
    """Keeps a link connected to a listener, at the first of its ``addresses`` that answers.

    Attributes:
        address: The address that was dialled last.
        error: Why the last attempt failed, if it did.
    """

    def __init__(
        self, link: Link, addresses: Sequence[Address], key: Key, source: str = ""
    ) -> None:
        self.address = addresses[0]
        self.error: OSError | None = None
        spawn(self._call(link, itertools.cycle(addresses), key, source))

    async def _call(self, link: Link, addresses: Iterator[Address], key: Key, source: str) -> None:
        self.address = next(addresses)
        while not link.ended:
            try:
                plain, self.error = await dial(self.address, key, link.name, DIRECT, source), None
                await carry(plain, key, link.name, True, lambda: link)
            except OSError as error:
                self.error = error
                if not link.received:
                    self.address = next(addresses)
            await pause(link)


def reason(error: OSError) -> str:
    """Return the system's reason for a failed connection."""
    if error.errno is None:
        return f"nothing came within {ANSWER_S:g} s"
    # the C library of Windows has no texts for the errors of sockets
    describe = (
        getattr(ctypes, "FormatError", os.strerror) if error.errno >= _WINSOCK else os.strerror
    )
    return str(describe(error.errno)).lower().rstrip(".")


async def pause(link: Link) -> None:
    """Wait before the next attempt: hardly after a cut, longer in an outage."""
    await asyncio.sleep(min(0.005 + link.down / 4, 0.5))


class Door:
    """Accepts connections: relays those of others, and hands its own to ``enter``."""

    def __init__(
        self, listener: socket.socket, key: Key, enter: Callable[[socket.socket, bytes], object]
    ) -> None:
        self._key, self._enter = key, enter
        self._waiting: dict[tuple[bytes, int], socket.socket] = {}
        self._strangers: dict[socket.socket, asyncio.Task[None]] = {}
        spawn(self._accept(listener))

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    plain, _ = await asyncio.get_running_loop().sock_accept(listener)
                except OSError:  # as when there are too many files
                    await asyncio.sleep(0.1)
                    continue
                self._strangers[plain] = spawn(self._examine(plain))
                await asyncio.sleep(0)
                if len(self._strangers) > _STRANGERS:
                    self._strangers.pop(next(iter(self._strangers))).cancel()

    async def _examine(self, plain: socket.socket) -> None:
        with contextlib.suppress(OSError), plain:
            try:
                async with asyncio.timeout(ANSWER_S):
                    magic, way, name, tag = _TICKET.unpack(
                        await _exactly(_prepared(plain), _TICKET.size)
                    )
            finally:
                self._strangers.pop(plain, None)
            if (
                magic != _MAGIC
                or way > ANSWERING
                or not hmac.compare_digest(tag, self._key.tag(name))
            ):
                plain.send(_NO)
            elif way == DIRECT:
                plain.send(_YES)
                self._enter(plain.dup(), name)
            elif other := self._waiting.pop((name, CALLING + ANSWERING - way), None):
                with other:
                    await _relay(plain, other)
            else:
                if earlier := self._waiting.get((name, way)):
                    earlier.close()
                self._waiting[name, way] = plain.dup()


class _Relayed(asyncio.Protocol):
    """One of two connections, each of which is given what the other receives."""

    other: _Relayed

    def connection_made(self, transport: Any) -> None:
        self.transport: asyncio.Transport = transport

    def data_received(self, data: bytes) -> None:
        if hasattr(self, "other"):
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if hasattr(self, "other"):
            self.other.transport.close()


async def _relay(*both: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    first, second = [(await loop.connect_accepted_socket(_Relayed, s.dup()))[1] for s in both]
    first.other, second.other = second, first
    for end in (first, second):
        if end.other.transport.is_closing():
            end.transport.close()
        else:
            end.transport.write(_YES)
