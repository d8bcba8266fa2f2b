"""Exchange lines of JSON between two processes, over TCP connections that detect a dead network."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import dataclasses
import json
import os
import socket
from collections.abc import Callable
from typing import Any

TICK_S = 0.1
ANSWER_S = 4.0  # for another machine to answer
#: The kernel asks every other second whether the other end is there, also while Python is busy.
_ALIVE = {"TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 8000}
_ALIVE["TCP_KEEPALIVE"] = _ALIVE["TCP_KEEPIDLE"]  # its name on macOS
_WINSOCK = 10_000  # the first number of its errors


async def exchange(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    ours: Callable[[], Any],
    hear: Callable[[Any], None],
) -> None:
    """Send ``ours()`` whenever it is new, and ``hear`` what comes, until the connection ends.

    Raises OSError then, and ValueError where what comes is no JSON, or longer than it may be.
    """
    sending = asyncio.create_task(_send(writer, ours))
    try:
        while True:
            hear(await heard(reader))
    finally:
        sending.cancel()


async def _send(writer: asyncio.StreamWriter, ours: Callable[[], Any]) -> None:
    sent = None
    with contextlib.suppress(OSError):  # the reader notices as well
        while True:
            value = ours()
            if value != sent:
                send(writer, value)
                await writer.drain()
                sent = value
            await asyncio.sleep(TICK_S)


def send(writer: asyncio.StreamWriter, value: Any) -> None:
    """Send a value: JSON, or dataclasses."""
    text = json.dumps(value, separators=(",", ":"), default=dataclasses.asdict)
    writer.write(text.encode() + b"\n")


async def heard(reader: asyncio.StreamReader) -> Any:
    """The next value that the other end sends; raises as ``exchange``."""
    line = await reader.readline()
    if not line:
        raise ConnectionResetError
    try:
        return json.loads(line)
    except RecursionError:
        raise ValueError("nested too deep") from None


def keep_alive(connection: socket.socket) -> None:
    """Make a connection fail within seconds when its network does."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _ALIVE.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def reason(error: OSError) -> str:
    """Return the system's reason for a failed connection."""
    if error.errno is None:
        return f"nothing came within {ANSWER_S:g} s"
    # the C library of Windows has no texts for the errors of sockets
    is_winsock = error.errno >= _WINSOCK
    describe = getattr(ctypes, "FormatError", os.strerror) if is_winsock else os.strerror
    return str(describe(error.errno)).lower().rstrip(".")


async def why_closed(address: str, port: int) -> str:
    """Return why this machine can't connect to another one; empty if it can."""
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(address, port), ANSWER_S)
    except OSError as error:
        return reason(error)
    writer.close()
    return ""
