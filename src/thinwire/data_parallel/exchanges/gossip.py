"""``gossip(int8)``, ``choco(topk:0.01,gamma=0.04)``: parameters move towards those of neighbours.

Gossip (D-PSGD, Lian et al. 2017) sends the parameters themselves. CHOCO-SGD (Koloskova et al. 2019)
sends what has changed against an estimate that sender and receiver keep, so that the codec may lose
much; ``gamma`` is then to be small, or replicas drive each other apart. The mean of all replicas
stays as it is.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.codecs.sparsity import fraction
from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Outcome, Steps
from thinwire.data_parallel.exchanges.coding import (
    coded,
    decoded,
    parse_first_message,
    with_presence,
)
from thinwire.data_parallel.exchanges.graph import check_gossip, find_unreached, fitting, neighbours
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

#: The most that a codec may lose of parameters, relative to their norm, where nothing makes up for
#: it: beyond this, replicas move by what was lost and not towards each other.
_MOST_LOST = 0.5


def _default_gamma(exchange: Gossip) -> float:
    """The share of values that a sparse codec keeps, at which estimates follow the parameters."""
    share = getattr(exchange.codec, "share", None)
    return float(fraction(share)) if exchange.remembers and share is not None else 1.0


@register("exchange", "choco", remembers=True)
@register("exchange", "gossip", remembers=False)
@dataclasses.dataclass(frozen=True)
class Gossip(Exchange):
    """Gossip, in which each replica moves its parameters towards those of its neighbours.

    Attributes:
        codec: The codec of the messages.
        graph: The neighbours: ``ring``, ``torus``, ``full``, or pairs such as ``0-1/1-2``.
        gamma: The step size towards the neighbours. 1 is safe with a lossless codec.
        remembers: Whether to send changes against an estimate, as CHOCO-SGD does.
    """

    codec: Codec
    graph: str = "ring"
    gamma: float = dataclasses.field(default=math.nan, metadata={"derive": _default_gamma})
    remembers: bool = False

    averages = "parameters"
    agrees = False
    outer = 1.0, 0.0

    def __post_init__(self) -> None:
        if math.isnan(self.gamma):
            object.__setattr__(self, "gamma", _default_gamma(self))
        check_gossip(self.graph, self.gamma)

    def check_ranks(self, ranks: int) -> None:
        neighbours(self.graph, ranks)
        if not self.remembers and _lost(self.codec) > _MOST_LOST:
            raise SpecError(
                f"{self.codec} keeps too little of the parameters themselves; use "
                f"choco({self.codec}), which sends their changes"
            )

    def among(self, ranks: int) -> Exchange:
        return dataclasses.replace(self, graph=fitting(self.graph, ranks)) if ranks > 1 else EXACT

    def cut_off(self, ranks: int, lost: Collection[int]) -> set[int]:
        return find_unreached(neighbours(self.graph, ranks), lost)

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> GossipAveraging:
        return GossipAveraging(self, members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        return self.codec.row_nbytes(torch.Size(shape).numel(), torch.float32)


class GossipAveraging(Averaging):
    """One rank's estimates of its own parameters and of its neighbours', in one row each."""

    def __init__(
        self,
        exchange: Gossip,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self._exchange = exchange
        self._weights = neighbours(exchange.graph, peers.size)[peers.rank]
        self._sizes = [member.numel for member in members]
        count = sum(self._sizes) if exchange.remembers else 0
        self._estimates = {
            rank: torch.zeros(count, dtype=dtype, device=device)
            for rank in (peers.rank, *self._weights)
        }
        self._next: dict[int, Tensor] | None = None

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        codec, rank = self._exchange.codec, self.peers.rank
        x = torch.cat([_whole(t, n, self) for t, n in zip(tensors, self._sizes, strict=True)])
        most = codec.max_nbytes(x.shape, self.dtype)
        exchanged = self.peers.round(1, call.bucket, dict.fromkeys(self._weights, most))
        remembers = self._exchange.remembers
        mine = coded(codec, x - self._estimates[rank] if remembers else x, call.seed)
        for partner in exchanged.partners:
            exchanged.send(partner, with_presence(mine, ()), x.numel())
        yield

        present = [tensor is not None for tensor in tensors]
        sections = {rank: mine}
        for partner, message in exchanged.arrivals():
            told = parse_first_message(message, 0, exchanged, partner)
            sections[partner] = told.values[0] if told.finite else None
        if any(section is None for section in sections.values()):
            exchanged.close()
            return Outcome(None, present)
        found = {
            source: decoded(codec, section, x, exchanged, source)
            for source, section in sections.items()
            if section is not None
        }
        exchanged.close()
        if remembers:
            found = {source: self._estimates[source] + change for source, change in found.items()}
            self._next = self._estimates | found
        for partner, weight in self._weights.items():
            if partner in found:
                x += self._exchange.gamma * weight * (found[partner] - found[rank])
        return Outcome(list(x.split(self._sizes)), present)

    def commit(self) -> None:
        if self._next is not None:
            self._estimates, self._next = self._next, None

    def discard(self) -> None:
        self._next = None

    def state(self) -> dict[str, Tensor]:
        if not self._exchange.remembers:
            return {}
        return {
            f"estimate.{rank}.{member.name}": values
            for rank, estimate in self._estimates.items()
            for member, values in zip(self.members, estimate.split(self._sizes), strict=True)
        }


def _lost(codec: Codec) -> float:
    """What ``codec`` loses of normally distributed values, relative to their norm."""
    x = torch.randn(4096, generator=torch.Generator().manual_seed(0))
    return float((codec.decode(codec.encode(x), x.shape, x.dtype) - x).norm() / x.norm())


def _whole(tensor: Tensor | None, numel: int, averaging: Averaging) -> Tensor:
    """A tensor in the dtype in which it is averaged; zeros where it is absent."""
    if tensor is None:
        return torch.zeros(numel, dtype=averaging.dtype, device=averaging.device)
    return tensor.to(averaging.dtype)
