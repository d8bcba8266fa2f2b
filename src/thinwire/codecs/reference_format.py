"""Storage formats for references: float32, bfloat16, or an integer format.

A reference is a 1-D tensor: the row's values in a float dtype, or the bytes of an integer codec's
row (uint8). Both ends of a link compute it from the same float32 values by the same function, after
the model has used the exact value: the rounding error becomes part of the next change.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs.base import Codec
from thinwire.codecs.integer import Integer
from thinwire.native import IntegerFormat
from thinwire.native.delta_reference import StorageFormat
from thinwire.utils.errors import NonFiniteError


@dataclasses.dataclass(frozen=True)
class ReferenceFormat:
    """A storage format for references: its name, and ``storage``, its description for the
    kernels."""

    name: str
    storage: StorageFormat
    _codec: Integer | None = None

    @functools.cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of stored tensors."""
        return torch.uint8 if isinstance(self.storage, IntegerFormat) else self.storage

    @functools.lru_cache(maxsize=1024)  # noqa: B019  there are four
    def numel(self, n: int) -> int:
        """Return the elements of a reference of ``n`` values."""
        return n if self._codec is None else self._codec.row_nbytes(n, torch.float32)

    def nbytes(self, n: int) -> int:
        """Return the bytes of a reference of ``n`` values."""
        return self.numel(n) * self.dtype.itemsize

    def empty(self, n: int, device: torch.device | str = "cpu") -> Tensor:
        """Allocate a reference of ``n`` values."""
        return torch.empty(self.numel(n), dtype=self.dtype, device=device)

    def read(self, kept: Sequence[Tensor], sizes: Sequence[int] | None, n: int) -> Tensor:
        """Return references of ``sizes`` values (None: ``n`` each) as [rows, n] float32, padded
        with zeros."""
        rows = len(kept)
        if self._codec is not None:
            payload = torch.cat(list(kept))
            return self._codec.decode(payload, (rows, n), torch.float32, rows, sizes)
        if sizes is None:
            return torch.stack(list(kept)).to(torch.float32)
        m = torch.zeros((rows, n), device=kept[0].device)
        for target, row in zip(m, kept, strict=True):
            target[: row.numel()] = row
        return m

    def keep(self, y: Tensor, sizes: Sequence[int] | None) -> list[Tensor]:
        """Convert the first ``sizes[i]`` (None: all) values of each row of ``y`` [rows, n] float32.

        Raises NonFiniteError on a value that the format cannot hold.
        """
        rows, n = y.shape
        lengths = [n] * rows if sizes is None else sizes
        if self._codec is not None:
            return self.split(self._codec.encode(y, rows, sizes), lengths)
        if self.dtype != torch.float32:
            y = y.to(self.dtype)
            valid = [row[:size] for row, size in zip(y, lengths, strict=True)]
            if not bool(torch.isfinite(torch.cat(valid)).all()):
                raise NonFiniteError(f"a reference would exceed {self.dtype}")
        return [row[:size].clone() for row, size in zip(y, lengths, strict=True)]

    def read_row(self, kept: Tensor, out: Tensor) -> None:
        """Do the same as ``read`` for one reference, into the 1-D ``out``."""
        if self._codec is None:
            out.copy_(kept)
        else:
            self._codec.decode(kept, out.shape, out.dtype, out=out)

    def keep_row(self, y: Tensor) -> Tensor:
        """Do the same as ``keep`` for the 1-D ``y``, without a further copy."""
        return self.keep(y[None], None)[0] if self._codec is None else self._codec.encode(y)

    def matches_codec(self, coder: Codec) -> bool:
        """Return whether a payload of ``coder`` consists of references in this format, end to
        end."""
        return isinstance(coder, Integer) and coder.fixed_size and coder.format == self.storage

    def split(self, payload: Tensor, sizes: Sequence[int]) -> list[Tensor]:
        """Copy the references of ``sizes`` values out of ``payload``, in which they lie end to
        end."""
        return [row.clone() for row in payload.split([self.numel(size) for size in sizes])]


def _integer(bits: int) -> ReferenceFormat:
    coder = Integer(bits=bits)
    return ReferenceFormat(f"int{bits}", coder.format, coder)


_ALL = (
    ReferenceFormat("fp32", torch.float32),
    ReferenceFormat("bf16", torch.bfloat16),
    _integer(8),
    _integer(4),
)
#: By their name in ``delta(…,ref=…)``.
REFERENCE_FORMATS = {ref_format.name: ref_format for ref_format in _ALL}


def get_reference_format(storage: StorageFormat) -> ReferenceFormat:
    """Return the format that the kernels know as ``storage``."""
    return next(ref_format for ref_format in _ALL if ref_format.storage == storage)
