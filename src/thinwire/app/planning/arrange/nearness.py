"""Finds out which machines are near each other, and estimates the links that were only pinged."""

from __future__ import annotations

import collections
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

    The machines of a local network share its line, which is as fast as the best of its links to
    other networks. Inside a network, nothing shows where a slow cable lies, so a link is taken to
    be as slow as the worst one of either end.
    """
    networks = find_local_networks(routes)

    def find_line(machine: int, other: int) -> tuple[int, bool]:
        is_local = networks[machine] == networks[other]
        return machine if is_local else networks[machine], is_local

    sent = collections.defaultdict(list)
    carried = collections.defaultdict(list)  # No line receives more slowly than it sends.
    timed = {pair: route for pair, route in routes.items() if route.out}
    for (a, b), route in timed.items():
        for source, target, rate in (a, b, route.out), (b, a, route.back):
            sent[find_line(source, target)].append(rate)
            carried[find_line(source, target)].append(rate)
            carried[find_line(target, source)].append(rate)
    slowest = min((min(route.out, route.back) for route in timed.values()), default=math.inf)

    def estimate_rate(source: int, target: int) -> float:
        choose = min if networks[source] == networks[target] else max
        up = choose(sent[find_line(source, target)], default=slowest)
        return min(up, choose(carried[find_line(target, source)], default=slowest))

    estimated = {}
    for a, b in routes.keys() - timed:
        out = estimate_rate(a, b)
        back = estimate_rate(b, a)
        estimated[a, b] = routes[a, b]._replace(out=out, back=back, out_busy=out, back_busy=back)
    return timed | estimated
