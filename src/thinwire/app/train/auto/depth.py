"""Keep ``Ahead1F1B`` at the depth that suits a run's links, compute and memory.

The step that has just run is simulated at other depths. Each replica chooses by itself, since the
depth changes no result.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any

from thinwire import ranks
from thinwire.app.config.quantities import get_latency, get_rate
from thinwire.app.planning.estimate.step_time import build_step_spec
from thinwire.app.planning.simulation.costs import EdgeCost, MessageCost, Network, Route, StageTimes
from thinwire.app.planning.simulation.depth import choose_depth
from thinwire.app.tasks.microbatches import Microbatching
from thinwire.app.train.auto.measurements import probe_links
from thinwire.app.train.build import Run
from thinwire.app.train.report.journal import Journal
from thinwire.pipeline.ahead_schedule import AHEAD, count_held
from thinwire.utils import devices
from thinwire.utils.ram import available_memory, resident_memory

_PROBED_RATE = 5e6  # Probes have the size for so many bit/s, unless a link is known to be slower.
_FIRST_CHECK = 2  # The very first step is slow for other reasons.
_CHECK_EVERY = 50  # steps
_SPARE = 0.5  # of the free memory may go to more micro-batches; later batches may be longer
#: Real steps of uneven texts vary more than the few simulated ones, so they get a greater depth.
_MARGIN = 2


class PipelineDepthTuner:
    """Call ``end_step`` after each step, on all ranks of the pipeline."""

    def __init__(self, run: Run, journal: Journal) -> None:
        self._run = run
        self._journal = journal
        config = run.config
        place = run.place
        is_slow = get_rate(config.link) is not None or place.local_world_size < place.world_size
        is_open = config.pipeline.schedule == AHEAD and config.pipeline.ahead is None
        # The pipelines of tensor-parallel shards wait for each other within a pass.
        is_open = is_open and run.tensor_shards is None
        # A stage also has to run ahead of a long micro-batch, on any link.
        may_wait = is_slow or run.microbatching.has_own_widths
        self._is_enabled = may_wait and is_open and 1 < config.ranks == config.num_stages
        self._steps = 0
        self._sent: dict[str, int] = {}
        self._route: Route | None = None
        self._resident, _, _ = self._read_memory_use()
        self._capacity: float | None = None

    def end_step(self, step: int) -> None:
        """Choose the depth, if that is due (collective in the pipeline)."""
        if not self._is_enabled:
            return
        run = self._run
        before = self._sent
        self._steps += 1
        self._sent = {c.direction: c.training.bytes for c in run.pipeline.link_counters()}
        first_changes = step == run.steps_per_epoch + 1 and self._steps > _FIRST_CHECK
        if self._steps % _CHECK_EVERY != _FIRST_CHECK and not first_changes:
            return
        if self._capacity is None:
            self._capacity = self._max_microbatches()
            self._route = self._measure_route()
        stage = {
            **{direction: self._sent[direction] - before[direction] for direction in before},
            "seconds": self._journal.compute_s,
            "compressed": run.pipeline.stages[0].next is not None,
            "route": self._route,
            "room": self._capacity,
        }
        depth = self._choose_depth(ranks.gather_json(stage, run.groups.pipeline))
        if depth != run.pipeline.schedule.depth:
            run.pipeline.schedule.run_ahead(depth)
            self._journal.record_depth(step, depth)

    def _choose_depth(self, stages: list[dict[str, Any]]) -> int:
        """Return the depth for a step that costs the stages as much as the last one."""
        run = self._run
        routes = {(k, k + 1): Route(*stage["route"]) for k, stage in enumerate(stages[:-1])}
        steps: Sequence[Sequence[int]] = ()
        if run.microbatching.has_own_widths:
            steps = Microbatching.from_config(run.config, run.model).sample_steps(run.lengths)
        job = build_step_spec(run.config, [], [], Network.from_links(len(stages), routes), steps)
        count = job.microbatches
        compute = [StageTimes(1 / 3, 2 / 3).scale(stage["seconds"] / count) for stage in stages]
        edges = [
            EdgeCost(
                MessageCost(upper["forward"] / count),
                MessageCost(lower["backward"] / count),
                upper["compressed"],
            )
            for upper, lower in itertools.pairwise(stages)
        ]
        job = dataclasses.replace(job, compute=compute, edges=edges)
        capacity = [stage["room"] for stage in stages]
        depth = choose_depth(job, capacity, _MARGIN if steps else 0).ahead
        assert depth is not None
        return depth

    def _measure_route(self) -> Route | None:
        """Return the route to the next stage."""
        run = self._run
        rate = get_rate(run.config.link)
        if rate is not None:
            return Route(get_latency(run.config.link), rate, rate)
        rate = min(_PROBED_RATE, run.machines.bandwidth or math.inf)
        links = dict.fromkeys(itertools.pairwise(range(run.config.ranks)), Route(0.0, rate, rate))
        probed = probe_links(run, links, run.pipeline.link_counters()[-1].training)
        return probed[0][2] if probed else None

    def _max_microbatches(self) -> float:
        """Estimate how many micro-batches this stage has memory for.

        This attributes all memory that the stage has allocated since training began to them.
        """
        pipeline = self._run.pipeline
        stages = self._run.config.num_stages
        held = count_held(pipeline.schedule.depth, pipeline.rank, stages, pipeline.n_microbatches)
        now, peak, free = self._read_memory_use()
        if self._run.need is not None and self._run.microbatching.has_own_widths:
            # The longest samples may be still to come.
            peak = max(peak, now + self._run.need.activations)
        spare = _SPARE * max(free - (peak - now), 0)
        return held + math.floor(held * spare / max(peak - self._resident, 1))

    def _read_memory_use(self) -> tuple[int, int, int]:
        """Return the bytes that this rank holds, has held at most, and may still take."""
        place = self._run.place
        memory = devices.memory(place.device)
        if memory is not None:
            count = len(devices.choose_all(self._run.config.device))
            ranks_per_device = math.ceil(place.local_world_size / count)
            return memory.used, memory.peak, memory.free // ranks_per_device
        return *resident_memory(), (available_memory() or 0) // place.local_world_size
