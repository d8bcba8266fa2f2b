"""Gives each device of a layout the blocks and the samples that suit its speed and its memory."""

from __future__ import annotations

import functools
import heapq
import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import thinwire as tw
from thinwire.app.planning.arrange.candidates import Candidate, Constraints, Layout
from thinwire.app.planning.arrange.cuts import Cutter, Spans
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.estimate.work import BlockTiming, ModelWorkload
from thinwire.app.planning.resolve.placement import V_SCHEDULE
from thinwire.app.planning.resolve.replication import V_SHAPED
from thinwire.app.planning.simulation.costs import StageTimes
from thinwire.app.tasks.base import ActivationBytes, MicrobatchSpec
from thinwire.app.tasks.cuts import even_stage_ends, stage_blocks
from thinwire.app.tasks.microbatches import Microbatching, round_up_microbatches
from thinwire.pipeline.ahead_schedule import AHEAD, USUAL_DEPTH
from thinwire.pipeline.engine import check_microbatches
from thinwire.utils import devices

_MAX_MICROBATCHES = 64  # unless no fewer fit
_TOKENS = (128, 256, 512, 1024, 2048, 4096)
_FIXED_SHARE = 0.1  # A pass keeps a device busy if no more of its time is independent of its size.
_PREFIXES = 4  # Below so many times its prefix, a larger micro-batch saves much by sharing that.
_THRESHOLD_STEPS = 32  # Finer steps would be less than a block.
_TABLE_SHARE = 0.5  # of the free RAM may go to embedding tables; references may take the rest.
_rank_stages = functools.cache(tw.stages_of_rank)


def _cumulative_times(site: Site, blocks: int) -> Sequence[Sequence[float]]:
    """Return running sums over the blocks for each of the five numbers in a ``BlockTiming``."""
    if not site.times:  # Before they are timed, all blocks are alike.
        return [list(range(blocks + 1))] * 5
    return [
        [0.0, *itertools.accumulate(seconds / site.speed for seconds in column)]
        for column in BlockTiming.transpose(site.times)
    ]


