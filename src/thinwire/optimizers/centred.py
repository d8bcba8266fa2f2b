"""The bit-centred linear layer: only changes against a pass at the centre are computed.

Their rounding errors are in proportion to the changes, not to the values, so half precision serves
ever better as training settles. The pass at the centre plus this one is the ordinary pass.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor
from torch.nn.functional import linear


class Centred(NamedTuple):
    """A tensor as ``centre + offset``; products are taken in the dtype of the offset."""

    centre: Tensor
    offset: Tensor

    @property
    def low(self) -> Tensor:
        """The centre in the dtype of the offset."""
        return self.centre.to(self.offset.dtype)


def centred_linear(x: Centred, weight: Centred, bias_offset: Tensor | None = None) -> Tensor:
    """Return the offset of the output; ``x`` […, in], ``weight`` [out, in]."""
    return linear(x.offset, weight.low) + linear(x.low + x.offset, weight.offset, bias_offset)


def centred_linear_backward(
    x: Centred, weight: Centred, grad: Centred
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the offsets of the gradients of input, weight and bias; ``grad``: of the output."""
    of_input = centred_linear(grad, _by_feature(weight))
    of_weight = centred_linear(_by_feature(grad), _by_feature(x))
    return of_input, of_weight, _by_feature(grad).offset.sum(1)


def _by_feature(x: Centred) -> Centred:
    """[…, features] as [features, all others]."""
    return Centred(*(part.reshape(-1, part.shape[-1]).T for part in x))
