"""TCP sockets for long lines that lose packets, and the event loop that serves them."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import ipaddress
import logging
import os
import socket
import threading
from collections.abc import Coroutine, Iterable, Sequence
from typing import Any

Address = tuple[str, int]
ANSWER_S = 4.0  # for the other end to answer
CONGESTION = "THINWIRE_CONGESTION"
_SMALL_SEGMENT = 1200  # bytes of data in a packet that fits the least MTU of IPv6
_NEXT_ADDRESS_S = 0.25  # until the next address of a name is tried too, as in RFC 8305
_WINSOCK = 10_000  # the first number of its errors
_TASKS: set[asyncio.Task[Any]] = set()
_KNOWN: dict[str, list[str]] = {}  # the last addresses of each name

# asyncio warns of each write to a connection that has just broken, which is routine here
logging.getLogger("asyncio").addFilter(
    lambda record: (
        not str(record.msg).startswith(("socket.send() raised", "SSL connection is closed"))
    )
)


class Socket(socket.socket):
    """A connection that knows its path.

    Attributes:
        is_relayed: Whether a third machine copies its bytes.
        has_met: Whether a third machine has introduced its ends to each other.
        has_relay: Whether that machine is a relay, and not the first machine of the run.
    """

    is_relayed = has_met = has_relay = False

    @classmethod
    def taking(cls, other: socket.socket) -> Socket:
        """Return a socket with the connection and the path of ``other``, which is left closed."""
        taken = cls(other.family, other.type, fileno=other.detach())
        vars(taken).update(getattr(other, "__dict__", {}))
        taken.setblocking(False)
        return taken


def new_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop of the same kind on every system.

    The default one of Windows ties each socket to a completion port, and can't hand it on.
    """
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
            listener = socket.create_server(
                (host, port), family=family, backlog=1024, dualstack_ipv6=both
            )
        except OSError as refusal:
            error = refusal
        else:
            listener.setblocking(False)
            return listener
    raise error


def tune(connection: socket.socket) -> str:
    """Ask for BBR, which does not slow down at random losses, and for no delay of small writes.

    A route may override a congestion control that is chosen before the connection is made.

    Returns:
        The congestion control that the socket has now, or "" if the system does not say.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if (option := getattr(socket, "TCP_CONGESTION", None)) is None:
        return ""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, option, os.getenv(CONGESTION, "bbr").encode())
    with contextlib.suppress(OSError):
        return connection.getsockopt(socket.IPPROTO_TCP, option, 16).rstrip(b"\0").decode()
    return ""


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is an IP address by which each machine means itself."""
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host.removeprefix("::ffff:"))
        return address.is_loopback or address.is_unspecified
    return False


async def connect(address: Address, source: Address = ("", 0), is_careful: bool = False) -> Socket:
    """Connect to whichever IP address of a host answers first. Raises OSError.

    Args:
        address: A name, which is looked up each time, or an IP address; and a port.
        source: The IP address and the port to dial from. A port can be used again at once.
        is_careful: Whether to use small packets, which pass where large ones vanish unreported.
    """

    async def attempt(number: int, host: str) -> Socket:
        await asyncio.sleep(number * _NEXT_ADDRESS_S)
        with contextlib.ExitStack() as unless_connected:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            plain = unless_connected.enter_context(Socket(family))
            plain.setblocking(False)
            for name in ("SO_REUSEADDR", "SO_REUSEPORT"):
                with contextlib.suppress(AttributeError, OSError):
                    plain.setsockopt(socket.SOL_SOCKET, getattr(socket, name), 1)
            if is_careful and not is_loopback(host):
                with contextlib.suppress(AttributeError, OSError):  # Windows sets it by itself
                    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SMALL_SEGMENT)
            if any(source):
                plain.bind(source)
            await asyncio.get_running_loop().sock_connect(plain, (host, address[1]))
            tune(plain)
            unless_connected.pop_all()
        return plain

    hosts = await _looked_up(address[0])
    return await first_of([attempt(number, host) for number, host in enumerate(hosts)])


async def first_of(attempts: Sequence[Coroutine[Any, Any, Socket]]) -> Socket:
    """Return the first connection that is made, or raise the OSError of the first attempt."""
    tasks, winner = [asyncio.create_task(attempt) for attempt in attempts], None
    try:
        for next_done in asyncio.as_completed(tasks):
            with contextlib.suppress(OSError):
                winner = await next_done
                return winner
        return tasks[0].result()
    finally:
        for task in tasks:
            is_made = not task.cancel() and not task.cancelled() and not task.exception()
            if is_made and task.result() is not winner:
                task.result().close()


async def _looked_up(host: str) -> list[str]:
    """Return the IP addresses of ``host``, or its last ones if the lookup fails or takes long."""
    with contextlib.suppress(ValueError):
        return [str(ipaddress.ip_address(host))]

    def look_up() -> None:
        with contextlib.suppress(OSError, UnicodeError):
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            _KNOWN[host] = [*dict.fromkeys(str(target[0]) for *_, target in found)]

    # The loop's own lookups leave a thread behind, with which this process could not fork.
    (thread := threading.Thread(target=look_up, daemon=True)).start()
    for turn in range(round(ANSWER_S * 100)):
        if not thread.is_alive() or (turn > 100 and host in _KNOWN):
            break
        await asyncio.sleep(0.01)
    if host not in _KNOWN:
        raise OSError(f"the name {host} is not known")
    return _KNOWN[host]


async def exactly(connection: socket.socket, size: int) -> bytes:
    """Receive so many bytes. Raises OSError."""
    data = b""
    while len(data) < size:
        if not (more := await asyncio.get_running_loop().sock_recv(connection, size - len(data))):
            raise ConnectionResetError(errno.ECONNRESET, "closed")
        data += more
    return data


def reason(error: OSError) -> str:
    """Return the system's reason for a failed connection."""
    if isinstance(error, socket.gaierror):
        return "that name is not known"
    if error.errno is None:
        return str(error) or f"nothing came within {ANSWER_S:g} s"
    # the C library of Windows has no texts for the errors of sockets
    is_winsock = error.errno >= _WINSOCK
    describe = getattr(ctypes, "FormatError", os.strerror) if is_winsock else os.strerror
    return str(describe(error.errno)).lower().rstrip(".")
