"""Searches for the fastest arrangement of a run on machines.

Every layout is balanced and estimated. The most promising ones are simulated, and the best of each
kind again with other schemes.
"""

from __future__ import annotations

import collections
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import thinwire as tw
from thinwire.data_parallel.exchanges import exchange
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.planning.arrange.balancing import Balancer
from thinwire.planning.arrange.candidates import OFF, Candidate, Fixed, Layout
from thinwire.planning.arrange.sites import Site, Sites
from thinwire.planning.estimate.work import MachineCosts, Work
from thinwire.planning.resolve import budgets
from thinwire.planning.resolve.replication import V_SHAPED
from thinwire.planning.simulation import Job, simulate
from thinwire.tasks.cuts import span

#: The schemes without a loss worth mentioning. torch's own operations need batches of one shape.
EXACT = (OFF, ("raw", "raw"), ("bf16", "bf16"))
_LOCAL_STEPS = 20
_ALL_ORDERS = 3  # up to this many machines, every order of every subset is tried
_DEVICE_CHOICES = 9  # ways to use the devices of the machines that are tried for each order
_SIMULATED = 8  # candidates for each number of ranks and replicas
_DEPTHS = (3, 4, 6, 8, 12, 16, 32)
_WORTHWHILE = 1.005  # Another depth or cut has to be so much faster.
_TOLERANCE = 1.02  # arrangements whose times differ by less count as equally fast


