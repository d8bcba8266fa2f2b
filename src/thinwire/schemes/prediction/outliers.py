"""Detect outlier positions, such as attention sinks, which would distort every mean."""

from __future__ import annotations

import math

from torch import Tensor

from thinwire.schemes.prediction.ops import ops

_ORDINARY = 0.95  # share of positions that are never outliers


def count_ordinary(count: int) -> int:
    """Return k such that the k-th smallest of ``count`` magnitudes belongs to an ordinary
    position."""
    return max(1, math.ceil(_ORDINARY * count))


def is_far(largest: Tensor) -> Tensor | None:
    """Return which positions are outliers, bool [n], from their largest magnitudes [n]; None:
    none."""
    count = largest.shape[0]
    return ops(largest).find_outliers(largest, count_ordinary(count)) if count else None
