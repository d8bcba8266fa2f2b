"""``randk:0.1``: a random tenth of each row's values, as a baseline for ``topk``.

Exactly ceil(share * n) distinct values are kept, at least one; the rest become zero. With
``unbiased``, kept values are scaled by n / k. The row's seed determines the positions and is sent
in their place: 8 bytes. Kept values are sent uncompressed or through another codec, as in ``topk``.
"""

from __future__ import annotations

import dataclasses

import torch
from torch import Tensor

from thinwire.codecs import sparsity
from thinwire.codecs.base import saturated
from thinwire.native import noise
from thinwire.utils.spec import register

_SEED_BYTES = 8


@register("codec", "randk")
@dataclasses.dataclass(frozen=True)
class RandK(sparsity.ShareCodec):
    """``share`` is a decimal above 0 and up to 1, with an optional codec for the values:
    ``0.1/int8``."""

    share: str = dataclasses.field(metadata={"positional": "0.1"})
    unbiased: bool = False

    family = "randk"

    @property
    def stochastic(self) -> bool:
        return True

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return _SEED_BYTES + self.values.row_nbytes(self.kept(n), dtype) if n else 0

    def most_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return _SEED_BYTES + self.values.most_row_nbytes(self.kept(n), dtype) if n else 0

    def _encode_rows(self, x: Tensor, seeds: Tensor, out: Tensor) -> bool:
        if x.numel() == 0:
            return True
        if not bool(torch.isfinite(x.to(torch.float64)).all()):
            return False
        rows, n = x.shape
        kept = x.gather(1, self._chosen(seeds, n))
        coded = out.new_empty(rows * self.values.row_nbytes(kept.shape[1], x.dtype))
        written = self.values._encode_all(kept, None, seeds, coded)
        if written is None or written < 0:
            return False
        out[:, :_SEED_BYTES] = seeds[:, None].contiguous().view(torch.uint8)
        out[:, _SEED_BYTES:] = coded.view(rows, -1)
        return True

    def _decode_rows(self, payload: Tensor, n: int, dtype: torch.dtype) -> Tensor | None:
        rows = payload.shape[0]
        y = torch.zeros((rows, n), dtype=dtype, device=payload.device)
        if y.numel() == 0:
            return y
        seeds = payload[:, :_SEED_BYTES].reshape(-1).clone().view(torch.int64)
        work_dtype = (
            dtype if self.values == sparsity.RAW else torch.promote_types(dtype, torch.float32)
        )
        kept = y.new_empty((rows, self.kept(n)), dtype=work_dtype)
        if not self.values._decode_all(payload[:, _SEED_BYTES:].reshape(-1), kept, None):
            return None
        if self.unbiased:
            kept = kept.to(torch.float64) * (n / kept.shape[1])
        return y.scatter_(1, self._chosen(seeds, n), saturated(kept, dtype).to(dtype))

    def _chosen(self, seeds: Tensor, n: int) -> Tensor:
        """Return the kept positions [rows, k], in ascending order."""
        order = noise.uniform(seeds, n).argsort(dim=1, stable=True)
        return order[:, : self.kept(n)].sort(dim=1).values
