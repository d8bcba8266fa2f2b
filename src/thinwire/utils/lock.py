"""A lock that lets a single process write to a folder."""

from __future__ import annotations

import logging
import sys
import time
from pathlib import Path
from typing import IO

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

_LOG = logging.getLogger(__name__)
LOCK_FILE = ".lock"
_PATIENCE_S = 1.0  # is_held locks the file for a moment


class FolderLock:
    """Locks ``folder``, which must exist, until ``release`` or the end of the process.

    Raises FolderInUseError if another process, or another lock in this one, has it.
    """

    def __init__(self, folder: Path) -> None:
        self._file: IO[bytes] | None = (folder / LOCK_FILE).open("ab")
        deadline = time.monotonic() + _PATIENCE_S
        while not _try(self._file):
            if time.monotonic() > deadline:
                self.release()
                raise FolderInUseError(f"{folder} is in use")
            time.sleep(0.02)

    def release(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


class FolderInUseError(ValueError):
    """Another process or lock has the folder."""


def is_held(folder: Path) -> bool:
    """Return whether somebody has locked ``folder``; False if it does not exist."""
    try:
        with (folder / LOCK_FILE).open("rb") as file:
            return not _try(file, shared=True)
    except FileNotFoundError:
        return False


def _try(file: IO[bytes], shared: bool = False) -> bool:
    """Try to lock the file, and return whether that succeeded; several processes can share a lock,
    except on Windows."""
    try:
        if sys.platform == "win32":
            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    except OSError as error:  # a file system without locks
        _LOG.warning("%s cannot be locked: %s", file.name, error)
    return True
