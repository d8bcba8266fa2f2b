"""Estimate the magnitude that a given fraction of a tensor's values exceeds, without sorting.

A distribution is fitted to the magnitudes and its quantile is taken. This is repeated on the values
beyond the quantile, in several stages (SIDCo, Abdelmoniem et al. 2021, arXiv 2101.10761). Zeros are
left out of all fits. Two things differ from the paper. Each stage counts the remaining values, so
that it corrects a bad fit of the stage before. In large tensors, all stages but the last, which has
to be exact, use a sample.

Nothing here synchronizes with the device: a stage is one pass over the values, and transfers none.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

import torch
from torch import Tensor

#: The exponential distribution, the generalized Pareto, or gamma first and then Pareto.
Fit = Literal["e", "p", "gp"]

#: The share that the first of several stages leaves.
_FIRST = 0.25
#: From this size on, one value in _STRIDE is sampled. The stride is prime, to meet all columns.
_MANY = 1 << 18
_STRIDE = 13
#: Values that are worked on at a time on the CPU, in its second-level cache.
_AT_ONCE = 1 << 17
#: The variance / mean² of nearly constant values.
_LEAST_SPREAD = 1e-6
_NEWTON_STEPS = 6
#: The relative tolerance of a count, and the maximum number of corrections.
_CLOSE = 0.1
_CORRECTIONS = 4
#: The logarithm of the largest factor by which a correction raises a threshold.
_MOST_LOG_FACTOR = 20


class Fitted(NamedTuple):
    """A threshold ``above``, and that of the stage before, which ``beyond`` exceed; 0-dim."""

    above: Tensor
    before: Tensor
    beyond: Tensor


def threshold(x: Tensor, share: float, fit: Fit, stages: int) -> Fitted:
    """Return the threshold of 1-D floats ``x``, in float32 on its device.

    It is NaN or too large if no distribution fits, as for constant magnitudes.
    """
    sample = x[::_STRIDE].contiguous() if x.numel() >= _MANY else x
    low, high = sample.aminmax()
    scale = torch.maximum(-low, high).to(torch.float32).reciprocal()  # squares stay in range
    above = before = torch.zeros_like(scale)
    for left in range(stages, 0, -1):
        values = x if left == 1 else sample
        count, total, squares = _excesses(values, scale, above).unbind()
        to_go = (share * values.numel() / count).clamp(max=1).log() / left
        if left == stages and left > 1:
            to_go = to_go.clamp(min=math.log(_FIRST))
        if left == stages and fit == "gp":
            step = _gamma(total / count, _mean_log(values, scale, count), to_go)
        elif fit == "e":
            step = total / count * -to_go
        else:
            step = _pareto(total / count, squares * count / total.square() - 1, to_go)
        before, above = above, above + step.to(torch.float32)
    return Fitted(above / scale, before / scale, count)


def correct(x: Tensor, fitted: Fitted, passed: int, wanted: int) -> tuple[Tensor, int]:
    """Return a threshold that about ``wanted`` values of ``x`` exceed, and their exact number.

    ``passed`` values exceed the fitted threshold. The tail is taken to follow a power law between
    two thresholds.
    """
    at, earlier = torch.stack((fitted.above, fitted.before)).tolist()
    count, best = int(fitted.beyond), (fitted.above, passed)
    for _ in range(_CORRECTIONS):
        if not 0 < at < math.inf or abs(best[1] - wanted) <= 1 + _CLOSE * wanted:
            break
        here, there = math.log(max(passed, 0.5)), math.log(max(count, 0.5))
        exponent = -0.5  # of the threshold as a power of its count, if only one is known
        if earlier > 0 and here != there:
            exponent = math.log(at / earlier) / (here - there)
        earlier, count = at, passed
        # In a gap between the scales of two layers, the count hardly depends on the threshold.
        log_factor = min(exponent * (math.log(wanted) - here), _MOST_LOG_FACTOR)
        at = min(at * math.exp(log_factor), torch.finfo(torch.float32).max)
        above = torch.full_like(fitted.above, at)
        passed = int(count_above(x, above))
        best = min(best, (above, passed), key=lambda found: abs(found[1] - wanted))
    return best


def count_above(x: Tensor, above: Tensor) -> Tensor:
    """How many magnitudes of 1-D ``x`` are greater than ``above``, float32; int64."""
    counts = [(part.to(torch.float32).abs() > above).count_nonzero() for part in _parts(x)]
    return torch.stack(counts).sum()


def _excesses(x: Tensor, scale: Tensor, above: Tensor) -> Tensor:
    """Return the count, sum and sum of squares of the excesses of scaled magnitudes over ``above``,
    as float64 [3]."""
    sums: list[Tensor] = []
    for part in _parts(x):
        excess = part.abs().to(torch.float32).mul_(scale).sub_(above).relu_()
        total, squares = excess.sum(), torch.dot(excess, excess)
        sums += (excess.gt_(0).sum(), total, squares)
    return torch.stack(sums).view(-1, 3).sum(0, dtype=torch.float64)


def _parts(x: Tensor) -> tuple[Tensor, ...]:
    return x.split(_AT_ONCE) if x.is_cpu else (x,)


def _mean_log(x: Tensor, scale: Tensor, count: Tensor) -> Tensor:
    """The mean logarithm of scaled magnitudes other than zero, of which there are ``count``."""
    total = torch.zeros_like(count)
    for part in _parts(x):
        magnitudes = part.abs().to(torch.float32).mul_(scale)
        total += magnitudes.masked_fill_(magnitudes == 0, 1).log_().sum()
    return total / count


def _pareto(mean: Tensor, spread: Tensor, log_share: Tensor) -> Tensor:
    """The quantile of a generalized Pareto distribution; ``spread``: variance / mean²."""
    evenness = spread.clamp(min=_LEAST_SPREAD).reciprocal()
    less = evenness - 1
    less = torch.where(less == 0, 1e-12, less)  # of the exponential distribution, a limit
    return torch.expm1(less * log_share / 2) / less * mean * (-1 - evenness)


def _gamma(mean: Tensor, mean_log: Tensor, log_share: Tensor) -> Tensor:
    """The quantile of a gamma distribution of this mean and mean logarithm."""
    z = (mean.log() - mean_log).clamp(min=1e-9)
    shape = (3 - z + ((z - 3).square() + 24 * z).sqrt()) / (12 * z)
    log_gamma = torch.lgamma(shape)
    x = torch.maximum(-log_share - log_gamma, shape / 2)
    for _ in range(_NEWTON_STEPS):  # on the logarithm of the share beyond x, which is nearly linear
        beyond = torch.special.gammaincc(shape, x).clamp(min=1e-300).log()
        density = (shape - 1) * x.log() - x - log_gamma
        x = (x + (beyond - log_share) * (beyond - density).exp()).clamp(min=1e-9)
    return x * mean / shape
