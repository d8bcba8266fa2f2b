"""A quick test for NaN and infinities."""

from __future__ import annotations

import math

from torch import Tensor


def all_finite(x: Tensor) -> bool:
    """Return whether all values are finite.

    A finite sum proves it in one pass, where ``torch.isfinite`` makes four tensors.
    """
    x = x.detach()
    return (x.itemsize > 1 and math.isfinite(x.sum())) or bool(x.isfinite().all())