class Search:
    """Searches for arrangements that train ``work`` on ``sites``.

    Args:
        work: The workload.
        sites: The devices, with their times.
        plans: The pairs of forward and backward schemes to try, from most to fewest bytes.
        gradients: The exchange between replicas; None tries several.
        fixed: The choices that are made already.
        costs: The coding costs, if they have been measured.
    """

    def __init__(
        self,
        work: Work,
        sites: Sites,
        plans: Sequence[tuple[str, str]],
        gradients: str | None = None,
        fixed: Fixed = Fixed(),  # noqa: B008  a tuple
        costs: MachineCosts | None = None,
    ) -> None:
        self.work = work
        self.sites = sites
        self.plans = plans
        self.fixed = fixed
        self._exchanges = ["raw", "bf16", DEFAULT] if gradients is None else [gradients]
        self._of_local_steps = gradients or FEEDBACK
        self.balancer = Balancer(work, sites, fixed)
        self.costs = costs or MachineCosts(work)

    def closest(self) -> Candidate | None:
        """Return a candidate that fits into memory, or else the one that lacks least."""
        best = None
        for layout in sorted(self._layouts(), key=lambda x: (x.replicas, -len(x.order))):
            for candidate in self.balancer.candidates(layout):
                if not candidate.missing:
                    return candidate
                if best is None or candidate.missing < best.missing:
                    best = candidate
        return best

    def ways(self) -> list[Candidate]:
        """Return the best candidates of each kind that fit into memory, the fastest first."""
        promising = collections.defaultdict(list)
        for layout in self._layouts():
            alone = layout.order[0] if len(layout.order) == 1 else None
            for candidate in self.balancer.candidates(layout):
                if not candidate.missing:
                    usual = replace(candidate, plan=self._plans_for(candidate)[-1])
                    promising[len(layout.order), layout.replicas, alone].append(usual)
        ways: list[Candidate] = []
        for candidates in promising.values():
            candidates.sort(key=self._estimate)
            simulated = map(self._simulated, candidates[:_SIMULATED])
            best = min(simulated, key=lambda candidate: candidate.seconds)
            ways += self._variants(self._with_best_cuts(best))
        return sorted(ways, key=lambda candidate: candidate.seconds)

    def chosen(self, candidates: Sequence[Candidate]) -> Candidate:
        """Return the simplest of the candidates that are about as fast as the fastest: fewer
        machines before more, and less lossy before more. Local steps change the result, so they
        are taken only on request."""
        allowed = [one for one in candidates if one.every <= 1 or self.fixed.every]
        fast = [one for one in allowed if one.seconds <= allowed[0].seconds * _TOLERANCE]
        plans = [OFF, *self.plans]
        exchanges = ["", *self._exchanges, self._of_local_steps]

        def complexity(candidate: Candidate) -> tuple[Any, ...]:
            loss = plans.index(candidate.plan) + exchanges.index(candidate.gradients)
            return len(candidate.layout.order), loss, candidate.seconds

        return min(fast, key=complexity)

    def _plans_for(self, candidate: Candidate) -> Sequence[tuple[str, str]]:
        """Return the plans with enough bits for a candidate's stages; one plan is the user's."""
        stages = len(candidate.cuts) + 1
        enough = [plan for plan in self.plans if budgets.suffices(plan, stages)]
        return (enough or self.plans) if candidate.cuts else [OFF]

    def _layouts(self) -> Iterator[Layout]:
        """Yield the layouts; each machine takes part with its first devices, or not at all."""
        fixed = self.fixed
        machines = self.sites.machines
        seen = set()
        for order in self._orders():
            # A machine uses all its devices, all but one, or one.
            counts = [
                sorted({len(machines[k]), max(1, len(machines[k]) - 1), 1}, reverse=True)
                for k in order
            ]
            for used in itertools.islice(itertools.product(*counts), _DEVICE_CHOICES):
                sites = tuple(s for k, n in zip(order, used, strict=True) for s in machines[k][:n])
                for replicas in range(1, len(sites) + 1):
                    is_allowed = fixed.replicas in (None, replicas) and (
                        replicas > 1 or not fixed.every
                    )
                    # Without a pipeline, the order of the sites makes no difference.
                    key = frozenset(sites) if replicas == len(sites) else (sites, replicas)
                    if len(sites) % replicas == 0 and is_allowed and key not in seen:
                        seen.add(key)
                        yield Layout(sites, replicas)

    def _orders(self) -> Iterator[tuple[int, ...]]:
        """Yield orders of machines. Of many, only the fastest, the best connected and the largest
        are tried."""
        sites = [self.sites.sites[machine[0]] for machine in self.sites.machines]
        first = (0,) if self.fixed.starter else ()
        others = range(len(first), len(sites))
        criteria: list[Callable[[Site], float]] = [
            lambda site: sum(sum(t.sample) for t in site.times) / site.speed,
            lambda site: -min(site.up, site.down),
            lambda site: -site.memory,
        ]
        for size in range(0 if first else 1, len(others) + 1):
            orders: Iterable[Sequence[int]] = itertools.permutations(others, size)
            if len(others) > _ALL_ORDERS and size > 1:
                if size not in (2, 3, 4, 6, 8, len(others) // 2, len(others) - 1, len(others)):
                    continue
                best = [sorted(others, key=lambda k: by(sites[k]))[:size] for by in criteria]
                orders = [*best, *(sorted(some, key=lambda k: sites[k].up) for some in best)]
            yield from dict.fromkeys((*first, *order) for order in orders)

    def _estimate(self, candidate: Candidate) -> float:
        """Return the seconds of a step roughly, and faster than a simulation."""
        seconds = self.balancer.estimate(candidate)
        layout = candidate.layout
        sending = collections.defaultdict[int, float](float)
        rows = max(candidate.shares) * (1 - candidate.saving)
        ends = self._sites_of_stages(candidate, 0)
        for cut, (upper, lower) in zip(candidate.cuts, itertools.pairwise(ends), strict=True):
            edge = self.costs.edge(candidate.plan, cut, rows, first=False)
            for a, b, message in ((upper, lower, edge.forward), (lower, upper, edge.backward)):
                if message and a != b:
                    link_s = 8 * message.nbytes / self._rate(a, b)
                    sending[a] += link_s
                    seconds += link_s / candidate.microbatches + self.sites.latency[a][b]
        tied = (
            8 * self._tied(candidate) / self._rate(layout.order[0], layout.order[layout.ranks - 1])
        )
        return max([seconds, *sending.values()]) + tied

    def _sites_of_stages(self, candidate: Candidate, replica: int) -> list[int]:
        sites = enumerate(candidate.layout.of_replica(replica))
        owners = {stage: site for k, site in sites for stage in self.balancer.stages(candidate, k)}
        return [owners[stage] for stage in range(len(owners))]

    def _rate(self, source: int, target: int) -> float:
        sites = self.sites.sites
        return min(
            sites[source].up, sites[target].down, self.sites.rates.get((source, target), math.inf)
        )

    def _variants(self, candidate: Candidate) -> Iterator[Candidate]:
        """Yield a candidate with each plan and each exchange, at its best depth."""
        exchanges = [("", 0)]
        if candidate.layout.replicas > 1:
            exchanges = [] if self.fixed.every else [(spec, 1) for spec in self._exchanges]
            if not self._tied(candidate):
                exchanges.append((self._of_local_steps, self.fixed.every or _LOCAL_STEPS))
        for plan in self._plans_for(candidate):
            deep = self._deepened(replace(candidate, plan=plan))
            for spec, every in exchanges:
                yield self._with_waits(self._simulated(replace(deep, gradients=spec, every=every)))

    def _with_best_cuts(self, candidate: Candidate) -> Candidate:
        """Move the cuts block by block, as long as that saves time in a simulation.

        Balanced stages are not always best: a longer first stage works while the others drain.
        """
        best = self._deepened(candidate)
        for cut, direction in itertools.product(range(len(candidate.cuts)), (1, -1)):
            while True:
                stops = list(best.stops)
                stops[cut] += direction
                if any(first >= stop for first, stop in itertools.pairwise([0, *stops])):
                    break
                moved = self.balancer._fitted(replace(best, stops=tuple(stops)))
                if moved.missing:
                    break
                moved = self._simulated(moved)
                if moved.seconds * _WORTHWHILE > best.seconds:
                    break
                best = moved
        if best.stops == candidate.stops:
            return candidate
        return self.balancer._fitted(replace(best, ahead=candidate.ahead))

    def _deepened(self, candidate: Candidate) -> Candidate:
        """Let stages run further ahead as long as that fits and saves time."""
        best = self._simulated(candidate)
        for depth in _DEPTHS if candidate.ahead and not self.fixed.ahead else ():
            deeper = self.balancer._fitted(replace(candidate, ahead=depth))
            if depth >= 2 * candidate.microbatches or deeper.missing:
                break
            deeper = self._simulated(deeper)
            if deeper.seconds * _WORTHWHILE > best.seconds:
                break
            best = deeper
        return best

    def _simulated(self, candidate: Candidate) -> Candidate:
        """Fill in the seconds and bytes of the run, whose first epoch may send more."""
        work = self.work
        later, later_bytes = self._step(candidate)
        first = later
        first_bytes = later_bytes
        if candidate.cuts and candidate.plan != OFF and tw.scheme(candidate.plan[0]).has_first:
            first, first_bytes = self._step(candidate, first=True)
        early = min(work.steps, work.first_steps)
        return replace(
            candidate,
            step=later,
            seconds=early * first + (work.steps - early) * later,
            nbytes=early * first_bytes + (work.steps - early) * later_bytes,
        )

    def _with_waits(self, candidate: Candidate) -> Candidate:
        """Fill in the shares of a step that are due to bandwidth and to latency."""
        wide, _ = self._step(candidate, wide=True)
        near, _ = self._step(candidate, near=True)
        step = candidate.step or 1.0
        return replace(candidate, bytes_share=1 - wide / step, latency_share=1 - near / step)

    def _step(
        self, candidate: Candidate, first: bool = False, wide: bool = False, near: bool = False
    ) -> tuple[float, float]:
        """Return the seconds and the bytes of a step; see also ``Sites.network``."""
        layout = candidate.layout
        balancer = self.balancer
        times = []
        sent = 0.0
        spans = [span(candidate.stops, stage) for stage in range(len(candidate.stops))]
        for replica in range(layout.replicas):
            count = candidate.microbatches_of(replica)
            rows = candidate._rows(replica)
            sites = self._sites_of_stages(candidate, replica)
            stages = [*zip(sites, spans, strict=True)]
            compute = []
            for site, blocks in stages:
                recomputed = candidate._recomputed(layout.order.index(site))
                compute.append(balancer.compute(site, rows, blocks, recomputed))
            seconds = count * (compute[0].forward + compute[0].backward)
            if candidate.cuts:
                job = Job(
                    candidate.schedule,
                    layout.ranks,
                    count,
                    compute,
                    [
                        self.costs.edge(candidate.plan, cut, rows, first, ends)
                        for cut, ends in zip(candidate.cuts, itertools.pairwise(sites), strict=True)
                    ],
                    self.sites.network(layout.of_replica(replica), wide, near),
                    overhead=self.costs.overhead(candidate.plan, sites),
                    together=candidate.plan != OFF,
                    tied=self._tied(candidate),
                    ahead=candidate.ahead,
                )
                step = simulate(job._with_tokens(candidate.sizes) if candidate.sizes else job)
                seconds = step.seconds
                sent += sum(step.sent)
            times.append(seconds + max(itertools.starmap(balancer.update, stages)))
        waits = [0.0]
        for position in range(layout.ranks if candidate.every else 0):
            # Replicas exchange by a reduce-scatter and an all-gather.
            count = balancer.trained(
                [spans[stage] for stage in balancer.stages(candidate, position)]
            )
            nbytes = 2 * (1 - 1 / layout.replicas) * exchange(candidate.gradients).nbytes((count,))
            pairs = [*itertools.permutations(layout.order[position :: layout.ranks], 2)]
            rate = math.inf if wide else min(itertools.starmap(self._rate, pairs))
            latency = 0.0 if near else max(self.sites.latency[a][b] for a, b in pairs)
            waits.append((8 * nbytes / rate + 2 * latency) / candidate.every)
            sent += layout.replicas * nbytes / candidate.every
        return max(times) + max(waits), sent

    def _tied(self, candidate: Candidate) -> float:
        """Return the bytes of a step for the gradients that the first and the last rank share."""
        if not candidate.cuts or candidate.schedule in V_SHAPED:
            return 0.0
        return sum(map(tw.Plan(*candidate.plan).tied_exchange.nbytes, self.work.ties))
