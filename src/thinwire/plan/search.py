"""Search for the fastest plan: simulate a step of every layout over the machines, then vary the
schedule, micro-batches and schemes of the best layouts."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import thinwire as tw
from thinwire.data_parallel.exchanges import exchange
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.models.balance import balanced
from thinwire.pipeline.engine import check_microbatches
from thinwire.plan.sites import Site, Sites
from thinwire.plan.work import MachineCosts, Work
from thinwire.planning.simulation import Job, ReplicaExchange, SimulatedStep, simulate, with_depth
from thinwire.tasks.cuts import even, span

OFF = ("off", "off")
_EXACT = (OFF, ("raw", "raw"), ("bf16", "bf16"))
_SCHEDULES = ("Interleaved1F1B", "Ahead1F1B", "GPipe", "1F1B")
_V = "V1F1B"  # keeps the first and the last stage, which share parameters, in one process
_LOCAL_STEPS = 20
_ALL_ORDERS = 4  # up to this many machines, every order of every subset is tried
_REFINED = 6  # layouts whose schedule, micro-batches and schemes are varied
_TOLERANCE = 1.02  # plans whose times differ by less than this count as equally fast


@dataclass(frozen=True)
class Layout:
    """Machines in rank order; the machines of one replica are consecutive."""

    order: tuple[int, ...]
    replicas: int = 1

    @property
    def ranks(self) -> int:
        """Number of ranks in one replica."""
        return len(self.order) // self.replicas


@dataclass(frozen=True)
class Candidate:
    """A candidate plan and its simulated costs.

    ``cuts``: block counts after which the model is cut; empty for equal stages. ``every``: steps
    between exchanges of the replicas; 0 for a single replica. ``step``: seconds per step;
    ``seconds`` and ``nbytes``: of the whole run. ``bytes_share`` and ``latency_share``: the
    fractions of a step spent waiting for bandwidth and for latency.
    """

    layout: Layout
    schedule: str
    microbatches: int
    plan: tuple[str, str] = OFF
    gradients: str = ""
    every: int = 0
    cuts: tuple[int, ...] = ()
    step: float = math.inf
    seconds: float = math.inf
    nbytes: float = 0.0
    bytes_share: float = 0.0
    latency_share: float = 0.0

    @property
    def stages(self) -> int:
        """Number of pipeline stages in one replica."""
        return self.layout.ranks * (2 if self.schedule == _V else 1)

    @property
    def kind(self) -> str:
        """The kind of parallelism, as reports name it."""
        if len(self.layout.order) == 1:
            return "one machine"
        if self.layout.replicas == 1:
            return "pipeline"
        name = "local steps" if self.every > 1 else "data parallel"
        return name if self.layout.ranks == 1 else f"{name} × pipeline"

    @property
    def settings(self) -> dict[str, Any]:
        """The settings that make ``thinwire train`` follow this plan."""
        settings: dict[str, Any] = {"nproc": len(self.layout.order)}
        settings["pipeline.microbatches"] = self.microbatches
        if self.layout.ranks > 1:
            settings["pipeline.schedule"] = self.schedule
            settings |= {"forward": self.plan[0], "backward": self.plan[1]}
            settings |= {"pipeline.cuts": ",".join(map(str, self.cuts))} if self.cuts else {}
        if self.layout.replicas > 1:
            settings |= {"parallel.data": self.layout.replicas, "gradients": self.gradients}
            settings |= {"parallel.sync_every": self.every} if self.every > 1 else {}
        return settings


class Search:
    """Search for plans that train ``work`` on ``sites``.

    ``plans``: pairs of forward and backward schemes to try, ordered from most to fewest bytes.
    ``gradients``: the exchange between replicas; None tries several.
    """

    def __init__(
        self,
        work: Work,
        sites: Sites,
        plans: Sequence[tuple[str, str]],
        gradients: str | None = None,
    ) -> None:
        self.work, self.sites = work, sites
        self.plans = [*_EXACT, *plans]
        self._exchanges = ["raw", "bf16", DEFAULT] if gradients is None else [gradients]
        self.costs = MachineCosts(work)
        self._usual_plan = plans[0] if plans else _EXACT[-1]

    def ways(self, say: Callable[[str], None]) -> list[Candidate]:
        """Return the best candidates of each kind that fit into memory, fastest first."""
        layouts = list(self._layouts())
        say(f"{len(layouts)} layouts over {len(self.sites.sites)} machines")
        tried = [candidate for layout in layouts for candidate in self._first_candidates(layout)]
        # the best order of machines for each number of machines and replicas
        best: dict[tuple[Any, ...], Candidate] = {}
        for candidate in sorted(
            tried, key=lambda candidate: candidate.seconds * (_TOLERANCE if candidate.cuts else 1)
        ):
            layout = candidate.layout
            best.setdefault((len(layout.order), layout.replicas, candidate.every > 1), candidate)
        candidates = []
        best_by_kind = {candidate.kind: candidate for candidate in reversed(best.values())}
        for candidate in dict.fromkeys([*best_by_kind.values(), *list(best.values())[:_REFINED]]):
            say(f"a closer look at {candidate.kind} on {len(candidate.layout.order)}")
            candidates += list(self._variants(candidate))
        return sorted(candidates, key=lambda candidate: candidate.seconds)

    def chosen(self, candidates: Sequence[Candidate]) -> Candidate:
        """Return the simplest of the candidates that are about as fast as the fastest: one machine
        before several, less lossy before more."""
        limit = candidates[0].seconds * _TOLERANCE
        fast = [candidate for candidate in candidates if candidate.seconds <= limit]

        def complexity(candidate: Candidate) -> tuple[Any, ...]:
            exchanges = ["", *self._exchanges, FEEDBACK]
            loss_rank = self.plans.index(candidate.plan) + exchanges.index(candidate.gradients)
            is_distributed = len(candidate.layout.order) > 1
            return is_distributed, candidate.every > 1, loss_rank, candidate.seconds

        return min(fast, key=complexity)

    def _layouts(self) -> Iterator[Layout]:
        count = len(self.sites.sites)
        for site in range(count):
            yield Layout((site,))
        for size in range(2, count + 1):
            orders: Iterable[tuple[int, ...]] = itertools.permutations(range(count), size)
            if count > _ALL_ORDERS:
                if size not in (2, 3, 4, 6, 8, count // 2, count - 1, count):
                    continue
                orders = self._likely_orders(size)
            for order in orders:
                for replicas in range(1, size + 1):
                    if size % replicas == 0 and self.work.batch % replicas == 0:
                        yield Layout(order, replicas)

    def _likely_orders(self, size: int) -> set[tuple[int, ...]]:
        """Return promising orders of ``size`` machines: the fastest, the best connected, and those
        with the most memory."""
        sites = self.sites.sites
        criteria: list[Callable[[Site], float]] = [
            lambda site: site.speed,
            lambda site: min(site.up, site.down),
            lambda site: site.memory,
        ]
        orders = set()
        for criterion in criteria:
            chosen = sorted(range(len(sites)), key=lambda k: -criterion(sites[k]))[:size]
            by_up = sorted(chosen, key=lambda k: sites[k].up)
            orders |= {tuple(sorted(chosen)), tuple(by_up), tuple(reversed(by_up))}
        return orders

    def _first_candidates(self, layout: Layout) -> Iterator[Candidate]:
        """Simulate a layout under a typical plan, with equal stages and with balanced ones."""
        candidate = Candidate(layout, _SCHEDULES[0], self.work.microbatches)
        if layout.ranks > 1:
            candidate = replace(candidate, plan=self._usual_plan)
            for cuts in self._cuts(layout):
                yield from self._with_exchanges(replace(candidate, cuts=cuts))
        yield from self._with_exchanges(candidate)

    def _cuts(self, layout: Layout) -> set[tuple[int, ...]]:
        """Return cuts that balance the stages by the machines' speed, and by their memory."""
        work = self.work
        cuts: set[tuple[int, ...]] = set()
        if layout.ranks > len(work.blocks):
            return cuts
        sites = [self.sites.sites[site] for site in layout.order]
        positions = [sites[place :: layout.ranks] for place in range(layout.ranks)]
        rows = work.batch / layout.replicas / work.microbatches
        seconds = [work.compute(rows, range(k, k + 1)) for k in range(len(work.blocks))]
        balances = [
            (
                [block.forward + block.backward for block in seconds],
                [1 / min(site.speed for site in hosts) for hosts in positions],
            )
        ]
        if any(site.memory < math.inf for site in sites):
            needed = [work.memory(rows, range(k, k + 1), 1) for k in range(len(work.blocks))]
            balances.append(
                (needed, [1 / min(site.memory for site in hosts) for hosts in positions])
            )
        for cost, slowness in balances:
            stops = tuple(stop for _, stop in balanced(cost, layout.ranks, slowness))
            if stops != even(len(work.blocks), layout.ranks):
                cuts.add(stops[:-1])
        return cuts

    def _with_exchanges(self, candidate: Candidate) -> Iterator[Candidate]:
        """Simulate a candidate; replicas exchange after every step, and only every few steps."""
        layout = candidate.layout
        if layout.replicas > 1:
            yield from self._simulated(replace(candidate, gradients=FEEDBACK, every=_LOCAL_STEPS))
            candidate = replace(candidate, gradients=self._exchanges[-1], every=1)
        yield from self._simulated(candidate)

    def _variants(self, candidate: Candidate) -> Iterator[Candidate]:
        """For each plan and exchange, return the best schedule and number of micro-batches for this
        layout."""
        ranks = candidate.layout.ranks
        gradients = [candidate.gradients]
        if candidate.layout.replicas > 1:
            gradients = [*self._exchanges[:-1], candidate.gradients]
        plans, schedules = [OFF], [_SCHEDULES[0]]
        if ranks > 1:
            plans, schedules = self.plans, [*_SCHEDULES, _V] if self.work.ties else [*_SCHEDULES]
        for plan, spec in itertools.product(plans, gradients):
            variants = [
                timed
                for schedule in schedules
                for parts in self._microbatches(candidate)
                for timed in self._simulated(
                    replace(
                        candidate,
                        schedule=schedule,
                        microbatches=parts,
                        plan=plan,
                        gradients=spec,
                        cuts=() if schedule == _V else candidate.cuts,
                    )
                )
            ]
            if variants:
                best = min(variants, key=lambda candidate: candidate.seconds)
                yield self._with_shares(best)

    def _microbatches(self, candidate: Candidate) -> list[int]:
        usual, most = self.work.microbatches, self.work.batch // candidate.layout.replicas
        return [
            n for n in dict.fromkeys((usual, usual // 2, 2 * usual, 4 * usual)) if 1 <= n <= most
        ]

    def _simulated(self, candidate: Candidate) -> Iterator[Candidate]:
        """Simulate a candidate; yields nothing if it is invalid or does not fit into memory."""
        layout, work = candidate.layout, self.work
        rows = work.batch / layout.replicas / candidate.microbatches
        if rows < 1 or layout.ranks > candidate.microbatches or candidate.stages > len(work.blocks):
            return
        if layout.ranks > 1:
            try:
                check_microbatches(
                    candidate.schedule, candidate.stages, layout.ranks, candidate.microbatches
                )
            except ValueError:
                return
        later = self._step(candidate, rows, first=False)
        for place, site in enumerate(layout.order):
            stages_here = {place % layout.ranks, candidate.stages - 1 - place % layout.ranks}
            stages_here = stages_here if candidate.schedule == _V else {place % layout.ranks}
            needed = sum(
                work.memory(rows, self._blocks(candidate)[stage], later.in_flight[stage])
                for stage in stages_here
            )
            if needed > self.sites.sites[site].memory:
                return
        first = later
        if layout.ranks > 1 and isinstance(tw.Plan(*candidate.plan).schemes(0), tuple):
            first = self._step(candidate, rows, first=True)
        early = min(work.steps, work.first_steps)
        yield replace(
            candidate,
            step=later.seconds,
            seconds=early * first.seconds + (work.steps - early) * later.seconds,
            nbytes=early * sum(first.sent) + (work.steps - early) * sum(later.sent),
        )

    def _with_shares(self, candidate: Candidate) -> Candidate:
        """Fill in the shares of a step that are due to bandwidth and to latency."""
        if len(candidate.layout.order) == 1:
            return candidate
        rows = self.work.batch / candidate.layout.replicas / candidate.microbatches
        unlimited = self._step(candidate, rows, first=False, wide=True).seconds
        without_latency = self._step(candidate, rows, first=False, near=True).seconds
        return replace(
            candidate,
            bytes_share=1 - unlimited / candidate.step,
            latency_share=1 - without_latency / candidate.step,
        )

    def _blocks(self, candidate: Candidate) -> list[range]:
        """Return the range of blocks in each stage."""
        count = len(self.work.blocks)
        stops = (*candidate.cuts, count) if candidate.cuts else even(count, candidate.stages)
        return [span(stops, stage) for stage in range(candidate.stages)]

    def _step(
        self, candidate: Candidate, rows: float, first: bool, **network: bool
    ) -> SimulatedStep:
        layout, work, stages = candidate.layout, self.work, self._blocks(candidate)
        edges = [
            self.costs.edge(candidate.plan, blocks.stop, rows, first) for blocks in stages[:-1]
        ]
        speeds = [self.sites.sites[site].speed for site in layout.order]
        job = Job(
            candidate.schedule if layout.ranks > 1 else "GPipe",
            layout.ranks,
            candidate.microbatches,
            [work.compute(rows, blocks) for blocks in stages],
            edges,
            self.sites.network(layout.order, **network),
            replicas=layout.replicas,
            slowness=[1 / speed for speed in speeds],
            exchange=self._exchange(candidate),
            overhead=self.costs.overhead(candidate.plan),
            together=candidate.plan != OFF and layout.ranks > 1,
            tied=self._tied(candidate),
        )
        return simulate(with_depth(job))

    def _tied(self, candidate: Candidate) -> float:
        """Bytes per step for the gradients of parameters that the first and the last stage
        share."""
        if candidate.layout.ranks == 1 or candidate.schedule == _V:
            return 0.0
        return sum(map(tw.Plan(*candidate.plan).tied_exchange.nbytes, self.work.ties))

    def _exchange(self, candidate: Candidate) -> ReplicaExchange | None:
        """Return the traffic between replicas: a reduce-scatter and an all-gather of each rank's
        parameters."""
        count = candidate.layout.replicas
        if count == 1:
            return None
        nbytes = exchange(candidate.gradients).nbytes(
            (self.work.parameters // candidate.layout.ranks,)
        )
        return ReplicaExchange(2 * (count - 1) / count * nbytes, rounds=2, every=candidate.every)
