"""``powergossip:ring``: neighbours exchange the difference of their models at rank 1 (Vogels et al.
2020, "PowerGossip").

For each matrix X and each pair of neighbours, in turn: both send X' p, so that both know
q = (X_low - X_high)' p; in the next step X q, and so p. Each iteration brings p q' closer to the
best approximation of the difference, and both move towards each other by a part of it. Vectors are
sent as they are. Both ends compute the same bits, so the mean of all replicas stays as it is.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from thinwire.codecs import codec
from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Outcome, Steps
from thinwire.data_parallel.exchanges.coding import (
    coded,
    decoded,
    parse_first_message,
    with_presence,
)
from thinwire.data_parallel.exchanges.graph import check_gossip, find_unreached, fitting, neighbours
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.power_iteration import (
    orthonormal,
    product,
    random_factor,
    revive,
)
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

_RAW = codec("raw")


@register("exchange", "powergossip")
@dataclasses.dataclass(frozen=True)
class PowerGossip(Exchange):
    """PowerGossip, in which neighbours exchange a low-rank approximation of their difference.

    Attributes:
        graph: The neighbours: ``ring``, ``torus``, ``full``, or pairs such as ``0-1/1-2``.
        rank: The rank of the approximation of each matrix.
        gamma: The step size towards the neighbours. 1 is safe on any graph.
    """

    graph: str = dataclasses.field(default="ring", metadata={"positional": "ring"})
    rank: int = 1
    gamma: float = 1.0

    averages = "parameters"
    agrees = False
    outer = 1.0, 0.0

    def __post_init__(self) -> None:
        check_gossip(self.graph, self.gamma)
        if not 1 <= self.rank <= 1024:
            raise SpecError(f"powergossip: rank {self.rank} is not within 1 … 1024")

    def check_ranks(self, ranks: int) -> None:
        neighbours(self.graph, ranks)

    def among(self, ranks: int) -> Exchange:
        return dataclasses.replace(self, graph=fitting(self.graph, ranks)) if ranks > 1 else EXACT

    def cut_off(self, ranks: int, lost: Collection[int]) -> set[int]:
        return find_unreached(neighbours(self.graph, ranks), lost)

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> PowerGossipAveraging:
        return PowerGossipAveraging(self, members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        if len(shape) < 2:
            return 4 * math.prod(shape)
        return 2 * self.rank * (shape[0] + math.prod(shape[1:]))


class PowerGossipAveraging(Averaging):
    """One rank's factors: by neighbour and matrix, those of the difference of both models."""

    def __init__(
        self,
        exchange: PowerGossip,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self._exchange = exchange
        self._weights = neighbours(exchange.graph, peers.size)[peers.rank]
        self._factors: dict[tuple[int, int], list[Tensor]] = {}
        for partner in self._weights:
            edge = min(partner, peers.rank) * peers.size + max(partner, peers.rank)
            for index, member in enumerate(members):
                if len(member.shape) > 1 and member.numel:
                    rows, columns = member.shape[0], math.prod(member.shape[1:])
                    rank = min(exchange.rank, rows, columns)
                    shapes = (rows, rank), (columns, rank)
                    self._factors[partner, index] = [
                        random_factor(shape, member.number, 2 * edge + side).to(dtype).to(device)
                        for side, shape in enumerate(shapes)
                    ]
        self._next: dict[tuple[int, int], list[Tensor]] | None = None

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        side = call.step % 2  # the factor that is known; the other one is found
        present = [tensor is not None for tensor in tensors]
        x = [
            torch.zeros(m.shape, dtype=self.dtype, device=self.device) if t is None
            else t.to(self.dtype, copy=True).view(m.shape)
            for t, m in zip(tensors, self.members, strict=True)
        ]  # fmt: skip
        # Equal models leave a factor of zeros, from which no later difference could be found.
        bases = {
            (partner, index): orthonormal(revive(pair[side], self.members[index].number))
            for (partner, index), pair in self._factors.items()
        }
        mine = {partner: self._seen(x, bases, partner, side) for partner in self._weights}
        most = {
            partner: _RAW.max_nbytes(values.shape, self.dtype) for partner, values in mine.items()
        }
        exchanged = self.peers.round(1, call.bucket, most)
        stood_for = sum(member.numel for member in self.members)  # by the factors
        for partner in exchanged.partners:
            section = coded(_RAW, mine[partner], call.seed)
            exchanged.send(partner, with_presence(section, ()), stood_for)
        yield

        theirs: dict[int, Tensor] = {}
        finite = True
        for partner, message in exchanged.arrivals():
            values = mine[partner]
            told = parse_first_message(message, 0, exchanged, partner)
            if told.finite:
                theirs[partner] = decoded(_RAW, told.values[0], values, exchanged, partner)
            finite = finite and told.finite and bool(torch.isfinite(values).all())
        exchanged.close()
        if not finite or not all(bool(torch.isfinite(values).all()) for values in theirs.values()):
            return Outcome(None, present)
        self._next = {key: list(pair) for key, pair in self._factors.items()}
        for partner, values in theirs.items():
            self._approach(x, bases, partner, side, mine[partner] - values)
        return Outcome([tensor.reshape(-1) for tensor in x], present)

    def _seen(
        self, x: Sequence[Tensor], bases: dict[tuple[int, int], Tensor], partner: int, side: int
    ) -> Tensor:
        """What a neighbour is sent: matrices times the known factor, and vectors."""
        parts = []
        for index, tensor in enumerate(x):
            if (partner, index) in bases:
                matrix = tensor.reshape(len(tensor), -1)
                tensor = (matrix if side else matrix.t()) @ bases[partner, index]
            parts.append(tensor.reshape(-1))
        return torch.cat(parts)

    def _approach(
        self,
        x: Sequence[Tensor],
        bases: dict[tuple[int, int], Tensor],
        partner: int,
        side: int,
        difference: Tensor,
    ) -> None:
        """Move towards a neighbour; ``difference``: of what both have sent, this rank's first."""
        assert self._next is not None
        # the factors are those of the lower rank's model less the higher one's, at both ends
        sign = 1.0 if self.peers.rank < partner else -1.0
        step = sign * self._exchange.gamma * self._weights[partner]
        at = 0
        for index, tensor in enumerate(x):
            base = bases.get((partner, index))
            if base is None:
                tensor.sub_(sign * step * difference[at : at + tensor.numel()].view(tensor.shape))
                at += tensor.numel()
                continue
            rows, columns = len(tensor), tensor.numel() // len(tensor)
            size = (rows if side else columns) * base.shape[1]
            other = sign * difference[at : at + size].view(-1, base.shape[1])
            at += size
            p, q = (other, base) if side else (base, other)
            self._next[partner, index][1 - side] = other
            tensor.sub_(step * product(p, q).view(tensor.shape))

    def commit(self) -> None:
        if self._next is not None:
            self._factors, self._next = self._next, None

    def discard(self) -> None:
        self._next = None

    def state(self) -> dict[str, Tensor]:
        return {
            f"{'pq'[side]}.{partner}.{self.members[index].name}": factor
            for (partner, index), pair in self._factors.items()
            for side, factor in enumerate(pair)
        }
