"""The base of sparse codecs for which the number of kept values depends on the data.

A row's bytes are the number of kept values and the number of bytes that follow (both uint32), and
then the kept values as ``topk`` encodes them.
"""

from __future__ import annotations

import dataclasses
from abc import abstractmethod
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from thinwire.codecs.base import Codec, saturated
from thinwire.codecs.topk import carrier, decode_kept, encode_kept
from thinwire.native import topk

_HEAD_BYTES = 8


class Selection(NamedTuple):
    """The number of a row's largest values that are kept. ``above`` is an optional 0-dim float32
    threshold that exactly these values exceed."""

    kept: int
    above: Tensor | None = None


@dataclasses.dataclass(frozen=True)
class Counted(Codec):
    """A subclass says how many values a row keeps, and at most."""

    invalid_reason: ClassVar[str] = "a count, positions or values that do not fit"

    @property
    @abstractmethod
    def values(self) -> Codec:
        """The codec of the kept values."""

    @property
    @abstractmethod
    def modulus(self) -> int:
        """The modulus of the code for the gaps; see ``thinwire.native.topk``."""

    @abstractmethod
    def most(self, n: int) -> int:
        """The most of ``n`` values that are kept."""

    @abstractmethod
    def select_values(self, x: Tensor) -> Selection | None:
        """Select the values to keep of ``x`` [1, n]; None if a value is not finite."""

    @property
    def sparse(self) -> bool:
        return True

    @property
    def stochastic(self) -> bool:
        return self.values.stochastic

    @property
    def fixed_size(self) -> bool:
        return False

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        if not n:
            return 0
        k = self.most(n)  # fewer values never take more bytes for their positions
        positions = topk.positions_max_nbytes(n, k, self.modulus)
        return _HEAD_BYTES + self.values.most_row_nbytes(k, carrier(dtype)) + positions

    def min_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return _HEAD_BYTES if n else 0

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        count, n = x2.shape
        at = 0
        for row, size in enumerate(sizes or [n] * count):
            if not size:
                continue
            x = x2[row : row + 1, :size].to(carrier(x2.dtype)).contiguous()
            selection = self.select_values(x)
            if selection is None:
                return None
            rows = self._row(size, selection.kept, x.dtype, selection.above)
            width = encode_kept(self.values, x, rows, seeds[row : row + 1], out[at + _HEAD_BYTES :])
            if width is None:
                return None
            head = torch.tensor([selection.kept, width], dtype=torch.int32)
            out[at : at + _HEAD_BYTES] = head.view(torch.uint8).to(out.device)
            at += _HEAD_BYTES + width
        return at

    def _row(self, n: int, k: int, dtype: torch.dtype, above: Tensor | None = None) -> topk.Rows:
        numbers = (n, k, self.values.row_nbytes(k, dtype))
        size, kept, width = (torch.tensor([number], dtype=torch.int64) for number in numbers)
        return topk.Rows(size, kept, width, self.modulus, above)

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        payload = payload.contiguous()
        count, n = y2.shape
        at = 0
        for row, size in enumerate(sizes or [n] * count):
            y2[row] = 0
            if not size:
                continue
            head = payload[at : at + _HEAD_BYTES]
            if head.numel() < _HEAD_BYTES:
                return False
            k, width = head.clone().view(torch.int32).tolist()
            at += _HEAD_BYTES
            if not 1 <= k <= self.most(size) or not 0 <= width <= payload.numel() - at:
                return False
            y = y2.new_zeros((1, size), dtype=carrier(y2.dtype))
            if not decode_kept(
                self.values, payload[at : at + width], self._row(size, k, y.dtype), y
            ):
                return False
            at += width
            y2[row, :size] = saturated(y[0], y2.dtype)
        return at == payload.numel()
