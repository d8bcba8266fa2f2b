"""Remembers the digests of large files in the user's cache folder, until the files are touched."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import xxhash

_LARGE = 1 << 24  # Fewer bytes are hashed in a moment.
_SECOND_NS = 10**9
#: A file system's clock ticks every two seconds on FAT. One that has fractions of a second ticks
#: at least every 16 ms.
_COARSE_TICK_NS = 3 * _SECOND_NS
_FINE_TICK_NS = _SECOND_NS // 20


class CachedDigest:
    """The cache's entry for a digest of ``paths``, which is made before they are read.

    The cache is only a shortcut: an entry that is damaged or can't be written counts as absent.

    Args:
        kind: Tells different digests of the same files apart.
        paths: The files.

    Attributes:
        stamp: A digest of what the file system changes when one of the files is written.
        size: The bytes of the files.
        is_settled: Whether any later write changes ``stamp``. One within the same tick of the file
            system's clock as the last write does not.
    """

    def __init__(self, kind: str, paths: Sequence[Path]) -> None:
        now = time.time_ns()
        self._kind = kind
        self._paths = paths
        facts = [path.stat() for path in paths]
        self.stamp = _stamp(facts)
        self.size = sum(one.st_size for one in facts)
        times = [moment for one in facts for moment in (one.st_mtime_ns, one.st_ctime_ns)]
        self.is_settled = all(abs(now - moment) > _tick(moment) for moment in times)

    def get(self) -> str | None:
        """Return the digest that has been kept for the files as they are now, or None."""
        if self.size < _LARGE:
            return None
        with contextlib.suppress(OSError, ValueError, RuntimeError):
            text = self._file().read_text(encoding="ascii")
            digest = text.partition(" ")[0]
            if text == self._text(digest):
                return digest
        return None

    def put(self, digest: str) -> None:
        """Keep ``digest``, unless the files may have changed while they were read."""
        if self.size < _LARGE or not self.is_settled:
            return
        with contextlib.suppress(OSError, RuntimeError):  # The latter says that there is no home.
            if _stamp([path.stat() for path in self._paths]) != self.stamp:
                return
            file = self._file()
            file.parent.mkdir(parents=True, exist_ok=True)
            # Other processes see either the earlier entry or the whole new one.
            with tempfile.TemporaryDirectory(dir=file.parent) as folder:
                temporary = Path(folder, file.name)
                temporary.write_text(self._text(digest), encoding="ascii")
                temporary.replace(file)

    def _file(self) -> Path:
        places = [str(path.resolve()) for path in self._paths]
        return find_cache_folder() / "digests" / _short((self._kind, places))

    def _text(self, digest: str) -> str:
        """Return an entry, whose second word no longer fits if it or one of the files changes."""
        return f"{digest} {_short((digest, self._kind, self.stamp))}\n"


def find_cache_folder() -> Path:
    """Return the folder in which thinwire remembers things for this user."""
    if os.environ.get("THINWIRE_CACHE"):
        return Path(os.environ["THINWIRE_CACHE"])
    caches = os.environ.get("XDG_CACHE_HOME")
    if not caches and sys.platform == "win32":
        caches = os.environ.get("LOCALAPPDATA")
    return Path(caches or Path.home() / ".cache", "thinwire")


def _stamp(facts: Sequence[os.stat_result]) -> str:
    # Run folders store this, so it must stay as it is.
    return _short([(one.st_ino, one.st_size, one.st_mtime_ns, one.st_ctime_ns) for one in facts])


def _short(value: object) -> str:
    return xxhash.xxh3_64_hexdigest(repr(value).encode())


def _tick(moment: int) -> int:
    return _FINE_TICK_NS if moment % _SECOND_NS else _COARSE_TICK_NS
