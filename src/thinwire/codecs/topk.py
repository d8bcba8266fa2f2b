"""``topk:0.1``: the tenth of each row's values with the largest magnitudes; the rest become zero.

Exactly ceil(share * n) of n values are kept, at least one; the first among equal magnitudes. They
are sent uncompressed (float64 as float32), or through another codec: ``topk:0.1/int8``. Below a
share of a quarter, positions take at most 1.9 % more than their entropy (a Golomb code of the gaps,
whose size depends on the data); from there on one bit for each value (a bitmask). See
``thinwire.native.topk`` for the layout.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import ClassVar, Literal

import torch
from torch import Tensor

from thinwire.codecs import sparsity
from thinwire.codecs.base import Codec, Lengths, row_sizes, saturated
from thinwire.native import topk, topk_kernels
from thinwire.utils.spec import register

_MOST_VALUES = 1 << 31


@register("codec", "topk")
@dataclasses.dataclass(frozen=True)
class TopK(sparsity.ShareCodec):
    """``share`` is a decimal above 0 and up to 1, with an optional codec for the values:
    ``0.1/int8``.

    ``mask=shared``, for a pipeline's backward link, sends the values at those positions that the
    forward link has transmitted in the same micro-batch, without the positions; see
    ``thinwire.schemes.mask``.
    """

    share: str = dataclasses.field(metadata={"positional": "0.1"})
    mask: Literal["own", "shared"] = "own"

    family = "topk"
    invalid_reason: ClassVar[str] = "positions or values that do not fit"

    @property
    def alone(self) -> bool:
        return self.mask == "own"

    def halved(self) -> TopK:
        """Return the same codec with half the share."""
        number, slash, coder = self.share.partition("/")
        half = f"{Decimal(number) / 2:f}"
        return TopK(f"{half}{slash}{coder}", self.mask)

    def variants(self) -> Sequence[Codec]:
        return [
            dataclasses.replace(self, share=share) for share in sparsity.shares_around(self.share)
        ]

    @property
    def stochastic(self) -> bool:
        return self.values.stochastic

    @property
    def fixed_size(self) -> bool:
        return topk.modulus(self.fraction) == 0

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        k = self.kept(n)
        return self.values.row_nbytes(k, carrier(dtype)) + self._most_positions(n, k)

    def most_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        k = self.kept(n)
        return self.values.most_row_nbytes(k, carrier(dtype)) + self._most_positions(n, k)

    def _most_positions(self, n: int, k: int) -> int:
        return topk.positions_max_nbytes(n, k, topk.modulus(self.fraction))

    def min_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        k = self.kept(n)
        positions = topk.positions_min_nbytes(n, k, topk.modulus(self.fraction))
        return self.values.row_nbytes(k, carrier(dtype)) + positions

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        x = x2.to(carrier(x2.dtype))
        # row-major even where a dimension of size 1 hides a stride from contiguous()
        x = x if x.stride(1) == 1 else x.reshape(-1).contiguous().view(x.shape)
        return encode_kept(self.values, x, self._rows(x, sizes), seeds, out)

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        payload = payload.contiguous()
        y = y2 if y2.dtype in topk.DTYPES else y2.new_empty(y2.shape, dtype=torch.float32)
        if not decode_kept(self.values, payload, self._rows(y, sizes), y):
            return False
        if y is not y2:
            y2.copy_(saturated(y, y2.dtype))
        return True

    def check_dtype(self, dtype: torch.dtype) -> None:
        super().check_dtype(dtype)
        if self.mask == "shared":
            raise ValueError(
                f"codec {self}: its mask comes from a pipeline's forward link, so it cannot code a "
                "tensor by itself"
            )

    def transmitted(
        self,
        payload: Tensor,
        shape: Sequence[int],
        dtype: torch.dtype,
        rows: int,
        lengths: Lengths | None,
    ) -> Tensor:
        n = math.prod(shape) // max(rows, 1)
        mask = payload.new_zeros((rows, n), dtype=torch.float32)
        if n:
            sizes = row_sizes(lengths, rows, n)
            layout = self._rows(mask.to(carrier(dtype)), sizes)
            ones = mask.new_ones((rows, int(layout.kept.max()) if rows else 0))
            if not topk_kernels.decode(layout, payload.contiguous(), ones, mask):
                raise ValueError(f"codec {self}: the payload holds {self.invalid_reason}")
        return mask > 0

    def _rows(self, x: Tensor, sizes: list[int] | None) -> topk.Rows:
        count, n = x.shape
        if n >= _MOST_VALUES:
            raise ValueError(
                f"codec {self}: a row of {n} values; the maximum is {_MOST_VALUES - 1}"
            )
        kept = {size: self.kept(size) for size in ({n} if sizes is None else set(sizes))}
        width = {size: self.values.row_nbytes(k, x.dtype) for size, k in kept.items()}

        def per_row(of: Mapping[int, int]) -> Tensor:
            if sizes is None:
                return torch.full((count,), of[n], dtype=torch.int64)
            return torch.tensor([of[size] for size in sizes], dtype=torch.int64)

        lengths = per_row({size: size for size in kept})
        return topk.Rows(lengths, per_row(kept), per_row(width), topk.modulus(self.fraction))


def encode_kept(coder: Codec, x: Tensor, rows: topk.Rows, seeds: Tensor, out: Tensor) -> int | None:
    """Encode the kept values of ``x`` [rows, n] by ``coder`` into ``out``, and return the number of
    bytes, or None if a value cannot be encoded."""
    if coder == sparsity.RAW:
        starts = topk_kernels.encode(x, rows, out, None)
        return None if starts is None else int(starts[-1])
    values, kept = _allocate(rows, x)
    starts = topk_kernels.encode(x, rows, out, values)
    if starts is None:
        return None
    coded = out.new_empty(int(rows.widths.sum()))
    written = coder._encode_all(values, kept, seeds, coded)
    if written is None or written < 0:
        return None
    topk_kernels.put_values(rows, coded, starts, out)
    return int(starts[-1])


def decode_kept(coder: Codec, payload: Tensor, rows: topk.Rows, y: Tensor) -> bool:
    """Decode the kept values into ``y`` [rows, n]; False where their bytes are invalid."""
    values = None
    if coder != sparsity.RAW:
        coded = topk_kernels.take_values(rows, payload)
        if coded is None:
            return False
        values, kept = _allocate(rows, y)
        if not coder._decode_all(coded, values, kept):
            return False
    return topk_kernels.decode(rows, payload, values, y)


def _allocate(rows: topk.Rows, x: Tensor) -> tuple[Tensor, list[int] | None]:
    """Allocate the kept values, [rows, most kept], and return how many each row has."""
    count = len(rows.kept)
    most = int(rows.kept.max()) if count else 0
    values = x.new_zeros((count, most))
    return values, None if bool((rows.kept == most).all()) else rows.kept.tolist()


def carrier(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which values of ``dtype`` are selected and sent."""
    return dtype if dtype in topk.DTYPES else torch.float32
