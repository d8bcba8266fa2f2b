"""Gives each device of a layout the blocks and the samples that suit its speed and its memory."""

from __future__ import annotations

import functools
import heapq
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import thinwire as tw
from thinwire.pipeline.ahead_schedule import AHEAD, USUAL_DEPTH
from thinwire.pipeline.engine import check_microbatches
from thinwire.plan.candidates import Candidate, Fixed, Layout
from thinwire.plan.sites import Sites
from thinwire.plan.work import Work
from thinwire.planning import memory
from thinwire.planning.placement import V
from thinwire.planning.simulation import Compute
from thinwire.resolving.replication import V_SHAPED
from thinwire.tasks.base import Activations, Load
from thinwire.tasks.cuts import even, span

_MOST_MICROBATCHES = 64  # unless no fewer fit
_stages_of_rank = functools.cache(tw.stages_of_rank)


class Balancer:
    """Makes the candidates for layouts of ``sites``, with their memory but without their times."""

    def __init__(self, work: Work, sites: Sites, fixed: Fixed) -> None:
        self.work, self.sites, self.fixed = work, sites.sites, fixed
        self._weights = [0, *itertools.accumulate(block.weights for block in work.blocks)]
        self._trained = [0, *itertools.accumulate(block.parameters for block in work.blocks)]
        self._activations = functools.cache(self._stage_activations)
        self._of_blocks = functools.cache(lambda load: [b.activations(load) for b in work.blocks])
        self._sums = [
            [
                [0.0, *itertools.accumulate(x / site.speed for x in column)]
                for column in zip(
                    *((*t.fixed, *t.sample, t.update) for t in site.times), strict=True
                )
            ]
            or [[*range(len(work.blocks) + 1)]] * 5  # Before they are timed, all blocks are alike.
            for site in self.sites
        ]

    def compute(self, site: int, rows: float, blocks: range, recompute: bool) -> Compute:
        """Return the seconds of some blocks for a micro-batch of ``rows`` samples."""
        a, b, c, d, _ = (sums[blocks.stop] - sums[blocks.start] for sums in self._sums[site])
        return Compute(a + rows * c, b + rows * d + recompute * (a + rows * c))

    def update(self, site: int, blocks: range) -> float:
        """Return the seconds of the optimizer's step for some blocks."""
        return self._sums[site][4][blocks.stop] - self._sums[site][4][blocks.start]

    def trained(self, spans: Sequence[range]) -> int:
        """Return the trainable parameters of a process that has these blocks."""
        count = sum(self._trained[blocks.stop] - self._trained[blocks.start] for blocks in spans)
        return count - self._has_both_ends(spans) * sum(map(math.prod, self.work.ties))

    def _has_both_ends(self, spans: Sequence[range]) -> bool:
        return spans[0].start == 0 and spans[-1].stop == len(self.work.blocks)

    def _stage_activations(self, load: Load, blocks: range) -> Activations:
        own = self._of_blocks(load)[blocks.start : blocks.stop]
        return Activations(sum(x.held for x in own), own[-1].boundary, max(x.passing for x in own))

    @staticmethod
    def stages(candidate: Candidate, position: int) -> Sequence[int]:
        """Return the stages of the process at a position in its pipeline."""
        ranks = candidate.layout.ranks
        return _stages_of_rank(candidate.schedule, position, ranks, len(candidate.stops))

    def needs(self, candidate: Candidate) -> list[memory.Need]:
        """Return the memory of each rank."""
        work, layout, needs = self.work, candidate.layout, []
        for rank, site in enumerate(self.sites[k] for k in layout.order):
            replica, position = divmod(rank, layout.ranks)
            count, stages = candidate.microbatches_of(replica), self.stages(candidate, position)
            rows, spans = (
                -(-candidate.shares[replica] // count),
                [span(candidate.stops, s) for s in stages],
            )
            load = Load(
                rows,
                work.extent.longest,
                site.is_mixed,
                candidate.recompute,
                work.extent.most_trained,
            )
            shape = layout.ranks, len(candidate.stops), count
            held = [
                (
                    self._activations(load, blocks),
                    memory.held_at_once(candidate.schedule, candidate.ahead, stage, *shape),
                )
                for stage, blocks in zip(stages, spans, strict=True)
            ]
            weights = sum(
                self._weights[blocks.stop] - self._weights[blocks.start] for blocks in spans
            )
            weights -= self._has_both_ends(spans) * work.shared
            kind = site.device.partition(":")[0]
            needs.append(
                memory.combined(
                    weights, self.trained(spans), work.state, held, kind, self.fixed.offload
                )
            )
        return needs

    def missing(self, candidate: Candidate) -> float:
        """Return the bytes that the devices of a candidate lack."""
        pairs = zip(self.needs(candidate), candidate.layout.order, strict=True)
        return sum(max(0, need.total - self.sites[site].memory) for need, site in pairs)

    def busy(self, candidate: Candidate) -> list[float]:
        """Return the seconds that each rank computes in a step."""
        layout, seconds = candidate.layout, []
        for rank, site in enumerate(layout.order):
            replica, position = divmod(rank, layout.ranks)
            count = candidate.microbatches_of(replica)
            spans = (span(candidate.stops, stage) for stage in self.stages(candidate, position))
            rows = candidate.shares[replica] / count
            passes = (self.compute(site, rows, blocks, candidate.recompute) for blocks in spans)
            seconds.append(count * sum(one.forward + one.backward for one in passes))
        return seconds

    def estimate(self, candidate: Candidate) -> float:
        """Return the seconds of a step if links took no time."""
        busy, ranks, count = self.busy(candidate), candidate.layout.ranks, candidate.microbatches
        pipelines = (busy[first : first + ranks] for first in range(0, len(busy), ranks))
        return max(max(own) + (sum(own) - max(own)) / count for own in pipelines)

    def candidates(self, layout: Layout) -> Iterator[Candidate]:
        """Yield the candidates of a layout for each size of micro-batch, also those that don't fit.

        A lower depth and activation checkpointing are tried only where memory limits the cuts.
        """
        fixed, work = self.fixed, self.work
        recomputes = (
            [False, True][: 1 + work.can_recompute]
            if fixed.recompute is None
            else [fixed.recompute]
        )
        has_fit = False
        for shares, count in self._batches(layout):
            if has_fit and count > _MOST_MICROBATCHES:
                return
            for schedule, stages in self._schedules(layout, count):
                depths: Sequence[int | None] = [None]
                if schedule == AHEAD and stages == layout.ranks:
                    depths = [fixed.ahead] if fixed.ahead else [USUAL_DEPTH, 1][: 1 + (count > 2)]
                best = Candidate(layout, schedule, count, shares, even(len(work.blocks), stages))
                best = self._cut(best, lambda candidate: 0.0)
                for recompute, depth in itertools.product(recomputes, depths):
                    candidate = replace(best, recompute=recompute, ahead=depth)
                    if is_limited := self.missing(candidate):
                        candidate = self._cut(candidate, self.missing)
                    yield (candidate := replace(candidate, missing=self.missing(candidate)))
                    has_fit |= not candidate.missing
                    if not is_limited:
                        break

    def _batches(self, layout: Layout) -> Iterator[tuple[tuple[int, ...], int]]:
        """Yield the shares of the replicas, each time with more micro-batches."""
        work, fixed, seen = self.work, self.fixed.microbatches, set()
        counts = sorted(
            {n << shift for n in (1, 3) for shift in range(work.batch.bit_length() + 1)}
        )
        for count in [fixed] if fixed else counts:
            least = work.least_rows * (count if layout.ranks > 1 else 1)
            if not fixed and least * layout.replicas > work.batch:
                count = work.batch // layout.replicas // work.least_rows
                least = work.least_rows * count
            if not count or least * layout.replicas > work.batch:
                continue
            shares = self._shares(layout, least, max(1, work.batch / layout.replicas / count))
            most = max(shares) // work.least_rows
            if (found := (shares, min(count, most))) not in seen and most >= (fixed or 1):
                seen.add(found)
                yield found

    def _shares(self, layout: Layout, least: int, rows: float) -> tuple[int, ...]:
        """Give each sample to the replica that is done with it first."""
        whole, rates = range(len(self.work.blocks)), []
        for replica in range(layout.replicas):
            passes = [self.compute(site, rows, whole, False) for site in layout.of_replica(replica)]
            rates.append(sum(1 / (one.forward + one.backward or 1e-9) for one in passes))
        shares = [least] * layout.replicas
        turns = [((least + 1) / rate, replica) for replica, rate in enumerate(rates)]
        heapq.heapify(turns)
        for _ in range(self.work.batch - sum(shares)):
            replica = turns[0][1]
            shares[replica] += 1
            heapq.heapreplace(turns, ((shares[replica] + 1) / rates[replica], replica))
        return tuple(shares)

    def _schedules(self, layout: Layout, count: int) -> Iterator[tuple[str, int]]:
        """Yield the schedules that take so many micro-batches, each with its number of stages."""
        if layout.ranks == 1:
            yield "Interleaved1F1B", 1
            return
        fixed, is_tied = self.fixed, bool(self.work.ties)
        usual = [AHEAD, "1F1B"] * (not (is_tied and fixed.every)) + [V] * is_tied
        has_usual = False
        for name in [fixed.schedule] if fixed.schedule else [AHEAD] if fixed.ahead else usual:
            stages = layout.ranks * (2 if name in V_SHAPED else 1)
            try:
                check_microbatches(name, stages, layout.ranks, count)
            except ValueError:
                continue
            if stages <= len(self.work.blocks) and not (name == "1F1B" and has_usual):
                has_usual = True
                yield name, stages

    def _cut(self, candidate: Candidate, missing: Callable[[Candidate], float]) -> Candidate:
        """Move blocks between stages until the least memory is missing, and then the least time
        is needed. The slowest ranks are relieved first, since several may hold up a step."""
        costs: list[Callable[[Candidate], object]] = [
            lambda one: (missing(one), sorted(self.busy(one), reverse=True)),
            lambda one: (missing(one), self.estimate(one)),
        ]
        for cost in costs if candidate.cuts else ():
            candidate = _descend(candidate, cost)
        return candidate


def _descend(candidate: Candidate, cost: Callable[[Candidate], Any]) -> Candidate:
    """Move one block at a time from a stage to another, as long as that lowers ``cost``."""
    least, moves = cost(candidate), [*itertools.permutations(range(len(candidate.stops)), 2)]
    has_moved = True
    while has_moved:
        has_moved = False
        for source, target in moves:
            while len(span(candidate.stops, source)) > 1:
                stops = (n + (k >= target) - (k >= source) for k, n in enumerate(candidate.stops))
                if (found := cost(moved := replace(candidate, stops=tuple(stops)))) >= least:
                    break
                candidate, least, has_moved = moved, found, True
    return candidate
