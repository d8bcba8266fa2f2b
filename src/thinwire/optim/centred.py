"""The bit-centred linear layer: only changes against a pass at the centre are computed.

Their rounding errors are in proportion to the changes, not to the values, so half precision serves
ever better as training settles. The pass at the centre plus this one is the ordinary pass.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor
from torch.nn.functional import linear


class Centred(NamedTuple):
    """A tensor as a full-precision ``centre`` plus a small low-precision ``offset``."""

    centre: Tensor
    offset: Tensor

    @property
    def low(self) -> Tensor:
        """The centre, converted to the lower precision of the offset."""
        return self.centre.to(self.offset.dtype)


def centred_linear(x: Centred, weight: Centred, bias_offset: Tensor | None = None) -> Tensor:
    """Return how a linear layer's output changes when its input and weight leave their centres.

    That is ``linear(x.centre + x.offset, weight.centre + weight.offset)`` minus ``linear(x.centre,
    weight.centre)``, plus ``bias_offset``. It is computed in the dtype of the offsets, as HALP's
    low-precision pass does.

    Args:
        x: The input, a ``Centred`` of shape [..., inputs].
        weight: The weight, a ``Centred`` of shape [outputs, inputs].
        bias_offset: The change of the bias, if there is one.
    """
    return linear(x.offset, weight.low) + linear(x.low + x.offset, weight.offset, bias_offset)


def centred_linear_backward(
    x: Centred, weight: Centred, grad: Centred
) -> tuple[Tensor, Tensor, Tensor]:
    """Return how the gradients of input, weight and bias change with the offsets.

    This is the backward pass of ``centred_linear``. ``grad`` is the output's gradient, as a
    ``Centred``.
    """
    of_input = centred_linear(grad, _to_feature_rows(weight))
    of_weight = centred_linear(_to_feature_rows(grad), _to_feature_rows(x))
    return of_input, of_weight, _to_feature_rows(grad).offset.sum(1)


def _to_feature_rows(x: Centred) -> Centred:
    """[…, features] as [features, all others]."""
    return Centred(*(part.reshape(-1, part.shape[-1]).T for part in x))
