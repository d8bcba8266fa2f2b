"""``powersgd:4``: average matrices at rank 4, by power iteration (Vogels et al. 2019, "PowerSGD",
algorithm 1).

1. M <- gradient + residual, as [first dimension, the rest]
2. P <- mean of M Q over the ranks; its columns are made orthonormal
3. Q <- mean of M' P; the mean of M is approximated by P Q'; residual <- M - P Q'

Steps 2 and 3 are repeated ``iters`` times, from the second time on with momentum. Q is kept as the
start of the next step's iteration. Both means are exact and equal on all ranks, and so is what
``power_iteration`` makes of them. Vectors, and matrices that would not become at least twice as
small, are averaged exactly in the first round.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Outcome, Steps
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.power_iteration import PowerIteration, product, random_factor
from thinwire.data_parallel.exchanges.requantized import EXACT, RequantizedAveraging
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

#: A matrix is compressed if what is sent of P and Q has at most this share of its values.
_WORTH = 0.5
_MOST_RANK = 1024
_MOST_ITERATIONS = 100
#: The power iterations that estimate what a rank loses; torch.svd_lowrank takes as many.
_ERROR_ITERATIONS = 3


def _default_momentum(exchange: PowerSGD) -> str:
    """On gradients that differ from step to step, momentum makes a single iteration worse."""
    return "auto" if exchange.iters > 1 else "off"


@register("exchange", "powersgd")
@dataclasses.dataclass(frozen=True)
class PowerSGD(Exchange):
    """PowerSGD, which averages each gradient matrix as the product of two thin factors.

    Attributes:
        rank: The number of columns of the factors.
        warm: Whether to start from the last step's factor.
        ef: Whether to use error feedback.
        iters: The number of power iterations in each step.
        momentum: The momentum of the second and later iterations.
    """

    rank: int = dataclasses.field(metadata={"positional": "4"})
    warm: bool = True
    ef: bool = True
    iters: int = 1
    momentum: Literal["auto", "off", ""] = dataclasses.field(
        default="", metadata={"derive": _default_momentum}
    )

    def __post_init__(self) -> None:
        if not 1 <= self.rank <= _MOST_RANK:
            raise SpecError(f"powersgd: rank {self.rank} is not within 1 … {_MOST_RANK}")
        if not 1 <= self.iters <= _MOST_ITERATIONS:
            raise SpecError(f"powersgd: iters={self.iters} is not within 1 … {_MOST_ITERATIONS}")
        if self.momentum == "":
            object.__setattr__(self, "momentum", _default_momentum(self))
        if self.momentum == "auto" and self.iters == 1:
            raise SpecError(
                "powersgd: momentum needs a second iteration on the same matrix; add iters=2"
            )

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> LowRankAveraging:
        return LowRankAveraging(self, members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        matrix = _matrix(tuple(shape))
        columns = self.iters * self.rank
        return 4 * (columns * sum(matrix) if _is_worth(matrix, columns) else math.prod(shape))

    def variants(self) -> Sequence[Exchange]:
        ranks = {*range(-(-self.rank // 2), 2 * self.rank + 1, max(1, self.rank // 4)), self.rank}
        fitting = sorted((rank for rank in ranks if rank <= _MOST_RANK), reverse=True)
        return [dataclasses.replace(self, rank=rank) for rank in fitting]

    def error(self, x: Tensor) -> float:
        shape = _matrix(tuple(x.shape))
        if not _is_worth(shape, self.iters * self.rank):
            return 0.0
        matrix = x.reshape(shape)
        # torch.svd_lowrank would do the same, but draw from the user's random number generator.
        q = random_factor((shape[1], self.rank), 0, 0).to(matrix)
        for _ in range(_ERROR_ITERATIONS):
            p = torch.linalg.qr(matrix @ torch.linalg.qr(q).Q).Q
            q = matrix.t() @ p
        return float((matrix.square().sum() - q.square().sum()).clamp(min=0).sqrt())


class LowRankAveraging(Averaging):
    """One rank's residuals for a bucket's matrices, and their Q, which is the same on all ranks."""

    def __init__(
        self,
        exchange: PowerSGD,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self._exchange = exchange
        self._shapes = [_matrix(m.shape) for m in members]
        self._low = [_is_worth(s, exchange.iters * exchange.rank) for s in self._shapes]
        ranks = [min(exchange.rank, *shape) for shape in self._shapes]
        self._q: list[Tensor] = []
        self._residual: list[Tensor] = []
        for member, (n, m), low, r in zip(members, self._shapes, self._low, ranks, strict=True):
            shape = (m, r) if low else (0, 0)
            self._q.append(random_factor(shape, member.number, 0).to(dtype).to(device))
            residual_shape = (n, m) if low and exchange.ef else (0, 0)
            self._residual.append(torch.zeros(residual_shape, dtype=dtype, device=device))
        self._means = [self._exact_means(ranks, iteration) for iteration in range(exchange.iters)]
        self._next: tuple[list[Tensor], list[Tensor]] | None = None
        saved = [  # values of the matrices less those that are sent of P and Q
            n * m - exchange.iters * r * (n + m)
            for (n, m), low, r in zip(self._shapes, self._low, ranks, strict=True)
            if low
        ]
        self._saved = 2 * (peers.size - 1) * sum(saved) // peers.size

    def _exact_means(self, ranks: Sequence[int], iteration: int) -> tuple[Averaging, Averaging]:
        """Return what averages P, with all other tensors in the first iteration, and what averages
        Q."""
        p_members, q_members = [], []
        for member, (n, m), low, r in zip(
            self.members, self._shapes, self._low, ranks, strict=True
        ):
            whole = (0,) if iteration else member.shape
            p_members.append(Member(member.name, member.number, (n, r) if low else whole))
            q_members.append(Member(member.name, member.number, (m, r) if low else (0,)))
        first_round = 4 * iteration + 1
        shared = self.dtype, self.device, self.peers
        return (
            RequantizedAveraging(EXACT, p_members, *shared, first_round=first_round),
            RequantizedAveraging(EXACT, q_members, *shared, first_round=first_round + 2),
        )

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        self.peers.counters.stand_for(self._saved)
        matrices = [self._matrix(index, tensor) for index, tensor in enumerate(tensors)]
        solvers = self._solvers(call.step)
        uncompressed = [None if low else x for x, low in zip(tensors, self._low, strict=True)]
        first: Outcome | None = None
        for of_p, of_q in self._means:
            images = [_times(m, s.q) for m, s in zip(matrices, solvers, strict=True)]
            sent = [x if m is None else m for x, m in zip(uncompressed, images, strict=True)]
            outcome = yield from of_p.average(sent, call)
            if first is None:
                first, uncompressed = outcome, [None] * len(tensors)
            bases = self._bases(solvers, outcome, first.present)
            # a rank without this gradient contributes zeros
            backs = [
                None if m is None or p is None else _times(m.t(), p)
                for m, p in zip(matrices, bases, strict=True)
            ]
            second = yield from of_q.average(backs, call)
            if first.means is None or outcome.means is None or second.means is None:
                return Outcome(None, first.present)
            for solver, p, back in zip(solvers, bases, second.means, strict=True):
                if p is not None:
                    solver.advance(back.view(-1, p.shape[1]))
        assert first is not None
        assert first.means is not None
        assert second.means is not None
        means = self._conclude(first.means, matrices, solvers, bases, second.means)
        return Outcome(means, first.present)

    def _matrix(self, index: int, tensor: Tensor | None) -> Tensor | None:
        """Return the gradient with its residual; None if it is absent or not compressed."""
        if tensor is None or not self._low[index]:
            return None
        matrix = tensor.to(self.dtype).view(self._shapes[index])
        return matrix + self._residual[index] if self._exchange.ef else matrix

    def _solvers(self, step: int) -> list[PowerIteration]:
        momentum = None if self._exchange.momentum == "auto" else 0.0
        solvers = []
        for member, q in zip(self.members, self._q, strict=True):
            if not self._exchange.warm:
                q = random_factor(tuple(q.shape), member.number, step).to(q)
            solvers.append(PowerIteration(q, momentum, number=member.number))
        return solvers

    def _bases(
        self, solvers: Sequence[PowerIteration], outcome: Outcome, present: Sequence[bool]
    ) -> list[Tensor | None]:
        """Return the orthonormal P of each matrix that any rank has."""
        if outcome.means is None:
            return [None] * len(solvers)
        return [
            solver.basis(mean.view(n, -1)) if low and here else None
            for solver, mean, (n, _), low, here in zip(
                solvers, outcome.means, self._shapes, self._low, present, strict=True
            )
        ]

    def _conclude(
        self,
        exact: Sequence[Tensor],
        matrices: Sequence[Tensor | None],
        solvers: Sequence[PowerIteration],
        bases: Sequence[Tensor | None],
        backs: Sequence[Tensor],
    ) -> list[Tensor]:
        """Return the means, P Q' or ``exact``, and propose the next state."""
        means, q_next, residual_next = list(exact), list(self._q), list(self._residual)
        for index, (p, matrix) in enumerate(zip(bases, matrices, strict=True)):
            if p is None:
                continue
            mean = product(p, backs[index].view(-1, p.shape[1]))
            means[index] = mean.view(-1)
            q_next[index] = solvers[index].q
            if self._exchange.ef and matrix is not None:
                residual_next[index] = matrix.sub_(mean)
        self._next = q_next, residual_next
        return means

    def commit(self) -> None:
        if self._next is not None:
            self._q, self._residual = self._next
            self._next = None

    def discard(self) -> None:
        self._next = None

    def state(self) -> dict[str, Tensor]:
        state = {}
        for member, q, residual, low in zip(
            self.members, self._q, self._residual, self._low, strict=True
        ):
            if low:
                state[f"q.{member.name}"] = q
                state[f"worker.{member.name}"] = residual.view(-1)
        return state


def _matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    return (shape[0], math.prod(shape[1:])) if len(shape) > 1 else (1, math.prod(shape))


def _times(matrix: Tensor | None, factor: Tensor) -> Tensor | None:
    return None if matrix is None else (matrix @ factor).reshape(-1)


def _is_worth(shape: tuple[int, int], rank: int) -> bool:
    n, m = shape
    return 0 < rank * (n + m) <= _WORTH * n * m
