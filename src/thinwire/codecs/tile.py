"""``tile``: stateless coding for activations and gradients of uneven scale, 4.0 bits a value in
total.

Similar to TAH-Quant (He et al. 2025, arXiv 2506.01352): tiles of 32 values with a scale each, more
bits for tiles with a wider range, and a Hadamard rotation if an outlier dominates. Unlike there, a
scale is one byte that includes the rotation flag, the bit widths (2 to 8) follow from the scales,
so that no map is sent, and there is no pivot. ``thinwire.native.tile`` defines the arithmetic.

Error: let P be a tile's peak, the largest magnitude in it or, if smaller, in its rotation; s <=
1.0625 * 2**(1-w) * P the step of a tile of w bits, and up to twice that if P is below 1/64 of the
largest P in the row. No (rotated) value is off by more than s + P / 16 (P / 64 from 5 bits on),
which also bounds the tile's root mean square error. Tiles with P below 2**-21 of the largest, or
below 2**-130, decode to zeros. One-sided values, as after a ReLU, waste half of the levels: an
affine ``int4`` suits them better.
"""

from __future__ import annotations

import dataclasses

import torch
from torch import Tensor

from thinwire.codecs.base import Codec, saturated
from thinwire.native import tile, tile_kernels
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register


@register("codec", "tile")
@dataclasses.dataclass(frozen=True)
class Tile(Codec):
    """``bits`` for each value, scales included; a row's size depends only on its length."""

    bits: int = 4

    def __post_init__(self) -> None:
        if not 3 <= self.bits <= 8:
            raise SpecError(f"tile: bits={self.bits} is not within 3 … 8")

    @property
    def format(self) -> tile.TileFormat:
        """The format's parameters for the kernels."""
        return tile.TileFormat(self.bits)

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return tile.row_nbytes(n, self.format)

    def most_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        # a last, shorter tile does not pay for its scale with fewer bits
        short = max(0, n // tile.TILE * tile.TILE - 1)
        return max(self.row_nbytes(n, dtype), self.row_nbytes(short, dtype))

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        x = x2 if x2.dtype in tile_kernels.DTYPES else x2.to(torch.float32)
        if not tile_kernels.usable(x):
            return super()._encode_all(x2, sizes, seeds, out)
        bad_index = tile_kernels.encode(x, sizes, self.format, out)
        return out.numel() if bad_index < 0 else -1 - bad_index

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        supported = y2.dtype in tile_kernels.DTYPES
        y = y2 if supported else y2.new_empty(y2.shape, dtype=torch.float32)
        if not tile_kernels.usable(y):
            return super()._decode_all(payload, y2, sizes)
        if not tile_kernels.decode(payload.contiguous(), sizes, self.format, y):
            return False
        if not supported:
            y2.copy_(saturated(y, y2.dtype))
        return True

    def _encode_rows(self, x: Tensor, seeds: Tensor, out: Tensor) -> bool:
        return tile.encode_rows(x.to(torch.float32), self.format, seeds, out)

    def _decode_rows(self, payload: Tensor, n: int, dtype: torch.dtype) -> Tensor | None:
        return tile.decode_rows(payload, n, self.format)