class Balancer:
    """Makes the candidates for layouts of ``sites``, with their memory but without their times."""

    def __init__(self, work: ModelWorkload, sites: Sites, fixed: Constraints) -> None:
        self.work = work
        self.sites = sites.sites
        self.fixed = fixed
        self._weights = [0, *itertools.accumulate(block.weights for block in work.blocks)]
        self._trained = [0, *itertools.accumulate(block.parameters for block in work.blocks)]
        self._tables = [0, *itertools.accumulate(block.tables for block in work.blocks)]
        self._frozen = [block.has_gradients for block in work.blocks].count(False)
        self._activations = functools.cache(self._stage_activations)
        self._block_memory = functools.cache(
            lambda load: [b.activations(load) for b in work.blocks]
        )
        self._need = functools.cache(self._estimate_need)
        self._step_sizes = functools.cache(self._microbatch_tokens)
        self._steps = functools.cache(lambda batching: batching.sample_steps(work.extent))
        self._saving = functools.cache(
            lambda batching: batching.estimate_prefix_saving(work.extent)
        )
        self._sums = [_cumulative_times(site, len(work.blocks)) for site in self.sites]

    def estimate_pass_times(
        self, site: int, rows: float, blocks: range, recompute: float
    ) -> StageTimes:
        """Return the seconds of some blocks for a micro-batch of ``rows`` samples.

        ``recompute`` is the share of the forward pass that the backward pass repeats.
        """
        forward_fixed, backward_fixed, forward_sample, backward_sample, _ = (
            sums[blocks.stop] - sums[blocks.start] for sums in self._sums[site]
        )
        forward = forward_fixed + rows * forward_sample
        passes = self.work.forward_passes if blocks.stop > self._frozen else 1
        if passes > 1 and blocks.start < self._frozen:
            # Frozen blocks are timed with one pass, but take part in all passes of their stage.
            frozen = self.estimate_pass_times(site, rows, range(blocks.start, self._frozen), 0.0)
            forward += (passes - 1) * frozen.forward
        backward = backward_fixed + rows * backward_sample + recompute * forward / passes
        repeated = recompute * forward_fixed / passes
        return StageTimes(forward, backward, (forward_fixed, backward_fixed + repeated))

    def optimizer_time(self, site: int, blocks: range) -> float:
        """Return the seconds of the optimizer's step for some blocks."""
        return self._sums[site][4][blocks.stop] - self._sums[site][4][blocks.start]

    def count_trainable(self, spans: Sequence[range]) -> int:
        """Return the trainable parameters of a process that has these blocks."""
        count = sum(self._trained[blocks.stop] - self._trained[blocks.start] for blocks in spans)
        if self._has_first_and_last_block(spans):  # Both blocks have counted the tied parameters.
            count -= sum(map(math.prod, self.work.ties))
        return count

    def count_borrowed(self, spans: Sequence[range]) -> int:
        """Return those of its trainable parameters that another process owns and updates."""
        borrows = spans[0].start == 0 and not self._has_first_and_last_block(spans)
        return math.prod(self.work.embedding) if borrows and self.work.embedding else 0

    def _count_table_bytes(self, spans: Sequence[range]) -> int:
        """Return the bytes that a process with these blocks may keep in RAM."""
        size = sum(self._tables[blocks.stop] - self._tables[blocks.start] for blocks in spans)
        if self._has_first_and_last_block(spans):  # The head needs a tied embedding on the device.
            size -= self._tables[-1] - self.work.tables
        return size

    def _may_offload_tables(self, layout: Layout) -> bool:
        """Return whether tables may stay in RAM, which on each machine must hold all of them."""
        if self.fixed.offloads_tables is not None:
            return self.fixed.offloads_tables
        size = self._tables[-1]
        sites = [self.sites[site] for site in layout.order]
        # A machine with several devices may have a copy for each replica.
        return size > 0 and all(
            size * min(layout.replicas, site.index + 1) <= _TABLE_SHARE * site.ram for site in sites
        )

    def _has_first_and_last_block(self, spans: Sequence[range]) -> bool:
        return spans[0].start == 0 and spans[-1].stop == len(self.work.blocks)

    def _stage_activations(self, blocks: range, load: MicrobatchSpec) -> ActivationBytes:
        sizes = self._block_memory(load)[blocks.start : blocks.stop]
        return ActivationBytes(
            sum(x.held for x in sizes), sizes[-1].boundary, max(x.transient for x in sizes)
        )

    @staticmethod
    def stages_at(candidate: Candidate, position: int) -> Sequence[int]:
        """Return the stages of the process at a position in its pipeline."""
        ranks = candidate.layout.ranks
        return _rank_stages(candidate.schedule, position, ranks, len(candidate.stops))

    def list_spans(self, candidate: Candidate) -> list[Spans]:
        """Return the blocks of each rank's stages."""
        layout = candidate.layout
        held = (self.stages_at(candidate, position) for position in range(layout.ranks))
        spans = [tuple(stage_blocks(candidate.stops, stage) for stage in stages) for stages in held]
        return spans * layout.replicas

    def rank_memory(self, candidate: Candidate) -> list[memory.MemoryNeed]:
        """Return the memory of each rank."""
        ranks = enumerate(self.list_spans(candidate))
        return [self._estimate_rank_memory(candidate, rank, spans) for rank, spans in ranks]

    def _estimate_rank_memory(
        self, candidate: Candidate, rank: int, spans: Spans
    ) -> memory.MemoryNeed:
        layout = candidate.layout
        site = self.sites[layout.order[rank]]
        replica, position = divmod(rank, layout.ranks)
        share = candidate.shares[replica]
        count = candidate.num_microbatches(replica)
        microbatching = self._build_microbatching(layout, share, count, candidate.tokens)
        process = memory.RankMemoryModel(
            microbatching._replace(stages=len(candidate.stops)),
            candidate.schedule,
            candidate.ahead,
            candidate.recompute_above(rank),
            self.fixed.offload,
            site.device.partition(":")[0],
            site.arithmetic,
            site.math_attention,
            site.has_fixed_segments,
        )
        in_ram = 0
        if candidate.offloads_tables and devices.has_own_memory(site.device):
            in_ram = self._count_table_bytes(spans)
        return self._need(process, tuple(self.stages_at(candidate, position)), spans, in_ram)

    def _estimate_need(
        self,
        process: memory.RankMemoryModel,
        stages: Sequence[int],
        spans: Sequence[range],
        in_ram: int,
    ) -> memory.MemoryNeed:
        work = self.work
        weights = sum(self._weights[blocks.stop] - self._weights[blocks.start] for blocks in spans)
        if self._has_first_and_last_block(spans):
            weights -= work.shared
        activations = {
            stage: functools.partial(self._activations, blocks)
            for stage, blocks in zip(stages, spans, strict=True)
        }
        sizes = weights - in_ram, self.count_trainable(spans)
        borrowed = self.count_borrowed(spans)
        return process.estimate_need(sizes, work.state, work.extent, activations, borrowed)

    def missing_bytes(self, candidate: Candidate) -> float:
        """Return the bytes that the devices of a candidate lack."""
        pairs = zip(self.rank_memory(candidate), candidate.layout.order, strict=True)
        return sum(max(0, need.total - self.sites[site].memory) for need, site in pairs)

    def _count_busy_seconds(self, candidate: Candidate, rank: int, spans: Spans) -> float:
        """Return the seconds that a rank computes in a step."""
        replica = rank // candidate.layout.ranks
        site = candidate.layout.order[rank]
        rows = candidate.mean_rows(replica)
        recomputed = candidate.recomputed_share(rank)
        passes = (self.estimate_pass_times(site, rows, blocks, recomputed) for blocks in spans)
        return candidate.num_microbatches(replica) * sum(x.forward + x.backward for x in passes)

    def estimate_step_time(self, candidate: Candidate) -> float:
        """Return the seconds of a step if links took no time."""
        ranks = candidate.layout.ranks
        spans = enumerate(self.list_spans(candidate))
        busy = [self._count_busy_seconds(candidate, rank, blocks) for rank, blocks in spans]
        pipelines = [busy[first : first + ranks] for first in range(0, len(busy), ranks)]
        return _estimate_pipelines(pipelines, candidate.microbatches)

    def iter_candidates(self, layout: Layout) -> Iterator[Candidate]:
        """Yield the candidates of a layout for each size of micro-batch, also those that don't fit.

        A lower depth and activation checkpointing are tried only where memory limits the cuts.
        Before them, embedding tables are left in RAM, which costs almost no time.
        """
        fixed = self.fixed
        work = self.work
        if fixed.recompute is not None:
            recomputes = [fixed.recompute]
        else:
            recomputes = [False, True] if work.can_recompute else [False]
        has_fit = False
        for shares, count, tokens in self._iter_batchings(layout):
            if has_fit and tokens is None and count > _MAX_MICROBATCHES:
                return
            microbatching = self._build_microbatching(layout, max(shares), count, tokens)
            sizes = self._step_sizes(microbatching)
            saving = self._saving(microbatching)
            for schedule, stages, number in self._iter_schedules(layout, count, tokens is not None):
                depths: Sequence[int | None] = [None]
                if schedule == AHEAD and stages == layout.ranks:
                    depths = self._depths_to_try(number)
                stops = even_stage_ends(len(work.blocks), stages, work.first_blocks)
                best = Candidate(
                    layout,
                    schedule,
                    number,
                    shares,
                    stops,
                    tokens=tokens,
                    sizes=sizes,
                    steps=self._steps(microbatching),
                    saving=saving,
                    offloads_tables=self._may_offload_tables(layout),
                )
                best = self._balance_cuts(best, has_memory_limit=False)
                for recompute, depth in itertools.product(recomputes, depths):
                    candidate = replace(best, recompute=recompute, ahead=depth)
                    if fixed.threshold and sizes:
                        thresholds = (fixed.threshold,) * len(layout.order)
                        candidate = replace(candidate, thresholds=thresholds)
                    is_limited = self.missing_bytes(candidate) > 0
                    if is_limited:
                        candidate = self._balance_cuts(candidate, has_memory_limit=True)
                    if recompute:
                        candidate = self.fit_recompute(candidate)
                    else:
                        candidate = self._set_missing_bytes(candidate)
                    yield candidate
                    has_fit |= not candidate.missing
                    if not is_limited:
                        break

    def _depths_to_try(self, microbatches: int) -> list[int]:
        """Return the depths of ``Ahead1F1B`` to try, the one that needs most memory first."""
        if self.fixed.ahead:
            return [self.fixed.ahead]
        return [USUAL_DEPTH, 1] if microbatches > 2 else [USUAL_DEPTH]

    def _set_missing_bytes(self, candidate: Candidate) -> Candidate:
        """Fill in the missing bytes, and return the tables to the devices if they fit there."""
        if candidate.offloads_tables and not self.fixed.offloads_tables:
            on_devices = replace(candidate, offloads_tables=False)
            missing = self.missing_bytes(on_devices)
            if missing == self.missing_bytes(candidate):
                return replace(on_devices, missing=missing)
        return replace(candidate, missing=self.missing_bytes(candidate))

    def fit_recompute(self, candidate: Candidate) -> Candidate:
        """Return a candidate with no more activation checkpointing than its memory forces."""
        candidate = replace(candidate, offloads_tables=self._may_offload_tables(candidate.layout))
        if self.fixed.recompute is not None or not self.work.recomputes_by_size:
            return self._set_missing_bytes(candidate)
        plain = self._set_missing_bytes(replace(candidate, recompute=False, thresholds=()))
        if not plain.missing:
            return plain
        candidate = replace(candidate, recompute=True, thresholds=())
        if self.missing_bytes(candidate):
            return self._set_missing_bytes(candidate)
        # All ranks bisect at once, since the memory of each depends on its own number alone.
        sites = [self.sites[site] for site in candidate.layout.order]
        rows = -(-max(candidate.shares) // candidate.microbatches)
        longest = self.work.extent.longest
        largest = rows * longest if candidate.tokens is None else max(candidate.tokens, longest)
        limits = [0] * len(sites)
        step = 1 << (largest - 1).bit_length()
        while step >= max(1, largest // _THRESHOLD_STEPS):
            tried = [min(tokens + step, largest) for tokens in limits]
            needs = self.rank_memory(replace(candidate, thresholds=tuple(tried)))
            for rank, site in enumerate(sites):
                if needs[rank].total <= site.memory:
                    limits[rank] = tried[rank]
            step //= 2
        thresholds = tuple(limits) if any(limits) else ()
        return self._set_missing_bytes(replace(candidate, thresholds=thresholds))

    def _build_microbatching(
        self, layout: Layout, share: int, count: int, tokens: int | None
    ) -> Microbatching:
        """Return the micro-batching of a replica, with one stage on each rank."""
        ranks = layout.ranks
        work = self.work
        return Microbatching(share, work.batch, count, tokens, ranks, ranks, work.packs)

    def _microbatch_tokens(self, microbatching: Microbatching) -> tuple[int, ...]:
        extent = self.work.extent
        return tuple(microbatching.estimate_step_tokens(extent)) if extent.lengths else ()

    def _iter_batchings(self, layout: Layout) -> Iterator[tuple[tuple[int, ...], int, int | None]]:
        """Yield the shares of the replicas, with the number and the tokens of micro-batches."""
        if self.fixed.microbatches or not self.work.by_tokens:
            yield from ((shares, count, None) for shares, count in self._iter_batch_splits(layout))
            return
        work = self.work
        if layout.replicas > work.batch:
            return
        seen = set()
        for tokens in [self.fixed.tokens] if self.fixed.tokens else self._iter_token_limits(layout):
            shares = self._split_batch(layout, 1, max(1, tokens / work.extent.usual))
            sizes = self._step_sizes(self._build_microbatching(layout, max(shares), 1, tokens))
            if (shares, sizes) not in seen:
                seen.add((shares, sizes))
                yield shares, len(sizes), tokens

    def _iter_token_limits(self, layout: Layout) -> Iterator[int]:
        """Yield ever larger sizes of a micro-batch, until one keeps all devices busy.

        Beyond that nothing is gained, but attention costs more in a longer row.
        """
        extent = self.work.extent
        whole = range(len(self.work.blocks))
        if extent.longest < _TOKENS[0]:
            yield extent.longest
        for tokens in _TOKENS:
            yield tokens
            if tokens < _PREFIXES * extent.longest_prefix:
                continue
            idle = [self.estimate_pass_times(site, 0, whole, False) for site in layout.order]
            rows = tokens / extent.usual
            if layout.ranks > 1:  # Many micro-batches are smaller, to fill and drain the pipeline.
                rows /= 2
            full = [self.estimate_pass_times(site, rows, whole, False) for site in layout.order]
            if all(
                empty.forward + empty.backward <= _FIXED_SHARE * (busy.forward + busy.backward)
                for empty, busy in zip(idle, full, strict=True)
            ):
                return

    def _iter_batch_splits(self, layout: Layout) -> Iterator[tuple[tuple[int, ...], int]]:
        """Yield the shares of the replicas, each time with more micro-batches."""
        work = self.work
        fixed = self.fixed.microbatches
        seen = set()
        # The counts are 1, 2, 3, 4, 6, 8, 12 and so on.
        shifts = range(work.batch.bit_length() + 1)
        counts = sorted({n << shift for n in (1, 3) for shift in shifts})
        for count in [fixed] if fixed else counts:
            floor = work.least_rows * (count if layout.ranks > 1 else 1)
            if not fixed and floor * layout.replicas > work.batch:
                count = work.batch // layout.replicas // work.least_rows
                floor = work.least_rows * count
            if not count or floor * layout.replicas > work.batch:
                continue
            shares = self._split_batch(layout, floor, max(1, work.batch / layout.replicas / count))
            limit = max(shares) // work.least_rows
            option = shares, min(count, limit)
            if option not in seen and limit >= (fixed or 1):
                seen.add(option)
                yield option

    def _split_batch(self, layout: Layout, min_rows: int, rows: float) -> tuple[int, ...]:
        """Divide the batch among replicas: each sample goes to the one that finishes it first."""
        whole = range(len(self.work.blocks))
        rates = []
        for replica in range(layout.replicas):
            sites = layout.replica_sites(replica)
            passes = [self.estimate_pass_times(site, rows, whole, False) for site in sites]
            rates.append(sum(1 / (cost.forward + cost.backward or 1e-9) for cost in passes))
        shares = [min_rows] * layout.replicas
        turns = [((min_rows + 1) / rate, replica) for replica, rate in enumerate(rates)]
        heapq.heapify(turns)
        for _ in range(self.work.batch - sum(shares)):
            replica = turns[0][1]
            shares[replica] += 1
            heapq.heapreplace(turns, ((shares[replica] + 1) / rates[replica], replica))
        return tuple(shares)

    def _iter_schedules(
        self, layout: Layout, count: int, can_pad: bool
    ) -> Iterator[tuple[str, int, int]]:
        """Yield the schedules for so many micro-batches, with their stages and micro-batches.

        With ``can_pad``, a schedule gets the empty micro-batches that it needs.
        """
        if layout.ranks == 1:
            yield "Interleaved1F1B", 1, count
            return
        fixed = self.fixed
        names = []
        if fixed.schedule or fixed.ahead:
            names.append(fixed.schedule or AHEAD)
        elif not self.work.ties:
            names.append(AHEAD)
        else:  # Local steps would let the copies of a tied matrix on two ranks diverge.
            names += [V_SCHEDULE] if fixed.every else [AHEAD, V_SCHEDULE]
        for name in names:
            stages = layout.ranks * (2 if name in V_SHAPED else 1)
            if self.work.first_blocks + stages - 1 > len(self.work.blocks):
                continue
            try:
                check_microbatches(name, stages, layout.ranks, count)
            except ValueError:
                if can_pad:
                    yield name, stages, round_up_microbatches(count, layout.ranks, stages)
            else:
                yield name, stages, count

    def _balance_cuts(self, candidate: Candidate, has_memory_limit: bool) -> Candidate:
        """Move blocks between stages to minimize the missing memory first, and then the time.

        The slowest ranks are relieved first, since several may hold up a step.
        """
        if not candidate.cuts:
            return candidate
        layout = candidate.layout
        ranks = range(len(layout.order))

        @functools.cache
        def list_seconds(position: int, spans: Spans) -> list[float]:
            same = ranks[position :: layout.ranks]
            return [self._count_busy_seconds(candidate, rank, spans) for rank in same]

        @functools.cache
        def count_missing(position: int, spans: Spans) -> float:
            missing = 0.0
            for rank in ranks[position :: layout.ranks] if has_memory_limit else ():
                need = self._estimate_rank_memory(candidate, rank, spans)
                missing += max(0, need.total - self.sites[layout.order[rank]].memory)
            return missing

        stages = [self.stages_at(candidate, position) for position in range(layout.ranks)]
        cutter = Cutter(stages, self.work.first_blocks, list_seconds, count_missing)
        stops = cutter.balance(candidate.stops)
        stops = cutter.refine(stops, lambda busy: sorted(itertools.chain(*busy), reverse=True))
        # With few micro-batches, the shortest step would leave a busy site a single block.
        if not self.has_busy_site(candidate):
            count = candidate.microbatches
            stops = cutter.refine(stops, lambda busy: _estimate_pipelines(busy, count))
        return replace(candidate, stops=stops)

    def has_busy_site(self, candidate: Candidate) -> bool:
        """Return whether the timings of a candidate's devices are in doubt."""
        return any(self.sites[site].is_busy for site in candidate.layout.order)


def _estimate_pipelines(busy: Sequence[Sequence[float]], microbatches: int) -> float:
    """Return the seconds of the slowest pipeline, from those for which its ranks are ``busy``."""
    return max(max(times) + (sum(times) - max(times)) / microbatches for times in busy)
