"""Searches for the fastest arrangement of a run on machines.

Every layout is balanced and estimated. The most promising ones are simulated, and the best of each
kind again with other schemes. A limit on the simulated work keeps a search of many machines short.
From about six machines on, the result can therefore be a few percent slower than the best layout.
"""

from __future__ import annotations

import collections
import copy
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import thinwire as tw
from thinwire.app.planning.arrange.balancing import Balancer
from thinwire.app.planning.arrange.candidates import OFF, Candidate, Constraints, Layout
from thinwire.app.planning.arrange.nearness import order_by_nearness
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.cache_room import CacheRoom, Holder
from thinwire.app.planning.estimate.step_time import build_row_cost
from thinwire.app.planning.estimate.work import ModelWorkload, PlanCosts
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.replication import V_SHAPED
from thinwire.app.planning.simulation.costs import RowCost, StepSpec
from thinwire.app.planning.simulation.run import SimulatedStep, simulate
from thinwire.app.tasks.cuts import stage_blocks
from thinwire.data_parallel.exchanges import exchange
from thinwire.data_parallel.reducer import FEEDBACK

#: The schemes without a loss worth mentioning. torch's own operations need batches of one shape.
EXACT = (OFF, ("raw", "raw"), ("bf16", "bf16"))
_LOCAL_STEPS = 20
#: Up to this many machines behind the first, every order of every subset is tried. More have too
#: many orders, so only the fastest, the best connected and the largest machines are tried, also in
#: the order that always leads to the nearest one, which passes through each office once.
_ALL_ORDERS = 3
_DEVICE_CHOICES = 9  # ways to use the devices of the machines that are tried for each order
_SIMULATED = 8  # candidates for each number of ranks and replicas
_FEW = 8  # With more devices, balancing takes much of the time, and a few layouts stand out.
_EFFORT = 80_000  # passes of a micro-batch through a rank that tuning simulates for few devices
_SIMULATIONS = 80  # Fewer steps are simulated where the effort would not last for so many.
_MESSAGE_BITS = 1e6  # A message of this size shows how near two machines are.
_DEPTHS = (3, 4, 6, 8, 12, 16, 32)
_MIN_SPEEDUP = 1.005  # Another depth or cut has to be so much faster.
#: Arrangements whose times differ by less count as equally fast, so that so small a gain does not
#: outweigh a simpler arrangement or more accurate codecs.
_TOLERANCE = 1.02
#: Links and timings vary, so finer codecs have to be as fast with this share of the bandwidth.
_BAD_DAY = 2 / 3


