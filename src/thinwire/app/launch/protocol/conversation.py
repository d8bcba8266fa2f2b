"""The messages on a link to the coordinator: JSON on channel 0, and files on the other channels.

A ``question`` has a number, which its ``answer`` repeats. A transfer of files has a number too:

1. The receiver sends ``fetch``, with an order for each file.
2. The sender sends the files in turn on the channel of that number, block by block, and ends each
   with an empty message. If it fails, it sends an ``answer`` with the reason.
3. The receiver sends ``fetched`` when it has all files or gives up, which stops the sender.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import os
import secrets
from collections.abc import AsyncGenerator, Callable, Generator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from thinwire.app.launch.transfer import blocks
from thinwire.network.tls.link import Link
from thinwire.network.tls.pacing import Yielding
from thinwire.network.tls.sockets import spawn
from thinwire.utils.disk import patiently

TICK_S = 0.05
IDLE_TICK_S = 0.5  # while nothing happens, which may last all night
_MOST_TICKS = 5  # between two looks at running ranks
_RUNNING_S_A_TICK = 2.5
SILENT_S = 5.0  # After this long without a sign of life, the other end counts as silent.
_WINDOW = 4 << 20  # bytes of files under way
_MESSAGE_BYTES = 1 << 28  # enough to list two million files
#: A message of an unknown kind, or with wrong values, raises one of these.
_MALFORMED = (ArithmeticError, AttributeError, LookupError, TypeError, RecursionError)


def read_clock() -> float:
    """Return the monotonic time. It is the event loop's, so whoever runs the loop supplies it."""
    return asyncio.get_running_loop().time()


def make_link(name: bytes | None = None) -> Link:
    """Return a link, by default with a new name, for an ``RpcEndpoint`` to take over."""
    return Link(name or secrets.token_bytes(16), lambda channel, data: None)


def choose_tick(ranks_began: float | None, is_quiet: bool) -> float:
    """Return the seconds until the next look at a run.

    Each look takes the core from a rank, and the end of a long job can wait a little.
    """
    if ranks_began is None:
        return IDLE_TICK_S if is_quiet else TICK_S
    ticks = min((read_clock() - ranks_began) / _RUNNING_S_A_TICK, _MOST_TICKS)
    return TICK_S * max(ticks, 1)


class FileRequest(NamedTuple):
    """A file to fetch: its path, its size limit, and an earlier version whose blocks are reused."""

    path: Path
    size: int
    earlier: Path | None = None


class FileRange(NamedTuple):
    """The part of a file to send, and the digests of the blocks that the other end has."""

    offset: int
    size: int
    digests: list[str]


