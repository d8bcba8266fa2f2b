"""Reads a safetensors file of which only ranges of bytes are at hand, such as one on the hub."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from safetensors import SafetensorError

if TYPE_CHECKING:
    from torch import Tensor

#: Returns the bytes at an offset and of a size; they are fewer at the end of the file.
Read = Callable[[int, int], bytearray | memoryview]

_LENGTH = 8  # A file begins with the length of its header, in this many bytes.
_LONGEST_HEADER = 100_000_000  # that safetensors accepts
_DTYPES = {
    "F64": "float64",
    "F32": "float32",
    "F16": "float16",
    "BF16": "bfloat16",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    "F8_E8M0": "float8_e8m0fnu",
    "I64": "int64",
    "I32": "int32",
    "I16": "int16",
    "I8": "int8",
    "U64": "uint64",
    "U32": "uint32",
    "U16": "uint16",
    "U8": "uint8",
    "BOOL": "bool",
}


@dataclasses.dataclass(frozen=True)
class RangedTensor:
    """A tensor that has not been read, and lies between the bytes ``start`` and ``end``."""

    read: Read
    dtype: str
    shape: list[int]
    start: int
    end: int

    def get_dtype(self) -> str:
        return self.dtype

    def get_shape(self) -> list[int]:
        return self.shape

    def rows(self, first: int, stop: int) -> Tensor:
        """Read the rows from ``first`` to before ``stop``."""
        width = math.prod(self.shape[1:])
        return self.values(first * width, stop * width).view(stop - first, *self.shape[1:])

    def values(self, first: int, stop: int) -> Tensor:
        """Read a range of the flattened tensor."""
        import torch

        if self.dtype not in _DTYPES:
            raise SafetensorError(f"tensors of the type {self.dtype!r} are not read")
        dtype = getattr(torch, _DTYPES[self.dtype])
        if math.prod(self.shape) * dtype.itemsize != self.end - self.start:
            raise SafetensorError("the shape of a tensor does not match its bytes")
        if first == stop:
            return torch.empty(0, dtype=dtype)
        size = (stop - first) * dtype.itemsize
        content = self.read(self.start + first * dtype.itemsize, size)
        if len(content) != size:
            raise SafetensorError("the file ends within a tensor")
        raw = torch.frombuffer(content, dtype=torch.uint8)
        if raw.data_ptr() % dtype.itemsize:  # Mapped bytes may begin at any address.
            raw = raw.clone()
        return raw.view(dtype)


class RangedFile:
    """Has the methods of ``safe_open`` that thinwire uses, and raises SafetensorError alike.

    ``header`` is the result of ``read_header``, if that is at hand.
    """

    def __init__(self, read: Read, header: bytes | None = None) -> None:
        header = header or read_header(lambda size: read(0, size))
        self._tensors = {}
        try:
            entries = json.loads(header[_LENGTH:])
            entries.pop("__metadata__", None)
            for name, entry in entries.items():
                start, end = (len(header) + _count(x) for x in entry["data_offsets"])
                shape = [*map(_count, entry["shape"])]
                self._tensors[name] = RangedTensor(read, str(entry["dtype"]), shape, start, end)
        except (ValueError, KeyError, AttributeError, TypeError, RecursionError):
            raise SafetensorError("its header is damaged") from None

    def __enter__(self) -> RangedFile:
        return self

    def __exit__(self, *error: object) -> None:
        """Nothing is kept open."""

    def keys(self) -> list[str]:
        return sorted(self._tensors)

    def get_slice(self, name: str) -> RangedTensor:
        if name not in self._tensors:
            raise SafetensorError(f"File does not contain tensor {name}")
        return self._tensors[name]

    def get_tensor(self, name: str) -> Tensor:
        tensor = self.get_slice(name)
        return tensor.values(0, math.prod(tensor.shape)).view(tensor.shape)


def read_header(peek: Callable[[int], bytearray | memoryview]) -> bytes:
    """Return the bytes before a file's tensors. ``peek`` returns a number of its first bytes."""
    length = int.from_bytes(peek(_LENGTH), "little")
    if not 0 < length <= _LONGEST_HEADER:
        raise SafetensorError("its header has an impossible length")
    header = bytes(peek(_LENGTH + length))
    if len(header) != _LENGTH + length:
        raise SafetensorError("it ends within its header")
    return header


def _count(value: object) -> int:
    if not isinstance(value, int) or value < 0:
        raise ValueError(value)
    return value
