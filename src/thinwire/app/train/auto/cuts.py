"""Checks the cuts of a pipeline by its first steps, and names better ones.

The machines may have been measured at a bad moment, or not at all. The run does not move the cuts
by itself, since the result would then depend on its timing.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from thinwire import ranks
from thinwire.app.planning.arrange.report import format_duration
from thinwire.app.planning.estimate.step_time import build_step_without_traffic
from thinwire.app.planning.measure.survey import USABLE_SHARE
from thinwire.app.planning.simulation.costs import StageTimes, StepSpec
from thinwire.app.planning.simulation.run import simulate
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.build import Run
from thinwire.app.train.report.journal import Journal
from thinwire.utils.console.screen import say
from thinwire.utils.console.words import listed, shell_line

_CHECKED_STEP = 4  # The steps before it are timed too, but the very first is slow anyway.
_MIN_SHARE = 0.1  # of each timed step, which other cuts have to save
_MIN_SAVING_S = 0.05  # A smaller difference may be chance.
_EXPLAINED_SHARE = 0.7  # If computing explains less of a step, the links set its pace.


class StageTime(NamedTuple):
    """The seconds for which a stage computes in a step: in each block, and in the head."""

    block_s: float
    head_s: float

    def total(self, blocks: int) -> float:
        return blocks * self.block_s + self.head_s


def balance_blocks(
    times: Sequence[StageTime], count: int, limits: Sequence[float], first: int = 1
) -> list[int]:
    """Give each of ``count`` blocks to the stage that is done with it first.

    A stage gets at most its limit, and at least one block, or the first stage ``first``.
    """
    blocks = [first] + [1] * (len(times) - 1)
    for _ in range(count - sum(blocks)):
        roomy = [stage for stage, limit in enumerate(limits) if blocks[stage] + 1 <= limit]
        blocks[min(roomy, key=lambda stage: times[stage].total(blocks[stage] + 1))] += 1
    return blocks


class CutCheck:
    """Call ``end_step`` after each step but the last, on all ranks."""

    def __init__(self, run: Run, journal: Journal, folder: Path, screen: Console) -> None:
        self._run = run
        self._journal = journal
        self._folder = folder
        self._screen = screen
        config = run.config
        self._blocks = [len(run.model.block_range(stage)) for stage in range(config.num_stages)]
        is_plain = 1 < run.place.world_size == config.ranks == config.num_stages
        # Frozen blocks take less time than the others of their stage.
        has_like_blocks = all(self._blocks) and not config.train.frozen
        self._is_enabled = is_plain and has_like_blocks and run.microbatching.has_own_widths
        self._times: list[StageTime] = []

    def end_step(self) -> None:
        """Note this stage's time, and check the cuts if that is due (collective)."""
        if not self._is_enabled:
            return
        run = self._run
        head_s = run.pipeline.loss_s
        block_s = (self._journal.compute_s - head_s) / self._blocks[run.place.rank]
        self._times.append(StageTime(block_s, head_s))
        if len(self._times) < _CHECKED_STEP:
            return
        self._is_enabled = False
        by_stage = ranks.gather_json(self._times[1:])
        if run.place.rank == 0:
            steps = [[StageTime(*x) for x in times] for times in zip(*by_stage, strict=True)]
            self._suggest_cuts(steps)

    def _suggest_cuts(self, steps: Sequence[Sequence[StageTime]]) -> None:
        """Name other cuts if they would have shortened each of these last steps."""
        typical = [sorted(times)[len(steps) // 2] for times in zip(*steps, strict=True)]
        limits = self._list_limits()
        better = balance_blocks(typical, sum(self._blocks), limits, self._run.data.first_blocks)
        if better == self._blocks:
            return
        job = self._build_job()
        shares = []
        for times, real_ms in zip(steps, self._journal.clock.steps_ms[-len(steps) :], strict=True):
            real_s = real_ms / 1e3
            present_s = _simulate_blocks(job, times, self._blocks)
            saved_s = present_s - _simulate_blocks(job, times, better)
            is_clear = saved_s >= max(_MIN_SAVING_S, _MIN_SHARE * real_s)
            if not is_clear or present_s < _EXPLAINED_SHARE * real_s:
                return
            shares.append(saved_s / max(real_s, present_s))
        busy = [format_duration(x.total(n)) for x, n in zip(typical, self._blocks, strict=True)]
        say(
            self._screen,
            f"note: the stages compute for {listed(busy)} of a step. With "
            f"{listed([*map(str, better)])} blocks, a step would take at least "
            f"{100 * min(shares):.0f} % less time; press Ctrl-C, and {self._format_remedy(better)}",
        )

    def _list_limits(self) -> list[float]:
        """Return the most blocks that each stage surely has memory for."""
        limits = []
        for rank, blocks in zip(self._run.machines.ranks, self._blocks, strict=True):
            growth = math.inf
            if rank["need"] and rank["capacity"]:  # All that it needs is put down to its blocks.
                growth = max(1, USABLE_SHARE * rank["capacity"] / rank["need"])
            limits.append(growth * blocks)
        return limits

    def _build_job(self) -> StepSpec:
        """Return the run's steps over links that take no time, without the stages' times."""
        run = self._run
        steps = run.microbatching.sample_steps(run.lengths)
        job = build_step_without_traffic(run.config, [], steps)
        return dataclasses.replace(job, ahead=self._journal.depth)

    def _format_remedy(self, blocks: Sequence[int]) -> str:
        run = StoredRun(self._folder)
        option = ["--pipeline.cuts", ",".join(map(str, itertools.accumulate(blocks[:-1])))]
        place = self._run.place
        if run.has_invited:
            option = ["--nodes", str(self._run.config.machines), *option]
        elif place.local_world_size < place.world_size:
            return f"resume with {shell_line(*option)} on every machine"
        return f"resume with this line: {run.resume_command} {shell_line(*option)}"


def _simulate_blocks(job: StepSpec, times: Sequence[StageTime], blocks: Sequence[int]) -> float:
    """Return the seconds of a step in which the stages have so many ``blocks``."""
    compute = []
    for time, count in zip(times, blocks, strict=True):
        half = count * time.block_s / 2
        compute.append(StageTimes(half + time.head_s, half).scale(1 / job.microbatches))
    return simulate(dataclasses.replace(job, compute=compute)).seconds