class RpcEndpoint:
    """One end of a link, on which a message of the kind ``x`` calls ``on_x`` at the other end.

    Attributes:
        offered: The files that the other end may fetch, by name.
        upload_limit: The bytes a second with which files are sent, at most.
    """

    def __init__(self, link: Link | None = None) -> None:
        self.link = link or make_link()
        self.upload_limit = math.inf
        self.link.deliver = self._handle_message
        self.link.most_bytes = _MESSAGE_BYTES
        self.offered: dict[str, Path] = {}
        self._heard_at = read_clock()
        self._numbers = itertools.count(1)  # A number may name a channel, and 0 is taken.
        self._answers: dict[int, Any] = {}
        self._answered = asyncio.Event()
        self._downloads: dict[int, Generator[None, bytearray, None]] = {}
        self._uploads: dict[int, asyncio.Task[None]] = {}

    @property
    def is_quiet(self) -> bool:
        """Whether nothing but heartbeats has come for a while."""
        return read_clock() > self._heard_at + SILENT_S

    def send(self, kind: str, **values: Any) -> None:
        """Call a method of the other end, without waiting for it."""
        self.link.send(0, json.dumps([kind, values]).encode())

    async def request(self, kind: str, **values: Any) -> Any:
        """Return the result of a method of the other end. Raises OSError if the link ends."""
        number = next(self._numbers)
        self.send("question", number=number, about=kind, values=values)
        return await self._await_answer(number)

    async def fetch(
        self,
        files: Mapping[str, FileRequest],
        advance: Callable[[int], object] = int,
        resumes: bool = False,
        yields: bool = False,
    ) -> None:
        """Write offered files to their paths, each whole or not at all.

        If this is cancelled, the other end stops sending.

        Args:
            files: The files by the names under which they are offered.
            advance: Is given the number of bytes of each block that has come.
            resumes: Whether the beginning of a file outlasts an interruption, and is not sent
                again. The caller has to verify the result.
            yields: Whether the transfer leaves a busy line to other connections.

        Raises:
            OSError: A file can't be read or written, or is larger than it was said to be.
        """
        if not files:
            return
        number = next(self._numbers)
        orders = {}
        for name, (path, size, earlier) in files.items():
            digests = await blocks.hash_blocks(earlier) if earlier and earlier.is_file() else []
            offset = partial_size(path) if resumes else 0
            orders[name] = [offset, size, digests]

        def count_block(name: str, nbytes: int, sent: int) -> None:
            self.count_transferred_bytes(name, nbytes, sent, is_received=True)
            advance(nbytes)

        with contextlib.closing(_write_received_blocks(files, count_block, resumes)) as download:
            next(download)  # The generator opens the first file, and waits for a block.
            self._downloads[number] = download
            self.send("fetch", number=number, orders=orders, yields=yields)
            try:
                problem = await self._await_answer(number)
            finally:
                self._downloads.pop(number, None)
                self.send("fetched", number=number)
            if problem:
                raise problem if isinstance(problem, OSError) else OSError(problem)

    async def _await_answer(self, number: int) -> Any:
        while number not in self._answers:
            if self.link.ended:
                raise OSError(self.link.ended)
            self._answered.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_TICK_S if self.is_quiet else TICK_S):
                    await self._answered.wait()
        return self._answers.pop(number)

    def _handle_message(self, channel: int, data: bytearray) -> None:
        self._heard_at = read_clock()
        if channel in self._downloads:
            try:
                self._downloads[channel].send(data)
            except (StopIteration, OSError) as end:  # The last file is complete, or one has failed.
                del self._downloads[channel]
                self._answers[channel] = end if isinstance(end, OSError) else ""
        elif channel == 0:  # Blocks on the channel of a transfer that has ended are dropped.
            try:
                kind, values = json.loads(data)
                getattr(self, f"on_{kind}")(**values)
            except (*_MALFORMED, msgspec.ValidationError) as error:
                raise ValueError(f"what it says is not understood ({error})") from None

    def on_question(self, number: int, about: str, values: dict[str, Any]) -> None:
        self.send("answer", number=number, value=getattr(self, f"on_{about}")(**values))

    def on_answer(self, number: int, value: Any) -> None:
        self._answers[number] = value
        self._answered.set()

    def on_fetch(self, number: int, orders: dict[str, list[Any]], yields: bool) -> None:
        checked = {
            name: FileRange(max(0, int(offset)), int(size), [*map(str, digests)])
            for name, (offset, size, digests) in orders.items()
        }
        self.link.yielding = Yielding() if yields else None
        upload = self._upload_files(int(number), self.files_to_send(checked), checked)
        self._uploads[number] = spawn(upload)

    def files_to_send(self, orders: Mapping[str, FileRange]) -> AsyncGenerator[Path, None]:
        """Return the named files, each of which is sent before the next is asked for."""
        paths = [self.offered[name] for name in orders]

        async def iter_paths() -> AsyncGenerator[Path, None]:
            for path in paths:
                yield path

        return iter_paths()

    def on_fetched(self, number: int) -> None:
        self._uploads.pop(number).cancel()
        self.link.yielding = None

    async def _upload_files(
        self, number: int, paths: AsyncGenerator[Path, None], orders: Mapping[str, FileRange]
    ) -> None:
        try:
            for name, (offset, size, peer_digests) in orders.items():
                digests = iter(peer_digests)
                path = await anext(paths)
                with path.open("rb") as file:
                    file.seek(offset)
                    # A file of references may have grown since its size was told.
                    while block := file.read(max(0, min(blocks.BLOCK, size - file.tell()))):
                        is_same = next(digests, None) == blocks.hash_block(block)
                        data = blocks.SAME if is_same else blocks.compress_block(block, path)
                        self.link.send(number, data)
                        self.count_transferred_bytes(name, len(block), len(data), is_received=False)
                        # Other tasks get a turn even without a limit.
                        await asyncio.sleep(len(data) / self.upload_limit)
                        if not await self._wait_for_window():
                            return
                self.link.send(number, b"")
        except (OSError, ValueError) as error:
            self.send("answer", number=number, value=f"the other machine: {error}")
        finally:
            await paths.aclose()

    async def _wait_for_window(self) -> bool:
        """Wait until the link can take another block; returns False if it has ended."""
        while self._is_window_full():
            await asyncio.sleep(0.005)
        return not self.link.ended

    def _is_window_full(self) -> bool:
        link = self.link
        if link.yielding:
            return link.unconfirmed_bytes > 2 * link.yielding.window
        # A request would wait behind all blocks that no connection has taken yet.
        return link.unconfirmed_bytes > _WINDOW or link.unsent_bytes > blocks.BLOCK

    def count_transferred_bytes(self, name: str, nbytes: int, sent: int, is_received: bool) -> None:
        """Record that ``nbytes`` of a file have crossed the link as ``sent`` bytes."""


def partial_path(path: Path) -> Path:
    """Return the file that has the beginning of ``path`` while a resumable fetch is under way."""
    return path.with_name(f".{path.name}.part")


def partial_size(path: Path) -> int:
    """Return how many bytes of a file an interrupted ``fetch`` has left for the next one."""
    partial = partial_path(path)
    return partial.stat().st_size if partial.is_file() else 0


def _write_received_blocks(
    files: Mapping[str, FileRequest], on_block: Callable[[str, int, int], object], resumes: bool
) -> Generator[None, bytearray, None]:
    """Write the blocks that are sent in; an empty message marks the end of a file."""
    for name, (path, size, earlier) in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = partial_path(path) if resumes else path.with_name(f".part-{os.getpid()}")
        try:
            with temporary.open("ab" if resumes else "wb") as file:
                while data := (yield):
                    if data == blocks.SAME:
                        block = _read_earlier_block(earlier, file.tell())
                    else:
                        block = blocks.decompress_block(data)
                    if file.tell() + len(block) > size:
                        raise OSError(f"{name} has more than the {size:,} bytes that it should")
                    written = file.write(block)
                    on_block(name, written, len(data))
            patiently(temporary.replace, path)
        finally:
            if not resumes:
                temporary.unlink(missing_ok=True)


def _read_earlier_block(earlier: Path | None, offset: int) -> bytes:
    if earlier is None:
        raise OSError("the other machine has left out a block")
    with earlier.open("rb") as file:
        file.seek(offset)
        return file.read(blocks.BLOCK)


def safe_join(folder: Path, name: str) -> Path:
    """Return the path in ``folder`` of a file that another machine has named.

    Raises:
        OSError: The name leads out of ``folder``.
    """
    # On Windows "/a" and "C:a" are not absolute, yet they lead out of a folder.
    if Path(name).anchor or ".." in Path(name).parts or "\0" in name:
        raise OSError(f"the other machine names a file {name!r}")
    return folder / name