class Search:
    """Searches for arrangements that train ``work`` on ``sites``.

    Args:
        work: The workload.
        sites: The devices, with their times.
        plans: The pairs of forward and backward schemes to try, from most to fewest bytes.
        gradients: The exchange between replicas; None tries several.
        fixed: The choices that are made already.
        costs: The coding costs, if they have been measured.
        room: The space for the references of the default budgets; None has no limit.
    """

    def __init__(
        self,
        work: ModelWorkload,
        sites: Sites,
        plans: Sequence[tuple[str, str]],
        gradients: str | None = None,
        fixed: Constraints = Constraints(),  # noqa: B008  a tuple
        costs: PlanCosts | None = None,
        room: CacheRoom | None = None,
    ) -> None:
        self.work = work
        self.sites = sites
        self.plans = plans
        self.fixed = fixed
        self._exchanges = ["raw", "bf16", work.exchange] if gradients is None else [gradients]
        self._local_exchange = gradients or FEEDBACK
        self.balancer = Balancer(work, sites, fixed)
        self.costs = costs or PlanCosts(work)
        self.room = room
        self._simulated: dict[str, SimulatedStep] = {}
        self._effort = self._full_effort = round(_EFFORT * min(1, _FEW / len(sites.sites)) ** 2)

    def constrain(self, **choices: Any) -> Search:
        """Return the same search with other ``Constraints``."""
        search = copy.copy(self)
        search.fixed = self.fixed._replace(**choices)
        search.balancer = Balancer(self.work, self.sites, search.fixed)
        return search

    def find_closest_fit(self) -> Candidate | None:
        """Return a candidate that fits into memory, or else the one that lacks least."""
        best = None
        layouts = self._iter_layouts(self.fixed.starter)
        for layout in sorted(layouts, key=lambda x: (x.replicas, -len(x.order))):
            for candidate in self.balancer.iter_candidates(layout):
                if not candidate.missing:
                    return candidate
                if best is None or candidate.missing < best.missing:
                    best = candidate
        return best

    def find_candidates(self) -> list[Candidate]:
        """Return the best candidates of each kind that fit into memory, the fastest first."""
        self._effort = self._full_effort
        return self._tune_fastest(self._list_kinds(self._iter_layouts(self.fixed.starter)))

    def add_other_starts(self, ways: Sequence[Candidate]) -> list[Candidate]:
        """Add the ways in which another machine trains alone, or an unlike one comes first."""
        unnamed = [replace(site, name="") for site in self.sites.sites]
        # A machine that relays links has to stay the first, since others can reach only it.
        may_move = len(self.sites.machines) <= _FEW and not self.sites.uplink.users
        firsts = [may_move and site != unnamed[0] for site in unnamed]
        moved = (layout for layout in self._iter_layouts(starter=False) if layout.order[0])
        layouts = [x for x in moved if firsts[x.order[0]] or self._count_machines(x) == 1]
        others = self._tune_fastest(self._list_kinds(layouts))
        return sorted([*ways, *others], key=lambda candidate: candidate.seconds)

    def reconsider(self, candidates: Sequence[Candidate]) -> Candidate:
        """Return the best way with the layouts that a search with other links or disks found."""
        by_layout = {x.layout: x for x in reversed(candidates)}
        kinds = ([replace(x, plan=self._allowed_plans(x)[-1])] for x in by_layout.values())
        return self.choose_simplest(self._tune_fastest(kinds))

    def _list_kinds(self, layouts: Iterable[Layout]) -> Iterator[list[Candidate]]:
        """Yield the candidates that fit of each kind, in the order of their estimates."""
        promising = collections.defaultdict(list)
        for layout in layouts:
            alone = layout.order[0] if len(layout.order) == 1 else None
            for candidate in self.balancer.iter_candidates(layout):
                if not candidate.missing:
                    usual = replace(candidate, plan=self._allowed_plans(candidate)[-1])
                    promising[len(layout.order), layout.replicas, alone].append(usual)
        for fitting in promising.values():
            candidates = [x for x in fitting if not self._is_serial_by_chance(x)] or fitting
            yield sorted(candidates, key=self._estimate_step_time)

    def _tune_fastest(self, kinds: Iterable[Sequence[Candidate]]) -> list[Candidate]:
        """Tune the most promising kinds while the effort lasts; return their ways by speed."""
        tuned: list[Candidate] = []
        reported: set[object] = set()
        for candidates in sorted(kinds, key=lambda kind: self._estimate_whole_step(kind[0])):
            best = candidates[0]
            # Reports name the fastest of each parallelism, and the fastest on all machines.
            groups = {best.kind, self._count_machines(best.layout) == len(self.sites.machines)}
            if self._effort > 0 or not best.cuts or groups - reported:
                tuned.append(self._tune_kind(candidates) if self._effort > 0 else best)
            reported |= groups
        self._effort = max(self._effort, self._full_effort // 2)  # The fastest try all codecs.
        ways: list[Candidate] = []
        for best in sorted(tuned, key=lambda x: self.simulate_run(self._make_lean(x)).seconds):
            plans = self._allowed_plans(best) if self._effort > 0 else ()
            variants = [self._tune_depth(replace(best, plan=plan)) for plan in plans]
            ways += itertools.chain(*map(self._iter_exchanges, variants or [best]))
        return sorted(ways, key=lambda candidate: candidate.seconds)

    def _tune_kind(self, candidates: Sequence[Candidate]) -> Candidate:
        # Small micro-batches need a greater depth than large ones to show their speed.
        tried = itertools.takewhile(lambda _: self._effort > 0, candidates[:_SIMULATED])
        best = min(tried, key=self._simulate_best_depth)
        tuned = self._tune_cuts(best)
        rival = next((x for x in candidates if not x.is_serial), None)
        if best.is_serial and rival:  # Two micro-batches overlap best with a long first stage.
            tuned = min(tuned, self._tune_cuts(rival), key=self._simulate_best_depth)
        return tuned

    def _count_machines(self, layout: Layout) -> int:
        return sum(not self.sites.sites[site].index for site in layout.order)

    def choose_simplest(self, candidates: Sequence[Candidate]) -> Candidate:
        """Return the simplest of the candidates that are about as fast as the fastest.

        Fewer machines are preferred, and then less lossy codecs. Local steps change the result, so
        they are chosen only on request.
        """
        allowed = [option for option in candidates if option.every <= 1 or self.fixed.every]
        fast = [option for option in allowed if option.seconds <= allowed[0].seconds * _TOLERANCE]
        fewest = min(len(option.layout.order) for option in fast)
        fast = [option for option in fast if len(option.layout.order) == fewest]
        slowed = [self.simulate_run(option, _BAD_DAY).seconds for option in fast]
        limit = min(slowed) * _TOLERANCE
        steady = [option for option, seconds in zip(fast, slowed, strict=True) if seconds <= limit]
        plans = [OFF, *self.plans]
        exchanges = ["", *self._exchanges, self._local_exchange]

        def complexity(candidate: Candidate) -> tuple[int, float]:
            loss = plans.index(candidate.plan) + exchanges.index(candidate.gradients)
            return loss, candidate.seconds

        return min(steady, key=complexity)

    def _is_serial_by_chance(self, candidate: Candidate) -> bool:
        """Return whether the stages of a candidate take turns, on timings that are in doubt."""
        return candidate.is_serial and self.balancer.has_busy_site(candidate)

    def _simulate_best_depth(self, candidate: Candidate) -> float:
        return self._tune_depth(candidate).seconds

    def _allowed_plans(self, candidate: Candidate) -> Sequence[tuple[str, str]]:
        """Return the plans whose bits suit a candidate's links and disks; one is the user's."""
        if not candidate.cuts:
            return [OFF]
        ends = itertools.pairwise(self._stage_sites(candidate, 0))
        links = sum(upper != lower for upper, lower in ends)
        plans = [plan for plan in self.plans if budgets.suits_links(plan[0], links)] or self.plans
        replicas = candidate.layout.replicas
        if self.room is None or self.room.is_worth_caching(self.list_holders(candidate), replicas):
            return plans
        return [plan for plan in plans if not budgets.is_caching_budget(plan[0])] or plans

    def list_holders(self, candidate: Candidate) -> list[Holder]:
        """Return the ranks of a candidate, with their ends of links."""
        machines = {site: k for k, machine in enumerate(self.sites.machines) for site in machine}
        layout = candidate.layout
        links = [*itertools.pairwise(self._stage_sites(candidate, 0))]
        holders = []
        for rank, spans in enumerate(self.balancer.list_spans(candidate)):
            ends = sum(link.count(layout.order[rank % layout.ranks]) == 1 for link in links)
            share = sum(map(len, spans)) / candidate.stops[-1]
            holders.append(Holder(machines[layout.order[rank]], ends, share))
        return holders

    def _iter_layouts(self, starter: bool) -> Iterator[Layout]:
        """Yield the layouts; each machine takes part with its first devices, or not at all."""
        fixed = self.fixed
        machines = self.sites.machines
        seen = set()
        for order in self._iter_machine_orders((0,) if starter else ()):
            # A machine uses all its devices, all but one, or one.
            counts = [
                sorted({len(machines[k]), max(1, len(machines[k]) - 1), 1}, reverse=True)
                for k in order
            ]
            for used in itertools.islice(itertools.product(*counts), _DEVICE_CHOICES):
                sites = tuple(s for k, n in zip(order, used, strict=True) for s in machines[k][:n])
                for replicas in range(1, len(sites) + 1):
                    can_sync = replicas > 1 or not fixed.every
                    is_allowed = can_sync and fixed.replicas in (None, replicas)
                    is_allowed &= fixed.ranks in (None, len(sites) // replicas)
                    is_allowed &= not (self.work.has_images and replicas > 1 and len(order) > 1)
                    # Without a pipeline, the order of the sites makes no difference.
                    key = frozenset(sites) if replicas == len(sites) else (sites, replicas)
                    if len(sites) % replicas == 0 and is_allowed and key not in seen:
                        seen.add(key)
                        yield Layout(sites, replicas)

    def _iter_machine_orders(self, first: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        """Yield orders of machines that begin with ``first``. Of many, only the fastest, the best
        connected, the largest and the nearest are tried."""
        machines = self.sites.machines
        sites = [self.sites.sites[machine[0]] for machine in machines]
        others = [k for k in self.fixed.machines or range(len(sites)) if k not in first]
        fewest = len(others) if self.fixed.machines or self.fixed.uses_all else 1 - len(first)
        criteria: list[Callable[[Site], float]] = [
            lambda site: sum(sum(t.sample) for t in site.times) / site.speed,
            lambda site: -min(site.up, site.down),
            lambda site: -site.memory,
        ]
        ranked = [sorted(others, key=lambda k: score(sites[k])) for score in criteria]

        @functools.cache
        def distance(one: int, other: int) -> float:
            a = machines[one][0]
            b = machines[other][0]
            rate = min(self._bandwidth(a, b), self._bandwidth(b, a))
            return self.sites.latency[a][b] + _MESSAGE_BITS / rate

        def chain(subset: Sequence[int]) -> list[int]:
            return order_by_nearness([*first, *subset], distance)[len(first) :]

        for size in range(fewest, len(others) + 1):
            orders: Iterable[Sequence[int]] = itertools.permutations(others, size)
            if len(others) > _ALL_ORDERS and size > 1:
                sizes = 2, 3, 4, 6, 8, len(others) // 2, len(others) - 1, len(others)
                if size not in sizes and size + len(first) not in (12, 16, 32, 64):
                    continue
                best = [order[:size] for order in ranked]
                orders = [*best, *(sorted(subset, key=lambda k: sites[k].up) for subset in best)]
                orders += [*map(chain, best), chain(ranked[0])[:size]]
            yield from dict.fromkeys((*first, *order) for order in orders)

    def _make_lean(self, candidate: Candidate) -> Candidate:
        """Return a candidate whose replicas exchange the fewest bytes."""
        every = (self.fixed.every or 1) if candidate.layout.replicas > 1 else 0
        return replace(candidate, gradients=self._exchanges[-1], every=every)

    def _estimate_whole_step(self, candidate: Candidate) -> float:
        exchange_s, _ = self._estimate_exchange(self._make_lean(candidate))
        return self._estimate_step_time(candidate) + exchange_s

    def _estimate_step_time(self, candidate: Candidate) -> float:
        """Return the seconds of a step roughly, and faster than a simulation."""
        seconds = self.balancer.estimate_step_time(candidate)
        layout = candidate.layout
        sending = collections.defaultdict[int, float](float)
        relayed = 0.0  # bits
        rows = max(candidate.shares) * (1 - candidate.saving)
        ends = self._stage_sites(candidate, 0)
        for cut, (upper, lower) in zip(candidate.cuts, itertools.pairwise(ends), strict=True):
            edge = self.costs.build_edge_cost(candidate.plan, cut, rows, first=False)
            for a, b, message in ((upper, lower, edge.forward), (lower, upper, edge.backward)):
                if message and a != b:
                    link_s = 8 * message.nbytes / self._bandwidth(a, b)
                    sending[a] += link_s
                    if (a, b) in self.sites.uplink.users:
                        relayed += layout.replicas * 8 * message.nbytes
                    seconds += link_s / candidate.microbatches + self.sites.latency[a][b]
        first, last = layout.order[0], layout.order[layout.ranks - 1]
        tied_rate = self._bandwidth(first, last)
        tied_rows = self._tied_rows(candidate, rows)
        if tied_rows is not None:
            count = tied_rows.count_rows(1)
            sending[first] += 8 * count * tied_rows.gradient_bytes / tied_rate
            sending[last] += 8 * count * tied_rows.row_bytes / self._bandwidth(last, first)
        tied_s = 8 * self._tied_bytes(candidate) / tied_rate
        return max([seconds, relayed / self.sites.uplink.rate, *sending.values()]) + tied_s

    def _stage_sites(self, candidate: Candidate, replica: int) -> list[int]:
        sites = enumerate(candidate.layout.replica_sites(replica))
        owners = {
            stage: site for k, site in sites for stage in self.balancer.stages_at(candidate, k)
        }
        return [owners[stage] for stage in range(len(owners))]

    def _bandwidth(self, source: int, target: int) -> float:
        sites = self.sites.sites
        link_rate = self.sites.rates.get((source, target), math.inf)
        return min(sites[source].up, sites[target].down, link_rate)

    def _iter_exchanges(self, candidate: Candidate) -> Iterator[Candidate]:
        """Yield a candidate with each exchange, and with its times."""
        exchanges = [("", 0)]
        if candidate.layout.replicas > 1:
            exchanges = [] if self.fixed.every else [(spec, 1) for spec in self._exchanges]
            if not self._has_ties_across_ranks(candidate):
                exchanges.append((self._local_exchange, self.fixed.every or _LOCAL_STEPS))
        for spec, every in exchanges:
            variant = replace(candidate, gradients=spec, every=every)
            yield self._add_network_time_shares(self.simulate_run(variant))

    def _tune_cuts(self, candidate: Candidate) -> Candidate:
        """Move the cuts block by block, as long as that saves time in a simulation.

        Balanced stages are not always best: a longer first stage works while the others drain.
        """
        if self.balancer.has_busy_site(candidate):
            return candidate
        best = self._tune_depth(candidate)
        for cut, direction in itertools.product(range(len(candidate.cuts)), (1, -1)):
            while self._effort > 0:
                stops = list(best.stops)
                stops[cut] += direction
                ends = [self.work.first_blocks - 1, *stops]
                if any(first >= stop for first, stop in itertools.pairwise(ends)):
                    break
                moved = self.balancer.fit_recompute(replace(best, stops=tuple(stops)))
                if moved.missing:
                    break
                moved = self.simulate_run(moved)
                if moved.seconds * _MIN_SPEEDUP > best.seconds:
                    break
                best = moved
        if best.stops == candidate.stops:
            return candidate
        return self.balancer.fit_recompute(replace(best, ahead=candidate.ahead))

    def _tune_depth(self, candidate: Candidate) -> Candidate:
        """Let stages run further ahead as long as that fits and saves time."""
        best = self.simulate_run(candidate)
        for depth in _DEPTHS if candidate.ahead and not self.fixed.ahead else ():
            deeper = self.balancer.fit_recompute(replace(candidate, ahead=depth))
            if depth >= 2 * candidate.microbatches or deeper.missing:
                break
            deeper = self.simulate_run(deeper)
            if deeper.seconds * _MIN_SPEEDUP > best.seconds:
                break
            best = deeper
        return best

    def simulate_run(self, candidate: Candidate, widening: float = 1.0) -> Candidate:
        """Fill in the seconds and bytes of the run, whose first epoch may send more."""
        work = self.work
        cached = 1.0
        if self.room is not None and budgets.is_caching_budget(candidate.plan[0]):
            holders = self.list_holders(candidate)
            cached = self.room.estimate_share(holders, candidate.layout.replicas)
        candidate = replace(candidate, cached=cached)
        later, later_bytes = self._simulate_step(candidate, widening=widening)
        first = later
        first_bytes = later_bytes
        if candidate.cuts and candidate.plan != OFF and tw.scheme(candidate.plan[0]).has_first:
            first, first_bytes = self._simulate_step(candidate, first=True, widening=widening)
        early = min(work.steps, work.first_steps)
        return replace(
            candidate,
            step=later,
            seconds=early * first + (work.steps - early) * later,
            nbytes=early * first_bytes + (work.steps - early) * later_bytes,
        )

    def _add_network_time_shares(self, candidate: Candidate) -> Candidate:
        """Fill in the shares of a step that are due to bandwidth and to latency."""
        wide, _ = self._simulate_step(candidate, widening=math.inf)
        near, _ = self._simulate_step(candidate, no_latency=True)
        step = candidate.step or 1.0
        return replace(candidate, bytes_share=1 - wide / step, latency_share=1 - near / step)

    def _simulate_step(
        self,
        candidate: Candidate,
        first: bool = False,
        widening: float = 1.0,
        no_latency: bool = False,
    ) -> tuple[float, float]:
        """Return the seconds and the bytes of a step; see also ``Sites.to_network``."""
        layout = candidate.layout
        balancer = self.balancer
        times = []
        sent = 0.0
        spans = [stage_blocks(candidate.stops, stage) for stage in range(len(candidate.stops))]
        for replica in range(layout.replicas):
            count = candidate.num_microbatches(replica)
            rows = candidate.mean_rows(replica)
            sites = self._stage_sites(candidate, replica)
            stages = [*zip(sites, spans, strict=True)]
            compute = []
            for site, blocks in stages:
                recomputed = candidate.recomputed_share(layout.order.index(site))
                compute.append(balancer.estimate_pass_times(site, rows, blocks, recomputed))
            seconds = count * (compute[0].forward + compute[0].backward)
            if candidate.cuts:
                job = StepSpec(
                    candidate.schedule,
                    layout.ranks,
                    count,
                    compute,
                    [
                        self.costs.build_edge_cost(
                            candidate.plan, cut, rows, first, ends, candidate.cached
                        )
                        for cut, ends in zip(candidate.cuts, itertools.pairwise(sites), strict=True)
                    ],
                    self.sites.to_network(
                        layout.replica_sites(replica), widening, no_latency, layout.replicas
                    ),
                    overhead=self.costs.step_overhead(candidate.plan, sites),
                    syncs_result=candidate.plan != OFF,
                    tied=self._tied_bytes(candidate),
                    ahead=candidate.ahead,
                    rows=self._tied_rows(candidate, rows),
                )
                step = self._simulate_job(job, candidate.steps)
                seconds = step.seconds
                sent += sum(step.sent)
            times.append(seconds + max(itertools.starmap(balancer.optimizer_time, stages)))
        exchange_s, exchanged = self._estimate_exchange(candidate, widening, no_latency)
        return max(times) + exchange_s, sent + exchanged

    def _simulate_job(self, job: StepSpec, steps: Sequence[Sequence[int]]) -> SimulatedStep:
        passes = job.ranks * job.microbatches
        job = job.resize_microbatches(steps[: max(1, self._full_effort // _SIMULATIONS // passes)])
        key = repr(job)  # Replicas and exchanges often have the same job.
        if key not in self._simulated:
            self._simulated[key] = simulate(job)
            self._effort -= passes * max(1, len(job.sizes))
        return self._simulated[key]

    def _estimate_exchange(
        self, candidate: Candidate, widening: float = 1.0, no_latency: bool = False
    ) -> tuple[float, float]:
        """Return the seconds and the bytes that the exchange of the replicas adds to a step."""
        layout = candidate.layout
        balancer = self.balancer
        waits = [0.0]
        sent = 0.0
        uplink = self.sites.uplink
        relayed = 0.0  # bytes, of the exchanges of all stages so far
        by_position = balancer.list_spans(candidate)[: layout.ranks] if candidate.every else ()
        for position, held in enumerate(by_position):
            # Replicas exchange by a reduce-scatter and an all-gather.
            count = balancer.count_trainable(held) - balancer.count_borrowed(held)
            nbytes = 2 * (1 - 1 / layout.replicas) * exchange(candidate.gradients).nbytes((count,))
            pairs = [*itertools.permutations(layout.order[position :: layout.ranks], 2)]
            rate = widening * min(itertools.starmap(self._bandwidth, pairs))
            latency = 0.0 if no_latency else max(self.sites.latency[a][b] for a, b in pairs)
            relayed += nbytes * len(uplink.users.intersection(pairs)) / (layout.replicas - 1)
            seconds = max(8 * nbytes / rate, 8 * relayed / (widening * uplink.rate))
            waits.append((seconds + 2 * latency) / candidate.every)
            sent += layout.replicas * nbytes / candidate.every
        return max(waits), sent

    def _has_ties_across_ranks(self, candidate: Candidate) -> bool:
        return bool(self.work.ties and candidate.cuts) and candidate.schedule not in V_SHAPED

    def _tied_rows(self, candidate: Candidate, rows: float) -> RowCost | None:
        """Return the rows of a tied embedding that are sent, for ``rows`` samples a pass."""
        if self.work.embedding is None or not self._has_ties_across_ranks(candidate):
            return None
        tokens = rows * self.work.blocks[0].shape[0]
        return build_row_cost(self.work.embedding, tw.Plan(*candidate.plan), tokens)

    def _tied_bytes(self, candidate: Candidate) -> float:
        """Return the bytes of a step for the gradients that the first and the last rank share."""
        if not self._has_ties_across_ranks(candidate):
            return 0.0
        summed = [*self.work.ties]
        if self.work.embedding is not None:
            summed.remove(self.work.embedding)
        return sum(map(tw.Plan(*candidate.plan).tied_exchange.nbytes, summed))
