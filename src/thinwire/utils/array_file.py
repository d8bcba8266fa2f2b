"""Named arrays with a JSON document, in a form that is written in pieces and mapped to be read.

The bytes are: ``_MAGIC``; the version and the header's size, as two little-endian uint32; the
header, which is JSON; the arrays, each padded to eight bytes; and the XXH3-128 of all before it.
"""

from __future__ import annotations

import json
import mmap
import os
import shutil
import struct
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import xxhash

from thinwire.utils.disk import patiently

_MAGIC = b"thinwire"
_START = struct.Struct("<8sII")
_CHECKSUM = 16  # bytes
_ALIGNMENT = 8
_BLOCK = 1 << 22  # bytes that are in memory at a time
_DTYPES = ("|b1", "|u1", "<i4", "<i8")


class Spooled(NamedTuple):
    """A 1-D array whose bytes are a whole file."""

    path: Path
    dtype: np.dtype[Any]

    @property
    def nbytes(self) -> int:
        return self.path.stat().st_size

    def map(self) -> np.ndarray:
        """Return the array, read-only. It takes memory only where it is read."""
        return np.frombuffer(_map_file(self.path), self.dtype)


Array = np.ndarray | Spooled


class Spool:
    """Arrays that grow on disk, in a new folder of ``parent`` that is deleted with this object."""

    def __init__(self, parent: Path | None) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="thinwire-", dir=parent))
        weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        self.arrays: dict[str, Spooled] = {}

    def append(self, name: str, values: np.ndarray) -> None:
        """Add the values of an array of any shape to the array of this name."""
        spooled = self.arrays.setdefault(name, Spooled(self._folder / name, values.dtype))
        with spooled.path.open("ab") as file:
            file.write(values.tobytes())


def serialize(version: int, document: Any, arrays: Mapping[str, Array]) -> Iterator[bytes]:
    """Yield the bytes of a document and its 1-D arrays, a few megabytes at a time."""
    layout = {name: [x.dtype.str, x.nbytes] for name, x in arrays.items()}
    header = json.dumps({"document": document, "arrays": layout}, default=vars).encode()
    header += b" " * (-len(header) % _ALIGNMENT)

    def iter_blocks() -> Iterator[bytes]:
        yield _START.pack(_MAGIC, version, len(header)) + header
        for array in arrays.values():
            yield from _iter_bytes(array)
            yield bytes(-array.nbytes % _ALIGNMENT)

    checksum = xxhash.xxh3_128()
    for block in iter_blocks():
        checksum.update(block)
        yield block
    yield checksum.digest()


def _iter_bytes(array: Array) -> Iterator[bytes]:
    if isinstance(array, Spooled):
        # Read through a map, all its pages would count as this process's memory.
        with array.path.open("rb") as file:
            while block := file.read(_BLOCK):
                yield block
        return
    step = _BLOCK // array.itemsize
    for start in range(0, len(array), step):
        yield array[start : start + step].tobytes()


def write_file(path: Path, blocks: Iterator[bytes]) -> None:
    """Write a file that appears whole or not at all."""
    temporary = path.with_name(f".{path.name}.part")
    try:
        with temporary.open("wb") as file:
            file.writelines(blocks)
            file.flush()
            os.fsync(file.fileno())
        patiently(temporary.replace, path)
    finally:
        temporary.unlink(missing_ok=True)


def verify_file(path: Path) -> None:
    """Raise ValueError unless a file has its checksum."""
    checksum = xxhash.xxh3_128()
    left = path.stat().st_size - _CHECKSUM
    with path.open("rb") as file:
        while left > 0 and (block := file.read(min(left, _BLOCK))):
            checksum.update(block)
            left -= len(block)
        if file.read() != checksum.digest():
            raise ValueError("its checksum is wrong")


def map_file(path: Path, version: int) -> tuple[Any, dict[str, np.ndarray]]:
    """Return ``parse`` of a file, without reading its arrays or verifying its checksum."""
    return parse(_map_file(path), version)


def parse(content: bytes | mmap.mmap, version: int) -> tuple[Any, dict[str, np.ndarray]]:
    """Return the document and the read-only arrays. Raises ValueError, LookupError or TypeError."""
    if len(content) < _START.size or content[: len(_MAGIC)] != _MAGIC:
        raise ValueError("it is no file of thinwire")
    _, found, size = _START.unpack_from(content)
    if found != version:
        raise ValueError(f"it has version {found}, but this release reads version {version}")
    offset = _START.size + size
    header = json.loads(content[_START.size : offset])
    arrays = {}
    for name, (dtype, nbytes) in dict(header["arrays"]).items():
        if dtype not in _DTYPES or not 0 <= nbytes <= len(content) - offset:
            raise ValueError(f"its array {name} is incomplete")
        arrays[name] = np.frombuffer(content, dtype, nbytes // np.dtype(dtype).itemsize, offset)
        offset += nbytes + -nbytes % _ALIGNMENT
    return header["document"], arrays


def _map_file(path: Path) -> bytes | mmap.mmap:
    # A writable map of a file that is larger than RAM and swap would be refused.
    with path.open("rb") as file:
        if not os.fstat(file.fileno()).st_size:
            return b""
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
