"""Finds out which machines are near each other, and estimates the links that were only pinged."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

from thinwire.app.planning.simulation.costs import Routes


def order_by_nearness(machines: Sequence[int], distance: Callable[[int, int], float]) -> list[int]:
    """Return the first of the machines, and then always the nearest one that is left."""
    order = [machines[0]]
    left = [*machines[1:]]
    while left:
        order.append(min(left, key=lambda machine: distance(order[-1], machine)))
        left.remove(order[-1])
    return order


def find_local_networks(routes: Routes) -> dict[int, int]:
    """Return, for each machine of the routes, the first machine of its local network."""
    networks = {machine: machine for pair in routes for machine in pair}
    for (first, second), route in sorted(routes.items()):
        if route.is_local:
            networks[second] = min(networks[second], networks[first])
    return networks


def estimate_untimed_routes(routes: Routes) -> Routes:
    """Return the routes with a bandwidth for each, which links of the same kind suggest.

    The machines of a local network share its upload, which is as fast as the best of its links to
    other networks. Inside a network, nothing shows where a slow cable lies, so a link is taken to
    be as slow as the worst one of its sender.
    """
    networks = find_local_networks(routes)
    timed = {pair: route for pair, route in routes.items() if route.out}
    rates = {pair: route.out for pair, route in timed.items()}
    rates |= {(b, a): route.back for (a, b), route in timed.items()}
    slowest = min(rates.values(), default=math.inf)

    @functools.cache
    def estimate_rate(source: int, is_local: bool) -> float:
        own = networks[source]
        if is_local:
            inner = (x for (a, b), x in rates.items() if a == source and networks[b] == own)
            return min(inner, default=slowest)
        outer = (x for (a, b), x in rates.items() if networks[a] == own != networks[b])
        return max(outer, default=slowest)

    for a, b in routes.keys() - timed:
        out, back = (estimate_rate(source, networks[a] == networks[b]) for source in (a, b))
        timed[a, b] = routes[a, b]._replace(out=out, back=back, out_busy=out, back_busy=back)
    return timed
