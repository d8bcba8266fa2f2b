"""HALP for least squares and logistic regression (De Sa et al. 2018, arXiv 1803.03383, section 4).

The features are 8-bit integers, and the offset from the centre is a 16-bit integer on a grid that
shrinks with the gradient. Each period has three parts:

1. The centre's products with the samples grow by those of the last offset.
2. The full gradient grows by the change of the residuals, which is rounded to 16 bits. The rounding
   error stays in the next change, so the gradient becomes exact as the changes vanish.
3. The steps of SVRG move the offset.

If the features had to be rounded, every fourth gradient is corrected with the original ones, so
that the result is the optimum for these.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.native import linear_kernels
from thinwire.native.linear import REACH, REFRESH, Period, chunk_rows

_CORRECT_EVERY = 4  # periods
_LEAST_STEPS = 2048  # of a period, so that the kernel's time outweighs Python's


class Features:
    """The samples ``x`` in 8 bits, such that ``x`` is about ``centre + scale * codes``.

    Args:
        x: The samples, ``[count, width]`` on the CPU. int8 is used as it is, without a copy.
        penalty: The weight of half the squared norm of the coefficients, beside the mean loss.
        intercept: Whether the model has an intercept, which allows centring the features.
    """

    def __init__(self, x: Tensor, penalty: float, intercept: bool) -> None:
        self.x, self.intercept = x, intercept
        self.centre = torch.zeros(x.shape[1], dtype=torch.float64)
        self.scale = torch.ones_like(self.centre)
        self.is_rounded = x.dtype != torch.int8
        self.codes = self._round(penalty) if self.is_rounded else x.contiguous()
        self.penalty = penalty / self.scale.square()
        norms = linear_kernels.products(self.codes, None)
        #: The mean square of a code; the intercept counts as one more feature of that size.
        self.square = max(1.0, float(norms.mean()) / x.shape[1])
        self.largest_norm = float(norms.max()) + self.square

    def _chunks(self, *tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
        rows = max(1, chunk_rows(self.x.shape[1]) // 16)  # these stay in the cache
        return zip(*(x.split(rows) for x in (self.x, *tensors)), strict=True)

    def _round(self, penalty: float) -> Tensor:
        low, high = self.x.amin(0).double(), self.x.amax(0).double()
        if self.intercept:
            self.centre += sum(chunk.double().sum(0) for (chunk,) in self._chunks()) / len(self.x)
            self.centre.clamp_(low, high)  # so that a constant feature becomes exactly zero
        reach = torch.maximum(high - self.centre, self.centre - low)
        # A tiny feature would have a huge penalty in units of its codes, and force a tiny step.
        reach = reach.clamp(min=math.sqrt(REFRESH * penalty))
        self.scale = torch.where(reach > 1e-150, reach / 127, 1.0)
        codes = torch.empty(self.x.shape, dtype=torch.int8)
        for chunk, out in self._chunks(codes):
            out.copy_((chunk - self.centre).div_(self.scale).round_())
        return codes

    def exact_gradient(self, weights: Tensor, y: Tensor, logistic: bool) -> Tensor:
        """Return the gradient of the mean loss on the original features, in units of the codes."""
        total, coefficients = torch.zeros_like(weights), weights[:-1] / self.scale
        for chunk, targets in self._chunks(y):
            centred = chunk - self.centre
            residuals = _residuals(centred @ coefficients + weights[-1], targets, logistic)
            total[:-1] += residuals @ centred
            total[-1] += residuals.sum()
        total[:-1] /= self.scale
        return total / len(y)


class Solution(NamedTuple):
    """The fitted model, the periods that it took, and whether the tolerance was reached."""

    coefficients: Tensor
    intercept: float
    periods: int
    converged: bool


class Solver:
    """Minimizes the mean loss of the targets ``y``, in float64, plus the penalty of ``features``.

    Args:
        features: The samples.
        y: The targets, which are 0 or 1 for the logistic loss.
        logistic: Whether the loss is the logistic one, and not half the squared error.
        step_size: The learning rate, as a share of the inverse of the largest curvature.
        period: The number of steps between two full gradients, in epochs.
        seed: The seed of the order of the samples.
    """

    def __init__(
        self,
        features: Features,
        y: Tensor,
        logistic: bool,
        step_size: float,
        period: float,
        seed: int,
    ) -> None:
        self._features, self._y, self._logistic = features, y, logistic
        self._steps = max(_LEAST_STEPS, round(period * len(y)))
        self._order = torch.Generator().manual_seed(seed)
        curvature = 0.25 if logistic else 1.0
        stiffest = REFRESH * float(features.penalty.max())
        self._rate = step_size / (curvature * features.largest_norm + stiffest)
        self._inverse_mu = 3 / (curvature * features.square)
        #: The centre in units of the codes, with the intercept last.
        self.weights = torch.zeros(features.codes.shape[1] + 1, dtype=torch.float64)
        if features.intercept:
            self.weights[-1] = y.mean().logit(1e-9) if logistic else y.mean()
        self._margins = torch.full_like(y, float(self.weights[-1]))
        self._counted = torch.zeros_like(y)  # the residuals of which the sum consists
        self._sum = torch.zeros_like(self.weights)
        self._correction = torch.zeros_like(self.weights)
        self._moved: tuple[Tensor, float, float] | None = None  # the last offsets, and their grid

    def solve(self, tol: float, max_periods: int) -> Solution:
        """Run until the gradient's norm is ``tol`` times that at the start."""
        done = sum(1 for _ in itertools.islice(self.periods(tol), max_periods))
        coefficients = self.weights[:-1] / self._features.scale
        intercept = float(self.weights[-1] - coefficients @ self._features.centre)
        return Solution(coefficients, intercept, done, done < max_periods)

    def periods(self, tol: float = 0.0) -> Iterator[None]:
        """Update ``weights`` and yield after each period, until the tolerance is reached."""
        features, limit = self._features, 0.0
        for done in itertools.count():
            self._update_sum()
            if features.is_rounded and (done % _CORRECT_EVERY == 0 or self._norm() <= limit):
                exact = features.exact_gradient(self.weights, self._y, self._logistic)
                self._correction = exact - self._sum
            if not math.isfinite(norm := self._norm()):
                raise ValueError("the gradient is not finite; scale the data, or lower step_size")
            if not done:  # float64 cannot resolve less than the second term
                noise = math.sqrt(features.largest_norm) * float(self._y.abs().max())
                limit = max(tol * norm, 1e-15 * noise)
            if norm <= limit:
                return
            self._take_steps()
            yield

    def _update_sum(self) -> None:
        """Bring the margins and the sum up to date, in chunks that are read from memory once."""
        rows = 4 * chunk_rows(len(self.weights))
        whole = self._features.codes, self._margins, self._y, self._counted
        for x, margins, y, counted in zip(*(tensor.split(rows) for tensor in whole), strict=True):
            if self._moved is not None:
                offset, bias, grid = self._moved
                margins.add_(linear_kernels.products(x, offset).add_(bias), alpha=grid)
            change = _residuals(margins, y, self._logistic).sub_(counted)
            if (unit := float(change.abs().max()) / 32767) > 0:
                codes = change.div_(unit).round_()
                counted.add_(codes, alpha=unit)
                total = linear_kernels.weighted_sum(x, codes.short())
                self._sum[:-1].add_(total, alpha=unit / len(self._y))
        self._sum[-1] = self._counted.mean()

    def _gradient(self) -> tuple[Tensor, float]:
        """Return the gradients of the weights and of the intercept."""
        gradient = self._sum + self._correction
        of_weights = gradient[:-1] + self._features.penalty * self.weights[:-1]
        of_intercept = float(gradient[-1]) if self._features.intercept else 0.0
        return of_weights, of_intercept

    def _norm(self) -> float:
        of_weights, of_intercept = self._gradient()
        return math.hypot(of_weights.norm(), of_intercept * math.sqrt(self._features.square))

    def _take_steps(self) -> None:
        features, rate = self._features, self._rate
        of_weights, of_intercept = self._gradient()
        # The grid bounds each weight, so it follows the gradient's largest entry and not its norm.
        largest = max(float(of_weights.abs().max()), abs(of_intercept) * math.sqrt(features.square))
        grid = largest * self._inverse_mu / REACH
        bias_rate = rate * features.square if features.intercept else 0.0
        period = Period(
            torch.randint(len(self._y), (self._steps,), generator=self._order),
            self._margins if self._logistic else None,
            (of_weights * (rate / grid)).float(),
            (features.penalty * rate).float(),
            grid,
            rate,
            bias_rate,
            bias_rate * of_intercept / grid,
        )
        offset, bias = linear_kernels.steps(features.codes, period)
        self.weights[:-1].add_(offset.double(), alpha=grid)
        self.weights[-1] += grid * bias
        self._moved = offset, bias, grid
        # The paper takes mu as given. Here the next offset is to fill a third of the grid.
        self._inverse_mu *= max(1 / 8, 3 * int(offset.abs().max()) / REACH)


def _residuals(margins: Tensor, y: Tensor, logistic: bool) -> Tensor:
    """Return the derivative of each sample's loss by its margin."""
    return (margins.sigmoid() if logistic else margins) - y
