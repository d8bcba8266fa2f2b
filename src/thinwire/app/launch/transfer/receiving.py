"""Fetches files from the starting machine, resumes interrupted transfers, and verifies them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import xxhash
from rich.console import Console

from thinwire.app.config.config import ConfigError
from thinwire.app.launch.protocol.conversation import TICK_S, FileRequest, RpcEndpoint, partial_size
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.console.screen import say
from thinwire.utils.console.words import counted
from thinwire.utils.disk import make_private_folder, patiently
from thinwire.utils.units import bytes_text

DIGEST = ".xxh3"  # the ending of the file that has the digest of a tensor's file
_SLOT = ".slot"
_HEADER = 1 << 16  # bytes that the file of a tensor may have beside its values
_BLOCK = 1 << 22  # bytes that are hashed between two turns of the event loop


class ExpectedFile(NamedTuple):
    """A file to receive. If ``digest`` is None, it is sent in a file of its own beside this one."""

    path: Path
    size: int
    digest: str | None = None


async def receive_files(
    label: str,
    files: Mapping[str, ExpectedFile],
    folder: Path,
    starter: RpcEndpoint,
    screen: Console,
) -> None:
    """Fetch those of the offered ``files`` that are not intact in the private ``folder``.

    Raises:
        ConfigError: They can't be fetched or written, or they arrive damaged twice.
    """
    try:
        async with _lock_folder(folder):
            files = await _missing_or_damaged(label, files, screen)
            for _ in range(2):
                await _fetch_files(label, files, folder, starter, screen)
                files = await _missing_or_damaged(label, files, screen)
        if files:
            raise OSError(f"{min(files)} has arrived damaged twice; has it changed there?")
    except OSError as error:
        raise ConfigError(f"can't fetch {label} into {folder.absolute()}: {error}") from None


@contextlib.asynccontextmanager
async def _lock_folder(folder: Path) -> AsyncIterator[None]:
    """Let machines that share a disk take turns in ``folder``."""
    from thinwire.utils.lock import FolderInUseError, FolderLock, is_held

    lock = None
    while lock is None:
        await asyncio.sleep(TICK_S)
        # A run that has just ended may have removed it.
        make_private_folder(folder)
        with contextlib.suppress(FolderInUseError):
            if not is_held(folder):
                lock = FolderLock(folder)
    try:
        yield
    finally:
        lock.release()


async def _fetch_files(
    label: str,
    files: Mapping[str, ExpectedFile],
    folder: Path,
    starter: RpcEndpoint,
    screen: Console,
) -> None:
    damaged = [file.path for file in files.values() if file.path.exists()]
    if damaged:
        count = counted(len(damaged), "damaged file")
        say(screen, f"thinwire: note: fetching {count} again, such as {damaged[0]}")
    requests = {}
    for name, file in files.items():
        if file.digest is None:
            # A tensor's file is written on demand, so only the size of its values is known.
            requests[name + DIGEST] = FileRequest(_digest_path(file.path), 64)
            requests[name] = FileRequest(file.path, file.size + _HEADER)
        else:
            requests[name] = FileRequest(file.path, file.size)
    total = sum(file.size - partial_size(file.path) for file in files.values())
    if files:
        check_disk_space(folder, total)
    with Bar(f"fetching {label}", total, screen) as bar:
        await starter.fetch(requests, bar.advance, resumes=True)


def check_disk_space(folder: Path, nbytes: int) -> None:
    """Raise OSError unless the disk of ``folder`` has room for a transfer of ``nbytes``."""
    total, _, free = shutil.disk_usage(folder)
    if nbytes > free:
        line = f"it has {bytes_text(nbytes)}, and the disk has room for {bytes_text(free)}"
        # A disk that is too small is not worth waiting for.
        raise OSError(line) from NoSpaceError(str(folder)) if nbytes <= total else None


def _digest_path(path: Path) -> Path:
    return path.with_name(path.name + DIGEST)


async def _missing_or_damaged(
    label: str, files: Mapping[str, ExpectedFile], screen: Console
) -> dict[str, ExpectedFile]:
    """Return the files that are missing or damaged."""
    lacking = dict(files)
    present = {name: file for name, file in files.items() if file.path.is_file()}
    with Bar(f"checking {label}", sum(file.size for file in present.values()), screen) as bar:
        for name, (path, _, expected) in present.items():
            hasher = xxhash.xxh3_128()
            with path.open("rb") as file:
                while data := file.read(_BLOCK):
                    hasher.update(data)
                    bar.advance(len(data))
                    await asyncio.sleep(0)
            digest_file = _digest_path(path)
            if expected is None and digest_file.is_file():
                is_intact = digest_file.read_bytes() == hasher.hexdigest().encode()
            else:
                is_intact = expected == hasher.hexdigest()
            if is_intact:
                del lacking[name]
    return lacking


async def receive_stages(
    slot: int,
    sizes: Mapping[str, int],
    partial: list[Any],
    folder: Path,
    starter: RpcEndpoint,
    screen: Console,
) -> None:
    """Fetch the tensors' files of ``sizes``, and mark ``folder`` as a ``partial`` model."""
    from thinwire.models.files import PARTIAL

    for name, size in sizes.items():
        if not re.fullmatch(r"[0-9a-f]{16}\.safetensors", name) or not isinstance(size, int):
            raise ConfigError(f"the starting machine offers {name!r}, which is no tensor's file")
    for name, value in ((PARTIAL, partial), (_SLOT, slot)):
        temporary = folder / f".part-{os.getpid()}"
        temporary.write_text(json.dumps(value), "utf-8")
        patiently(temporary.replace, folder / name)
    files = {name: ExpectedFile(folder / name, size) for name, size in sizes.items()}
    await receive_files("this machine's stages", files, folder, starter, screen)


def read_last_slot(folder: Path) -> int:
    """Return the slot whose stages were fetched into ``folder`` most recently, or 0."""
    with contextlib.suppress(OSError, ValueError):
        return int((folder / _SLOT).read_bytes())
    return 0
