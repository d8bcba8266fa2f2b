"""What the hub and another process say over their link: JSON on channel 0, files on the others."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import secrets
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Mapping
from pathlib import Path
from typing import Any

from thinwire.disk import patiently
from thinwire.network.sealed.dialling import spawn
from thinwire.network.sealed.link import RECORD_BYTES, Link

TICK_S = 0.05
SILENT_S = 5.0  # after which somebody is named
_WINDOW = 8 * RECORD_BYTES  # of files under way, behind which other messages wait


class Conversation:
    """A message of the kind ``x`` calls the method ``on_x`` at the other end. ``offered``: the
    files that this end hands out, by name."""

    def __init__(self, name: bytes | None = None) -> None:
        self.link = Link(name or secrets.token_bytes(16), self._hear)
        self.offered: dict[str, Path] = {}
        self._numbers = itertools.count(1)
        self._answers: dict[int, Any] = {}
        self._answered = asyncio.Event()
        self._downloads: dict[int, Generator[None, bytearray, None]] = {}
        self._uploads: dict[int, asyncio.Task[None]] = {}

    def tell(self, kind: str, **values: Any) -> None:
        self.link.send(0, json.dumps([kind, values]).encode())

    async def ask(self, kind: str, **values: Any) -> Any:
        """Return what the other end's method does. Raises OSError if the link ends."""
        self.tell("question", number=(number := next(self._numbers)), about=kind, values=values)
        return await self._answer(number)

    async def fetch(
        self,
        files: Mapping[str, Path],
        advance: Callable[[int], object] = int,
        resumes: bool = False,
    ) -> None:
        """Write offered files to these paths, each whole or not at all. Raises OSError.

        If this is cancelled, the other end stops sending. With ``resumes``, the beginning of a file
        outlasts an interruption and is not sent again; the caller has to verify the result.
        """
        if not files:
            return
        number = next(self._numbers)
        offsets = {name: n for name, path in files.items() if resumes and (n := arrived(path))}
        with contextlib.closing(_writing([*files.values()], advance, resumes)) as download:
            next(download)
            self._downloads[number] = download
            self.tell("fetch", number=number, names=[*files], offsets=offsets)
            try:
                problem = await self._answer(number)
            finally:
                self._downloads.pop(number, None)
                self.tell("fetched", number=number)
            if problem:
                raise problem if isinstance(problem, OSError) else OSError(problem)

    async def _answer(self, number: int) -> Any:
        while number not in self._answers:
            if self.link.ended:
                raise OSError(self.link.ended)
            self._answered.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):
                    await self._answered.wait()
        return self._answers.pop(number)

    def _hear(self, channel: int, data: bytearray) -> None:
        if channel in self._downloads:
            try:
                self._downloads[channel].send(data)
            except (StopIteration, OSError) as end:
                del self._downloads[channel]
                self._answers[channel] = end if isinstance(end, OSError) else ""
        elif not channel:
            try:
                kind, values = json.loads(data)
                getattr(self, f"on_{kind}")(**values)
            except (
                ArithmeticError,
                AttributeError,
                LookupError,
                TypeError,
                RecursionError,
            ) as error:
                raise ValueError(f"what it says is not understood ({error})") from None

    def on_question(self, number: int, about: str, values: dict[str, Any]) -> None:
        self.tell("answer", number=number, value=getattr(self, f"on_{about}")(**values))

    def on_answer(self, number: int, value: Any) -> None:
        self._answers[number] = value
        self._answered.set()

    def on_fetch(self, number: int, names: list[str], offsets: dict[str, int]) -> None:
        offsets = {name: max(0, int(offsets.get(name, 0))) for name in names}
        self._uploads[number] = spawn(self._upload(number, self._served(offsets), offsets.values()))

    def _served(self, offsets: Mapping[str, int]) -> AsyncGenerator[Path, None]:
        """Return the named files, each of which is sent before the next is asked for."""
        paths = [self.offered[name] for name in offsets]

        async def each() -> AsyncGenerator[Path, None]:
            for path in paths:
                yield path

        return each()

    def on_fetched(self, number: int) -> None:
        self._uploads.pop(number).cancel()

    async def _upload(
        self, number: int, paths: AsyncGenerator[Path, None], offsets: Iterable[int]
    ) -> None:
        try:
            for offset in offsets:
                with (await anext(paths)).open("rb") as file:
                    file.seek(offset)
                    while not self.link.ended and (data := file.read(RECORD_BYTES)):
                        self.link.send(number, data)
                        self._note_sent(len(data))
                        while self.link.unconfirmed_bytes > _WINDOW and not self.link.ended:
                            await asyncio.sleep(0.005)
                if self.link.ended:
                    return
                self.link.send(number, b"")
        except (OSError, ValueError) as error:
            self.tell("answer", number=number, value=f"the other machine: {error}")
        finally:
            await paths.aclose()

    def _note_sent(self, count: int) -> None:
        """Take note that ``count`` more bytes of a file are under way."""


def _beginning(path: Path) -> Path:
    return path.with_name(f".{path.name}.part")


def arrived(path: Path) -> int:
    """Return how many bytes of a file an interrupted ``fetch`` has left for the next one."""
    return part.stat().st_size if (part := _beginning(path)).is_file() else 0


def _writing(
    paths: list[Path], advance: Callable[[int], object], resumes: bool
) -> Generator[None, bytearray, None]:
    """Write what is sent in; nothing marks the end of a file."""
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = _beginning(path) if resumes else path.with_name(f".part-{os.getpid()}")
        try:
            with temporary.open("ab" if resumes else "wb") as file:
                while data := (yield):
                    advance(file.write(data))
            patiently(temporary.replace, path)
        finally:
            if not resumes:
                temporary.unlink(missing_ok=True)


def below(folder: Path, name: str) -> Path:
    """Return the place of a file that another machine has named; raises OSError if that is outside
    ``folder``."""
    # on Windows "/a" and "C:a" are not absolute, yet they lead out of a folder
    if Path(name).anchor or ".." in Path(name).parts or "\0" in name:
        raise OSError(f"the other machine names a file {name!r}")
    return folder / name
