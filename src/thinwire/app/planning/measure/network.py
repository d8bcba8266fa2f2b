"""The survey of the network between ranks, for ``finetune``, ``doctor``, ``plan`` and ``auto``.

All pairs are pinged, which shows who is near whom, and which links are relayed. The bandwidth is
then timed around a ring that always leads to the nearest machine. Links that share no line are
timed together, so a ring of direct links takes two or three rounds, however long it is.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext

from thinwire.app.planning.arrange.nearness import find_local_networks, order_by_nearness
from thinwire.app.planning.measure import link
from thinwire.app.planning.simulation.costs import Route, Routes
from thinwire.network import EmulatedTransport, Transport
from thinwire.network.tls.server import STRANGERS
from thinwire.network.tls.transport import SealedTransport
from thinwire.pipeline.control import Control
from thinwire.utils.console.bar import expected
from thinwire.utils.errors import LinkError

Pair = tuple[int, int]
#: Both ends of a pair may dial the first machine, whose port answers only so many at once.
_PINGED_AT_ONCE = STRANGERS // 2
_EVERY_ORDER = 4  # Up to so many machines, the search tries every order, and so every link.


class NetworkSurvey:
    """Measures the links between the endpoints of a transport; its methods are collective.

    Args:
        transports: The transport, and any others whose connections ``measure_link`` compares.
        timeout: The seconds for which a rank waits while others measure.
        is_detailed: Whether links are timed with ``measure_link``, and not only until they settle.

    Attributes:
        routes: The routes by their pairs, whose lower address comes first. All ranks have the same.
        details: The results of ``measure_link`` for the pairs that begin with this rank.
    """

    def __init__(self, transports: Sequence[Transport], timeout: float, is_detailed: bool) -> None:
        self.routes: Routes = {}
        self.details: dict[Pair, link.MeasuredLink] = {}
        self._transports = transports
        self._is_detailed = is_detailed
        self._rank = transports[0].address
        self._control = Control(transports[0], self._rank, range(transports[0].size))
        self._control.deadline = timeout

    def measure_all(self, needed: Collection[Pair] = ()) -> Routes:
        """Ping all pairs, and time the ``needed`` ones and those that a good layout may use.

        Of the machines that have a timed link in ``routes`` already, nothing is measured again.
        """
        known = {rank for pair, route in self.routes.items() if route.out for rank in pair}
        ranks = self._control.addresses
        self._ping([*itertools.combinations(ranks, 2)])
        order = order_by_nearness(ranks, lambda a, b: self.routes[min(a, b), max(a, b)].latency)
        pairs = [(min(ends), max(ends)) for ends in itertools.pairwise([*order, 0]) if any(ends)]
        if len(order) <= _EVERY_ORDER:
            pairs += [pair for pair, route in self.routes.items() if not route.is_relayed]
        return self.measure([pair for pair in (*pairs, *needed) if not known.issuperset(pair)])

    def measure(self, pairs: Sequence[Pair]) -> Routes:
        """Time the links of some pairs, and return all routes."""
        self._ping(pairs)
        rounds = plan_rounds([*dict.fromkeys(pairs)], self.routes)
        with expected("measuring the links", len(rounds) * 2 * link.SETTLING_S):
            for together in rounds:
                self._share(together, {k: self._time_link(k) for k in self._list_peers(together)})
        self._transports[0].flush(self._control.deadline)
        return self.routes

    def _ping(self, pairs: Sequence[Pair]) -> None:
        """Add the routes that are missing, without their bandwidths."""
        transport = self._transports[0]
        inner = transport.inner if isinstance(transport, EmulatedTransport) else transport
        briefly = inner.node.dial_briefly if isinstance(inner, SealedTransport) else nullcontext
        # In this order, each machine has a few of the pairs that are pinged at once.
        missing = sorted({*pairs} - self.routes.keys(), key=lambda pair: (pair[1] - pair[0], pair))
        self._control.gather_setup(None)  # The links to rank 0 stay, so they are dialled first.
        for start in range(0, len(missing), _PINGED_AT_ONCE):
            together = missing[start : start + _PINGED_AT_ONCE]
            with briefly():
                latencies = link.measure_latencies(transport, self._list_peers(together))
                self._share(together, {k: Route(x, 0, 0, 0, 0) for k, x in latencies.items()})

    def _time_link(self, peer: int) -> Route:
        if not self._is_detailed:
            latency, out, back = link.measure_sustained_link(self._transports[0], peer)
            return Route(latency, out, back, out, back)
        measured = link.measure_link(self._transports, peer)
        if self._rank < peer:
            self.details[self._rank, peer] = measured
        return Route(measured.latency, *measured.effective_rates, *measured.duplex_rates)

    def _list_peers(self, pairs: Sequence[Pair]) -> list[int]:
        return [sum(pair) - self._rank for pair in pairs if self._rank in pair]

    def _share(self, pairs: Sequence[Pair], by_peer: Mapping[int, Route]) -> None:
        """Give all ranks the routes of the pairs, as their first ranks have measured them."""
        transport = self._transports[0]
        reports = {}
        for peer in (peer for peer in by_peer if peer > self._rank):
            # An emulated link does not load the machine that relays it.
            is_relayed = isinstance(transport, SealedTransport) and transport.is_forwarded(peer)
            reports[str(peer)] = [float(f"{x:.4g}") for x in (*by_peer[peer][:-1], is_relayed)]
        by_rank = self._control.gather_setup(reports)
        for first, second in pairs:
            numbers = by_rank[first].get(str(second)) if isinstance(by_rank[first], dict) else None
            if numbers is None or not link.is_measurement_list(numbers, len(Route._fields)):
                raise LinkError(f"rank {first} has sent an invalid route: {numbers!r:.80}")
            self.routes[first, second] = Route(*numbers)._replace(is_relayed=bool(numbers[-1]))


def plan_rounds(pairs: Sequence[Pair], routes: Routes) -> list[list[Pair]]:
    """Divide pairs into rounds, in each of which no two of them share a machine or a line."""
    networks = find_local_networks(routes)
    rounds: dict[int, list[Pair]] = {}
    taken: set[tuple[int, int]] = set()  # each round with each machine that it uses
    for pair in pairs:
        used = {*pair, 0} if routes[pair].is_relayed else {*pair}
        if networks[pair[0]] != networks[pair[1]]:  # A network's first machine stands for its line.
            used |= {networks[rank] for rank in pair}
        number = next(k for k in itertools.count() if not any((k, x) in taken for x in used))
        rounds.setdefault(number, []).append(pair)
        taken |= {(number, machine) for machine in used}
    return [*rounds.values()]
