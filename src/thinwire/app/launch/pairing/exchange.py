"""The question of a staying machine and its answer, each one line of JSON over TLS.

The staying machine dials with the pair's key, or with the run's key in order to be paired. Peers
with different code meet here too, so a field may only be added, and needs a default.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar

import msgspec

from thinwire.network.tls import dialling
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import ANSWER_S, Address, Socket
from thinwire.network.tls.tickets import PAIRING, Way
from thinwire.utils.console.words import printable

T = TypeVar("T")
POLL_S = 0.5  # between two questions; each takes an idle machine a millisecond or two
_MAX_CHARS = 300  # of a title or a reason


@dataclasses.dataclass(frozen=True)
class Question:
    """What a machine says of itself when it asks for work.

    Attributes:
        machine_id: The id by which it is known if it is paired again.
        name: Its name.
        address: The address that it has dialled.
        version: The version of thinwire that its jobs would run.
        busy: The job that it is doing for another machine, if any.
        failed_job: The last job, if that has ended before it could tell its command why.
        failure: The reason, in that case.
    """

    machine_id: str
    name: str
    address: str
    version: str = ""
    busy: str = ""
    failed_job: str = ""
    failure: str = ""


@dataclasses.dataclass(frozen=True)
class Answer:
    """What a command tells a staying machine.

    Attributes:
        name: The name of the command's machine.
        key: The run's key, or "" if the command does not want that machine.
        job: An id that each command has for itself.
        title: A few words on the command.
        secret: The key of a new pair, if the question has come with the run's key.
        refusal: Why there is no new pair, in that case.
        version: The command's version of thinwire.
        is_beginning: Whether the command wants that machine, but is still loading its libraries.
    """

    name: str
    key: str = ""
    job: str = ""
    title: str = ""
    secret: str = ""
    refusal: str = ""
    version: str = ""
    is_beginning: bool = False


class NoAnswerError(OSError):
    """The other machine has accepted the key, but has not answered the question."""


def shorten(text: str) -> str:
    """Return a text of the other machine as it may be shown."""
    return printable(text[:_MAX_CHARS])


async def ask(address: Address, key: Key, question: Question, source: str) -> Answer:
    """Return the answer of the command at ``address``. Raises OSError."""
    plain = await dialling.dial(address, key, PAIRING, Way.DIRECT, source)
    try:
        async with _encrypt(plain, key, is_caller=True) as (reader, writer):
            _write_record(writer, question)
            return await _read_record(reader, Answer)
    except OSError as error:
        raise NoAnswerError from error


async def answer(plain: Socket, key: Key, reply: Callable[[Question], Answer]) -> None:
    """Answer a caller whose ticket has been accepted. Raises OSError."""
    async with _encrypt(plain, key, is_caller=False) as (reader, writer):
        _write_record(writer, reply(await _read_record(reader, Question)))
        await reader.read(1)  # The caller hangs up once it has the answer.


@contextlib.asynccontextmanager
async def _encrypt(
    plain: Socket, key: Key, is_caller: bool
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.WriteTransport]]:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()  # It refuses a line of more than 64 kB.
    protocol = asyncio.StreamReaderProtocol(reader)
    async with asyncio.timeout(2 * ANSWER_S):
        if is_caller:
            transport, _ = await loop.create_connection(
                lambda: protocol, sock=plain, ssl=key.caller, server_hostname=""
            )
        else:
            transport, _ = await loop.connect_accepted_socket(
                lambda: protocol, plain, ssl=key.answerer
            )
        try:
            yield reader, transport
        finally:
            transport.abort()


def _write_record(writer: asyncio.WriteTransport, record: Any) -> None:
    writer.write(json.dumps(dataclasses.asdict(record)).encode() + b"\n")


async def _read_record(reader: asyncio.StreamReader, kind: type[T]) -> T:
    try:
        return msgspec.convert(json.loads(await reader.readline()), kind)
    except (ValueError, TypeError, RecursionError):
        raise OSError("its message is not understood") from None
