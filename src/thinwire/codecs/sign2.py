"""``sign2``: the sign of each value, and which of two magnitudes it is nearer to: 2 bits a value.

For values without small ones among them, as ``topk`` keeps: ``topk:0.0625/sign2``. Groups of 256
values share the two magnitudes, which are the means of what is below and above the mean.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import torch
from torch import Tensor

from thinwire.codecs.tensors import Bits, TensorCodec
from thinwire.utils.spec import register

_GROUP = 256


@register("codec", "sign2")
@dataclasses.dataclass(frozen=True)
class Sign2(TensorCodec):
    """A sign and one of two magnitudes."""

    def encode(self, x: Tensor) -> dict[str, Tensor | Bits]:
        groups = _group(x.abs())
        valid = _group(torch.ones_like(x))
        mean = groups.sum(2) / valid.sum(2).clamp(min=1)
        large = (groups > mean[..., None]) & (valid > 0)
        small = ~large & (valid > 0)
        low, high = (
            ((groups * part).sum(2) / part.sum(2).clamp(min=1)).to(torch.bfloat16)
            for part in (small, large)
        )
        marked = large.flatten(1)[:, : x.shape[1]]
        return {"negative": Bits(x < 0, 1), "large": Bits(marked, 1), "low": low, "high": high}

    def decode(self, parts: Mapping[str, Tensor], n: int) -> Tensor:
        low, high = (
            parts[name].to(torch.float32).repeat_interleave(_GROUP, 1)[:, :n]
            for name in ("low", "high")
        )
        magnitudes = torch.where(parts["large"], high, low)
        return torch.where(parts["negative"], -magnitudes, magnitudes)


def _group(x: Tensor) -> Tensor:
    """[rows, groups, values], zeros at the end."""
    rest = -x.shape[1] % _GROUP
    return torch.nn.functional.pad(x, (0, rest)).view(len(x), -1, _GROUP)
