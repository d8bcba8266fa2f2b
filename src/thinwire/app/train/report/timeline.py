"""``times.jsonl``: a breakdown of the step time of each rank in the first pipeline, over the
run."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire import ranks
from thinwire.app.runs.checkpoint.manifest import software_versions
from thinwire.app.runs.metrics import MetricsWriter
from thinwire.app.tasks.microbatches import Microbatching
from thinwire.app.train.report.step_costs import estimate_latency_ms, estimate_link_time

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
_MAX_RECORDS = 200  # per run
_MIN_STEPS = 10  # between two records, since each costs a round trip
_TIMERS = ("compute_s", "codec_s", "wait_s", "link_s", "step_s")


def estimate_microbatch_sizes(run: Run) -> Sequence[int]:
    """Return the tokens of each micro-batch in a typical step; nothing if their number is fixed."""
    config = run.config
    if config.ranks == 1 or config.pipeline.microbatch_tokens is None:
        return ()
    return Microbatching.from_config(config, run.model).estimate_step_tokens(run.lengths)


class StepTimeLog:
    """Records step times in ``times.jsonl``.

    Every rank has one, but only the one with a ``folder`` writes. ``done`` is the number of steps
    before this start.

    Keys:
        step: The last step that the line covers.
        ranks: The mean times in milliseconds of each rank of the first pipeline, since the last
            such line.
        ahead: The new number of micro-batches by which the stages run ahead.
        versions, stopped: The software versions at a start, and whether the run was stopped here.
    """

    def __init__(self, run: Run, folder: Path | None, done: int) -> None:
        self._run = run
        self._every = max(run.steps // _MAX_RECORDS, _MIN_STEPS)
        self._writer = None if folder is None else MetricsWriter(folder, done, "times.jsonl")
        self._sums = dict.fromkeys(_TIMERS, 0.0)
        self._steps = 0
        self._sizes = estimate_microbatch_sizes(run)
        self.step_bytes = math.inf  # The pipeline's mean traffic of a step, once it is counted.
        self._latency_ms = self._estimate_latency_ms(run.config.pipeline.depth)
        self.write({"step": done, "versions": software_versions(), "stopped": False})

    def add_step(
        self, step: int, before: Mapping[str, float], after: Mapping[str, float], is_last: bool
    ) -> None:
        """Count a step by the clock's sums around it (collective in the pipeline)."""
        run = self._run
        self._steps += 1
        for name in _TIMERS:
            self._sums[name] += after[name] - before[name]
        is_first_pipeline = run.place.pipeline_ranks[0] == 0
        is_due = self._steps >= self._every or step <= 1 or is_last
        if not (is_first_pipeline and is_due):
            return
        means = [round(1e3 * seconds / self._steps, 2) for seconds in self._sums.values()]
        self._sums = dict.fromkeys(_TIMERS, 0.0)
        self._steps = 0
        stage_indices = [stage.stage_index for stage in run.stages]
        times = ranks.gather_json([stage_indices, *means], run.groups.pipeline)
        per_rank = [dict(zip(_TIMERS, values, strict=True)) for _, *values in times]
        link_ms = self._estimate_link_ms(per_rank)
        rows = [
            {
                "stages": stages,
                "compute": compute,
                "codec": codec,
                "waiting": waiting,
                "wire": wire if run.busy_s else round(link_ms, 2),
                "other": round(max(0, total - compute - codec - waiting), 2),
            }
            for stages, compute, codec, waiting, wire, total in times
        ]
        self.write({"step": step, "ranks": rows})

    def record_depth(self, step: int, depth: int) -> None:
        """Record how many micro-batches the stages run ahead in the steps after this one."""
        self._latency_ms = self._estimate_latency_ms(depth)
        self.write({"step": step, "ahead": depth})

    def _estimate_latency_ms(self, depth: int | None) -> float:
        latency_s = self._run.machines.latency
        return estimate_latency_ms(self._run.config, latency_s, depth) if latency_s else 0.0

    def _estimate_link_ms(self, per_rank: Sequence[Mapping[str, float]]) -> float:
        """Return a step's time on real links, as the summary estimates it for the whole run."""
        config = self._run.config
        bandwidth = self._run.machines.bandwidth
        sending_ms = math.inf
        if bandwidth:
            sending_ms = 8e3 * config.pipelines * self.step_bytes / bandwidth
        return estimate_link_time(per_rank, config, self._sizes, self._latency_ms, sending_ms)

    def write(self, record: dict[str, Any]) -> None:
        if self._writer is not None:
            self._writer.write(record)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
