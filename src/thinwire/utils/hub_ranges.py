"""Keeps byte ranges of a file on the hub, where no other program takes them for the file.

Each piece is a file that is named after its offset, and grows only at its end. Its size therefore
says what has arrived, also after a kill, and the disk needs no support for sparse files.
"""

from __future__ import annotations

import contextlib
import dataclasses
import mmap
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

#: The offset of a range's first byte, and the offset after its last.
Span = tuple[int, int]
#: Ranges are merged up to these bytes. A piece is on the disk twice while it joins a whole file.
_MERGED_BYTES = 1 << 28
#: Fewer bytes are copied. A mapping keeps a descriptor, and a layer may have a thousand experts.
_MAPPED_BYTES = 1 << 26


class Piece(NamedTuple):
    """A local file with the bytes from ``start`` to before ``stop``."""

    start: int
    stop: int
    path: Path

    def read(self, start: int, stop: int) -> memoryview:
        """Return a range of its bytes. A large one is mapped, so that the system can reclaim it."""
        offset = start - self.start
        with self.path.open("rb") as file:
            if stop - start < _MAPPED_BYTES:
                file.seek(offset)
                content = memoryview(bytearray(stop - start))
                return content[: file.readinto(content)]
            margin = offset % mmap.ALLOCATIONGRANULARITY
            size = margin + stop - start
            mapped = mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY, offset=offset - margin)
        return memoryview(mapped)[margin:]


@dataclasses.dataclass(frozen=True)
class RangeCache:
    """The pieces of one file.

    Attributes:
        folder: The folder of the pieces.
        beginning: The unfinished download of the whole file, which may count as a piece too.
    """

    folder: Path
    beginning: Path

    @property
    def header(self) -> Path:
        """The file with the bytes before the tensors, which is written in one step."""
        return self.folder / "header"

    def prepare(self) -> None:
        """Make the folder, and a piece of the header, so that all tensors make a whole file."""
        self.folder.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(self.header, self.folder / "0")

    def restart_beginning(self) -> None:
        """Empty ``beginning``, and let it count as a piece. Another program's may have holes."""
        self.beginning.unlink(missing_ok=True)  # Truncating would crash a process that maps it.
        self.beginning.touch()
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "begun").touch()

    def list_pieces(self) -> list[Piece]:
        """Return the pieces in the order of their offsets. They may overlap."""
        pieces = []
        with contextlib.suppress(FileNotFoundError):
            for path in self.folder.iterdir():
                if path.name == "begun":
                    pieces.append(Piece(0, get_size(self.beginning), self.beginning))
                elif path.name.isdecimal():
                    pieces.append(Piece(int(path.name), int(path.name) + get_size(path), path))
        return sorted(piece for piece in pieces if piece.start < piece.stop)

    def find_gaps(self, spans: Iterable[Span]) -> list[Span]:
        """Return the parts of ``spans`` that no piece has."""
        pieces = self.list_pieces()
        gaps = []
        for start, stop in spans:
            reached = start
            for piece in pieces:
                if piece.start < stop and reached < piece.stop:
                    gaps.append((reached, piece.start))
                    reached = piece.stop
            gaps.append((reached, stop))
        return [(start, stop) for start, stop in gaps if start < stop]

    def clear(self) -> None:
        """Delete the pieces, except for ``beginning``."""
        shutil.rmtree(self.folder, ignore_errors=True)


def read_pieces(pieces: Iterable[Piece], start: int, stop: int) -> memoryview | None:
    """Return a range of bytes from sorted pieces, or None if they lack some."""
    parts = []
    for piece in pieces:
        end = min(stop, piece.stop)
        if piece.start <= start < end:
            # Another process may be joining the pieces, or beginning its download again.
            with contextlib.suppress(FileNotFoundError, ValueError):
                parts.append(piece.read(start, end))
                start += len(parts[-1])
    if start < stop:
        return None
    return parts[0] if len(parts) == 1 else memoryview(bytearray().join(parts))


def merge_spans(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Sort ranges, and merge neighbours so that they take one request."""
    merged: list[Span] = []
    for start, stop in sorted(spans):
        if merged and merged[-1][1] == start and stop - merged[-1][0] <= _MERGED_BYTES:
            merged[-1] = merged[-1][0], stop
        else:
            merged.append((start, stop))
    return tuple(merged)


def count_bytes(spans: Iterable[Span]) -> int:
    """Return the bytes of ranges that do not overlap."""
    return sum(stop - start for start, stop in spans)


def get_size(path: Path) -> int:
    """Return the bytes of a file, or 0 if there is none."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
