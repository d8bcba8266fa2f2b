"""Power iteration for the dominant singular vectors of a matrix M, where ranks sum its products.

One iteration forms P = M Q, makes its columns orthonormal, and forms Q = M' P. With momentum beta
the next start is M' M Q less beta times the start before, both in the same scale (Xu et al. 2018,
"Accelerated Stochastic Power Iteration"). The best beta is a quarter of the fourth power of the
first singular value that is not wanted; it takes the root of as many iterations.

Momentum needs several iterations on one matrix. Across matrices that differ, as the gradients of
successive steps do, it makes the subspace worse.

What all ranks need alike is summed in a fixed order, so that it has the same bits on any hardware.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from thinwire.native import noise

#: Beyond this condition number, the start before cannot be brought to the scale of the next one.
_ILL = 1e6
#: Without a spare column, how much of the smallest squared singular value momentum may count on.
_SURE = 0.9


class PowerIteration:
    """Iterations on one matrix, of which the caller forms the products.

    ``q`` [m, r]: what to multiply by M next. ``momentum``: beta; 0 for none, None to estimate it
    from the products. ``spare``: whether the last column is only there for that estimate, which is
    then much better. ``number``: of the matrix, by which a vanished column is replaced.
    """

    def __init__(
        self, q: Tensor, momentum: float | None = 0.0, spare: bool = False, number: int = 0
    ) -> None:
        self.q, self._momentum, self._spare, self._number = q, momentum, spare, number
        self._before: Tensor | None = None
        self._scale = q.new_empty(0)

    def basis(self, image: Tensor) -> Tensor:
        """Take M q [n, r], and return orthonormal columns that span it."""
        basis, self._scale = factorize(image)
        return basis

    def advance(self, back: Tensor) -> None:
        """Take M' p [m, r] of the last ``basis`` p, and set the next ``q``."""
        if self._momentum == 0.0:
            self.q = revive(back, self._number)
            return
        following = product(back, self._scale.t().to(back))
        if self._before is not None:
            following -= self._beta(back) * self._before
        q, scale = factorize(following)
        if bool(torch.linalg.cond(scale) < _ILL):
            self._before, self.q = divide(self.q, scale.to(q)), q
        else:
            self._before, self.q = None, revive(q, self._number)

    def _beta(self, back: Tensor) -> float:
        """Return the momentum: an estimate below the best one is safe, one above it is not."""
        if self._momentum is not None:
            return self._momentum
        wide = back.double()
        square = max(0.0, float(torch.linalg.eigvalsh((wide.t() @ wide).cpu())[0]))
        beta = (square if self._spare else _SURE * square) ** 2 / 4
        mantissa, exponent = math.frexp(beta)  # a library's last bits may differ between ranks
        return math.ldexp(math.floor(mantissa * 4096) / 4096, exponent)


def random_factor(shape: tuple[int, ...], number: int, draw: int) -> Tensor:
    """Return values within -1 … 1, equal on all ranks and different for each tensor and draw."""
    seeds = torch.tensor([(number << 32) + draw], dtype=torch.int64)
    return noise.uniform(seeds, math.prod(shape))[0].view(shape) * 2 - 1


def revive(q: Tensor, number: int) -> Tensor:
    """Scale the columns of ``q`` by powers of two to values near 1, and replace vanished ones by
    noise."""
    largest = q.abs().amax(0)
    vanished = largest < torch.finfo(q.dtype).tiny ** 0.5
    q = torch.ldexp(q, -torch.frexp(largest)[1])
    if not bool(vanished.any()):
        return q
    return torch.where(vanished, random_factor(tuple(q.shape), number, 0).to(q), q)


def orthonormal(p: Tensor) -> Tensor:
    """Return orthonormal columns that span those of ``p`` [n, r]; zero for a linearly dependent
    one."""
    return factorize(p)[0]


def factorize(p: Tensor) -> tuple[Tensor, Tensor]:
    """Return the ``orthonormal`` columns of ``p`` [n, r], and the upper triangle [r, r], in float64
    on the CPU, by which to multiply them for ``p``.

    Gram-Schmidt in float64, applied twice, with sums in a fixed order.
    """
    columns: list[Tensor] = []
    scale = torch.zeros(p.shape[1], p.shape[1], dtype=torch.float64, device=p.device)
    for number, column in enumerate(p.to(torch.float64).unbind(1)):
        size = float(total(column * column)) ** 0.5
        for _ in range(2):
            for row, other in enumerate(columns):
                share = total(column * other)
                scale[row, number] += share
                column = column - other * share
        norm = float(total(column * column)) ** 0.5
        if norm <= 1e-7 * size or norm == 0.0:
            columns.append(torch.zeros_like(column))
        else:
            scale[number, number] = norm
            columns.append(column / norm)
    return torch.stack(columns, 1).to(p.dtype), scale.cpu()


def divide(q: Tensor, scale: Tensor) -> Tensor:
    """Return q R^-1 for q [m, r] and an upper triangle R [r, r], column by column."""
    columns: list[Tensor] = []
    for number, column in enumerate(q.unbind(1)):
        for row, other in enumerate(columns):
            column = column - other * scale[row, number]
        columns.append(column / scale[number, number])
    return torch.stack(columns, 1)


def total(x: Tensor) -> Tensor:
    """Sum a 1-D tensor pairwise, which gives the same bits on any hardware."""
    while x.numel() > 1:
        half = (x.numel() + 1) // 2
        folded = x[:half].clone()
        folded[: x.numel() - half] += x[half:]
        x = folded
    return x.sum()


def product(p: Tensor, q: Tensor) -> Tensor:
    """Return p q' for p [n, r] and q [m, r], summed column by column: the same bits on any
    hardware."""
    result = torch.zeros((p.shape[0], q.shape[0]), dtype=p.dtype, device=p.device)
    for p_column, q_column in zip(p.unbind(1), q.unbind(1), strict=True):
        result.add_(p_column[:, None] * q_column[None, :])
    return result
