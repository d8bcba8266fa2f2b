"""The inputs of a simulation: compute of stages, messages on edges, and the network. In seconds,
bytes and bit/s."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

_NEAR_S = 0.003  # Hosts with less latency between them are taken to be in one local network.
_RELAYED_SHARE = 0.9  # of a relaying upload carries data; the rest acknowledges what comes in.
_SLOWED_SHARE = 0.7  # a rate counts as reduced below this share; above, it is noise
#: Heaps' law, as fitted to a novel in GPT-2's tokens: 4,045 of 32,768 tokens are distinct.
_HEAPS_FACTOR = 4.7
_HEAPS_EXPONENT = 0.65


@dataclass(frozen=True)
class StageTimes:
    """The seconds that a stage takes for one micro-batch.

    Attributes:
        fixed: The parts of ``forward`` and ``backward`` that a micro-batch of any size takes.
    """

    forward: float
    backward: float
    fixed: tuple[float, float] = (0.0, 0.0)

    def scale(self, factor: float) -> StageTimes:
        """Return the times on a machine that takes ``factor`` times as long."""
        fixed = self.fixed[0] * factor, self.fixed[1] * factor
        return StageTimes(self.forward * factor, self.backward * factor, fixed)

    def resize(self, size: float) -> StageTimes:
        """Return the times of a micro-batch of ``size`` times as many tokens."""
        if not size:  # An empty one is skipped.
            return StageTimes(0.0, 0.0)
        forward = self.fixed[0] + size * (self.forward - self.fixed[0])
        backward = self.fixed[1] + size * (self.backward - self.fixed[1])
        return StageTimes(forward, backward, self.fixed)


@dataclass(frozen=True)
class MessageCost:
    """One micro-batch's message in one direction: its size, and the seconds for coding at each
    end."""

    nbytes: float
    encode: float = 0.0
    decode: float = 0.0

    def __add__(self, other: MessageCost) -> MessageCost:
        return MessageCost(
            self.nbytes + other.nbytes, self.encode + other.encode, self.decode + other.decode
        )


@dataclass(frozen=True)
class EdgeCost:
    """The messages on an edge for each micro-batch.

    Attributes:
        backward: The gradient's message, or None if no gradient is sent.
        is_managed: Whether thinwire sends them, with receives posted ahead. Otherwise torch's own
            operations do, which the schedule starts and waits for.
    """

    forward: MessageCost
    backward: MessageCost | None
    is_managed: bool = True

    def get_message_cost(self, direction: int) -> MessageCost | None:
        """Return the message in a direction, ``order.FORWARD`` or ``order.BACKWARD``."""
        return self.backward if direction else self.forward


@dataclass(frozen=True)
class Host:
    """A machine on the network: the bit/s that it can send and receive in total."""

    up: float = math.inf
    down: float = math.inf


class Route(NamedTuple):
    """The connection of two hosts: one-way seconds, and bit/s in each direction, alone and while
    the other direction is saturated. A route that has only been pinged has no bit/s.

    It ``is_relayed`` if its bytes pass through the open port of host 0.
    """

    latency: float
    out: float
    back: float
    out_busy: float = math.inf
    back_busy: float = math.inf
    is_relayed: bool = False

    @property
    def is_local(self) -> bool:
        """Whether its hosts seem to be in one local network."""
        return self.latency < _NEAR_S and not self.is_relayed

    def reverse(self) -> Route:
        """Return the route as its other host sees it."""
        rates = self.back, self.out, self.back_busy, self.out_busy
        return Route(self.latency, *rates, self.is_relayed)


Routes = dict[tuple[int, int], Route]


class Uplink(NamedTuple):
    """The upload of a machine that relays links: its bit/s, and each (from, to) that shares it."""

    rate: float = math.inf
    users: frozenset[tuple[int, int]] = frozenset()


@dataclass(frozen=True)
class Network:
    """Hosts, and the connections between them.

    Attributes:
        latency: The one-way seconds between any two hosts, or a table indexed by [from][to].
        rates: The bit/s by (from, to), for connections that are slower than both hosts.
        busy: The same while the opposite direction is in use, if that makes a difference.
        sending: The seconds of a rank's time for each byte that it sends.
        uplink: The upload of the first machine, if that relays links. It need not be a host.
    """

    hosts: Sequence[Host]
    latency: float | Sequence[Sequence[float]] = 0.0
    rates: dict[tuple[int, int], float] = field(default_factory=dict)
    busy: dict[tuple[int, int], float] = field(default_factory=dict)
    sending: float = 0.0
    uplink: Uplink = Uplink()  # noqa: RUF009  a tuple

    @classmethod
    def from_links(cls, count: int, routes: Routes) -> Network:
        """Create ``count`` hosts from the connections between them.

        A host's rate is that of its fastest connection.
        """
        up = [0.0] * count
        down = [0.0] * count
        latency = [[0.0] * count for _ in range(count)]
        rates: dict[tuple[int, int], float] = {}
        busy: dict[tuple[int, int], float] = {}
        for (a, b), route in routes.items():
            latency[a][b] = latency[b][a] = route.latency
            directions = (a, b, route.out, route.out_busy), (b, a, route.back, route.back_busy)
            for source, target, rate, busy_rate in directions:
                rates[source, target] = rate
                if busy_rate < _SLOWED_SHARE * rate:
                    busy[source, target] = busy_rate
                up[source] = max(up[source], rate)
                down[target] = max(down[target], rate)
        hosts = [
            Host(out or math.inf, into or math.inf) for out, into in zip(up, down, strict=True)
        ]
        relayed = {pair for pair, route in routes.items() if route.is_relayed and 0 not in pair}
        # The first machine receives no more slowly than it sends, so only its upload is a queue.
        own = {pair for pair, route in routes.items() if pair[0] == 0 and not route.is_local}
        rate = _RELAYED_SHARE * max((rates[pair] for pair in own), default=hosts[0].up)
        users = frozenset(own | relayed | {(b, a) for a, b in relayed})
        return cls(hosts, latency, rates, busy, uplink=Uplink(rate, users) if relayed else Uplink())

    def get_rate(self, source: int, target: int) -> float:
        """Return the bit/s from one host to another, if nothing else is sent."""
        link_rate = self.rates.get((source, target), math.inf)
        return min(self.hosts[source].up, self.hosts[target].down, link_rate)

    def get_latency(self, source: int, target: int) -> float:
        """Return the one-way seconds from one host to another."""
        if isinstance(self.latency, (int, float)):
            return 0.0 if source == target else float(self.latency)
        return self.latency[source][target]


@dataclass(frozen=True)
class RowCost:
    """The rows of a tied embedding that the last rank sends the first, and their gradients.

    Attributes:
        vocabulary: The rows of the embedding.
        tokens: The tokens of a mean micro-batch.
        row_bytes: The bytes of one row.
        gradient_bytes: The bytes of its gradient.
    """

    vocabulary: int
    tokens: float
    row_bytes: float
    gradient_bytes: float

    def count_rows(self, microbatches: float) -> float:
        """Estimate the distinct tokens in so many mean micro-batches of natural text."""
        tokens = self.tokens * microbatches
        return min(tokens, self.vocabulary, _HEAPS_FACTOR * math.pow(tokens, _HEAPS_EXPONENT))


@dataclass(frozen=True)
class StepSpec:
    """A step to simulate: a pipeline of ``ranks`` processes, of which process k runs on host k.

    Attributes:
        compute: The compute times of each stage.
        edges: The messages of each edge, indexed by its upper stage.
        exchange: The seconds for which each rank then averages with its replicas.
        overhead: The additional seconds of each rank's step.
        window: The number of receives that are posted ahead.
        syncs_result: Whether ranks exchange the result of each step.
        tied: The bytes of tied parameters' gradients that a replica's two ends exchange.
        ahead: The depth of ``Ahead1F1B``.
        sizes: For some steps, the size of each micro-batch relative to the one that ``compute``
            and ``edges`` describe. Without it, all micro-batches are like that one.
        rows: The rows of a tied embedding that are sent instead of its whole gradient.
    """

    schedule: str
    ranks: int
    microbatches: int
    compute: Sequence[StageTimes]
    edges: Sequence[EdgeCost]
    network: Network
    exchange: float = 0.0
    overhead: float = 0.0
    window: int = 8
    syncs_result: bool = True
    tied: float = 0.0
    in_memory: bool = False
    ahead: int | None = None
    sizes: Sequence[Sequence[float]] = ()
    rows: RowCost | None = None

    def resize_microbatches(self, steps: Sequence[Sequence[int]]) -> StepSpec:
        """Return the same mean work in ``steps`` whose micro-batches have so many tokens.

        The schedule is built for the step with the most; further micro-batches stay empty.
        """
        if not steps:
            return self
        mean = sum(map(sum, steps)) / len(steps) / self.microbatches
        slots = max(self.microbatches, *map(len, steps))
        sizes = [[count / mean for count in step] + [0.0] * (slots - len(step)) for step in steps]
        return replace(self, microbatches=slots, sizes=sizes)
