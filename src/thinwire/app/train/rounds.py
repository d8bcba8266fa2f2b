"""Rounds of local steps that end by time, for replicas of unequal speed.

All replicas count the same steps, so that learning rates, epochs and checkpoints stay aligned. A
replica that runs out of time skips steps, and continues with the last step of the round.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from thinwire.app.config.config import AUTO, ParallelConfig


class RoundWork(NamedTuple):
    """A replica's steps and targets since the last exchange, and its recent seconds per step."""

    steps: int = 0
    targets: int = 0
    step_s: float = 0.0


class TimedRounds:
    """Chooses the steps that this replica takes. ``broadcast`` returns its first rank's value."""

    def __init__(self, config: ParallelConfig, broadcast: Callable[[bool], bool]) -> None:
        assert config.sync_every is not None
        assert config.sync_seconds is not None
        self._interval = config.sync_every // config.fragments
        self._overlap = config.overlap
        self._follows_fastest = config.sync_seconds == AUTO
        self._broadcast = broadcast
        seconds = "inf" if self._follows_fastest else config.sync_seconds
        self._seconds = float(seconds) / config.fragments
        self._step = 0
        self._began = 0.0  # when this step began
        self._taken = 0  # steps in this round
        self._spent_s = 0.0  # in those steps
        self.effort = RoundWork()

    def begin_step(self, step: int, last_step: int) -> int:
        """Return the step that follows this one (collective in the replica)."""
        self._step = step
        self._began = time.monotonic()
        offset = step % self._interval
        # This step and the round's last are taken anyway. One more is taken if half of it fits.
        is_late = offset > 0 and self._spent_s + 2.5 * self.effort.step_s > self._seconds
        if not self._broadcast(is_late) or step == last_step:
            return step + 1
        # A run stops in the step in which an exchange ends, so all replicas take that one too.
        common = self._overlap if offset < self._overlap else self._interval
        return min(step - offset + common, last_step)

    def end_step(self, targets: int) -> None:
        """Count the step, before it waits for other replicas."""
        self._spent_s += time.monotonic() - self._began
        self._taken += 1
        steps, earlier, _ = self.effort
        self.effort = RoundWork(steps + 1, earlier + targets, self._spent_s / self._taken)
        if self._step % self._interval == 0:
            self._spent_s = 0.0
            self._taken = 0

    def record_exchange(self, sent: RoundWork, efforts: Sequence[RoundWork]) -> None:
        """Record the ``efforts`` that an exchange has carried; ``sent`` is this replica's."""
        steps, targets, step_s = self.effort
        self.effort = RoundWork(steps - sent.steps, targets - sent.targets, step_s)
        if self._follows_fastest:
            self._seconds = self._interval * min(effort.step_s for effort in efforts)
