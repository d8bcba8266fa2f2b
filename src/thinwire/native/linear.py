"""The integer arithmetic of HALP for linear models, in torch; ``linear_kernels`` is its fast twin.

Samples are int8 ``[count, width]``. The offset of the weights from the centre is int16, in units of
a grid. All sums of integers are exact, and are returned in float64.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

#: The largest magnitude of an offset.
REACH = 16383
_STRIDE = 8191  # the same for each of the two terms of a step
#: The number of steps that share one value of the penalty's gradient.
REFRESH = 64
_CHUNK = 1 << 20  # values that are widened at a time


class Period(NamedTuple):
    """The constants of one period of steps.

    Attributes:
        rows: The sample of each step, in int64.
        margins: The centre's product with each sample for the logistic loss, in float64; None for
            least squares, whose steps do not depend on them.
        drift: The learning rate times the full gradient, in units of the grid, in float32.
        decay: The learning rate times the penalty of each feature, in float32.
        grid: The value of one unit of the offset.
        rate: The learning rate.
        bias_rate: The learning rate of the bias; 0 without one.
        bias_drift: As ``drift``, for the bias.
    """

    rows: Tensor
    margins: Tensor | None
    drift: Tensor
    decay: Tensor
    grid: float
    rate: float
    bias_rate: float
    bias_drift: float


def chunk_rows(width: int) -> int:
    """Return how many samples to convert to floats at a time."""
    return max(1, _CHUNK // width)


def products(x: Tensor, offset: Tensor | None) -> Tensor:
    """Return each sample's product with ``offset``, or with itself if that is None."""
    chunks = (chunk.double() for chunk in x.split(chunk_rows(x.shape[1])))
    return torch.cat([c.square().sum(1) if offset is None else c @ offset.double() for c in chunks])


def weighted_sum(x: Tensor, weights: Tensor) -> Tensor:
    """Return the sum of the samples, each times its int16 weight."""
    rows, total = chunk_rows(x.shape[1]), torch.zeros(x.shape[1], dtype=torch.float64)
    for chunk, part in zip(x.split(rows), weights.split(rows), strict=True):
        total += part.double() @ chunk.double()
    return total


def steps(x: Tensor, period: Period) -> tuple[Tensor, float]:
    """Take the steps of a period; returns the offsets of the weights and of the bias.

    The drift is usually less than one unit, so it is rounded up in that share of the steps. The
    sample's own term is many units, and is rounded to the nearest one.
    """
    offset, bias = torch.zeros(x.shape[1], dtype=torch.int64), 0.0
    for step, index in enumerate(period.rows.tolist()):
        if step % REFRESH == 0:
            drift = period.drift + period.decay * offset.float()
            fixed = (drift.clamp(-_STRIDE, _STRIDE) * 32768).long()
            whole, fraction = fixed >> 15, fixed & 32767
        row = x[index].long()
        change = float(row @ offset) + bias
        if period.margins is not None:
            margin = float(period.margins[index])
            change = (_sigmoid(margin + period.grid * change) - _sigmoid(margin)) / period.grid
        factor = min(max(math.floor(128 * period.rate * change + 0.5), -_STRIDE), _STRIDE)
        offset -= ((row * factor + 64) >> 7) + whole + (fraction > step * 20251 % 32768)
        offset.clamp_(-REACH, REACH)
        bias -= period.bias_rate * change + period.bias_drift
    return offset.short(), bias


def _sigmoid(margin: float) -> float:
    return 1 / (1 + math.exp(min(-margin, 700)))
