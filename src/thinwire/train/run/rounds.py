"""Rounds of local steps that end by time, for replicas of unequal speed.

All replicas count the same steps, so that learning rates, epochs and checkpoints stay together. One
that runs out of time leaves out steps, and goes on with the last one of the round.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

import torch.distributed as dist

from thinwire.train.run import ranks
from thinwire.train.settings.config import AUTO, ParallelConfig


class Effort(NamedTuple):
    """What a replica has trained on since its process began, and its seconds a step lately."""

    steps: int = 0
    targets: int = 0
    step_s: float = 0.0


class TimedRounds:
    """Chooses the steps that this replica takes; ``pipeline``: the group of its ranks."""

    def __init__(self, config: ParallelConfig, pipeline: dist.ProcessGroup | None) -> None:
        assert config.sync_every is not None
        assert config.sync_seconds is not None
        self._interval, self._overlap = config.sync_every // config.fragments, config.overlap
        self._follows_fastest, self._pipeline = config.sync_seconds == AUTO, pipeline
        seconds = "inf" if self._follows_fastest else config.sync_seconds
        self._seconds = float(seconds) / config.fragments
        self._began = self._spent_s = 0.0  # of this step, and in the steps of this round
        self._step = self._taken = 0
        self._efforts = [Effort()] * config.data
        self.effort = Effort()

    def begin_step(self, step: int, last: int) -> int:
        """Return the step that follows this one (collective in the pipeline)."""
        self._step, self._began = step, time.monotonic()
        offset = step % self._interval
        # this step and the round's last are taken anyway; one more is, if half of it fits
        is_late = offset > 0 and self._spent_s + 2.5 * self.effort.step_s > self._seconds
        if not ranks.gather_json(is_late, self._pipeline)[0] or step == last:
            return step + 1
        # a run stops in the step in which an exchange ends, so all take that one too
        common = self._overlap if offset < self._overlap else self._interval
        return min(step - offset + common, last)

    def end_step(self, targets: int) -> None:
        """Count the step, before it waits for other replicas."""
        self._spent_s += time.monotonic() - self._began
        self._taken += 1
        steps, earlier, _ = self.effort
        self.effort = Effort(steps + 1, earlier + targets, self._spent_s / self._taken)
        if self._step % self._interval == 0:
            self._spent_s, self._taken = 0.0, 0

    def exchanged(self, efforts: Sequence[Effort]) -> list[Effort]:
        """Take in the ``effort`` of all replicas; returns what each has added to it."""
        pairs = zip(efforts, self._efforts, strict=True)
        added = [Effort(a.steps - b.steps, a.targets - b.targets, a.step_s) for a, b in pairs]
        self._efforts = list(efforts)
        if self._follows_fastest:
            self._seconds = self._interval * min(effort.step_s for effort in efforts)
        return added
