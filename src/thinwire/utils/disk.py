"""File operations that behave alike on Linux, macOS and Windows."""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

_BINARY = getattr(os, "O_BINARY", 0)  # Windows changes line ends without it
_PATIENCE_S = 5.0
# Windows has no positioned reads and writes, but no forks either, which would share the position.
_seeking = threading.Lock()


def open_binary(path: Path, flags: int) -> int:
    """Return a descriptor as ``os.open`` does, whose bytes are never translated."""
    return os.open(path, flags | _BINARY, 0o666)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to ``size`` bytes at ``offset``, safely among threads and forks."""
    if hasattr(os, "pread"):
        return os.pread(descriptor, size, offset)
    with _seeking:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)


def read_into(descriptor: int, buffer: memoryview, offset: int) -> int:
    """Like ``read_at``, but fill ``buffer``; returns the number of bytes read."""
    if hasattr(os, "preadv"):
        return os.preadv(descriptor, [buffer], offset)
    content = read_at(descriptor, len(buffer), offset)
    buffer[: len(content)] = content
    return len(content)


def write_at(descriptor: int, content: memoryview, offset: int) -> int:
    """Write at ``offset``, safely among threads and forks; returns the number of bytes written."""
    if hasattr(os, "pwrite"):
        return os.pwrite(descriptor, content, offset)
    with _seeking:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, content)


def patiently(operation: Callable[..., T], *arguments: object) -> T:
    """Call ``operation``, on Windows again for some seconds while it raises PermissionError.

    Windows refuses to rename or replace a file or folder while any process reads in it, be it one
    of the run or a virus scanner, and refuses to open a file while that is being replaced.
    """
    end = time.monotonic() + (_PATIENCE_S if sys.platform == "win32" else 0.0)
    while time.monotonic() < end:
        with contextlib.suppress(PermissionError):
            return operation(*arguments)
        time.sleep(0.01)
    return operation(*arguments)


def by_name(path: Path) -> tuple[str, ...]:
    """Return the key that sorts paths alike everywhere; by themselves they ignore case on
    Windows."""
    return path.parts


def make_private_folder(folder: Path, own_names: str | None = None) -> None:
    """Create a folder unless it exists, and close it to other users. Raises OSError.

    With the pattern ``own_names``, a folder that has other entries is the user's, and stays open.
    """
    folder.mkdir(0o700, parents=True, exist_ok=True)
    if own_names is None or all(re.fullmatch(own_names, path.name) for path in folder.iterdir()):
        close_folder(folder)


def close_folder(folder: Path) -> None:
    """Keep other users from reading what is written into an existing folder. Raises OSError."""
    mode = folder.stat().st_mode
    if not mode & 0o077:
        return
    if not mode & stat.S_ISVTX:  # Such a folder is there for all users, as /tmp is.
        with contextlib.suppress(OSError):
            folder.chmod(mode & 0o700)
            return
    # The folder is not this user's, or its file system has no modes. Each new file is closed then.
    os.umask(0o077)


def write_atomically(path: Path, text: str | bytes, is_private: bool = False) -> None:
    """Write a file atomically: readers see all of it or nothing.

    With ``is_private``, only this user can read it at any time.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        if is_private:
            temporary.touch(0o600)
        mode, encoding = ("w", "utf-8") if isinstance(text, str) else ("wb", None)
        with temporary.open(mode, encoding=encoding) as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        patiently(temporary.replace, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def write_json(path: Path, document: dict[str, Any]) -> None:
    """Write ``document`` as indented JSON, atomically; raises ValueError for NaN and infinities."""
    write_atomically(path, json.dumps(document, indent=2, allow_nan=False) + "\n")
