"""Decides on all ranks alike when ``checkpoint.minutes`` have passed since the last checkpoint."""

from __future__ import annotations

import time

from thinwire import ranks

#: The ranks compare their clocks at least this often, as far as their pace tells.
_MAX_POLL_S = 30.0


class SaveTimer:
    """A timer that all ranks read after the same steps, since each reading costs a round trip.

    Args:
        seconds: The time between two checkpoints.
        done: The number of steps before the first one to come.
    """

    def __init__(self, seconds: float, done: int) -> None:
        self._seconds = seconds
        self._saved_at = time.monotonic()
        self._read_at = self._saved_at
        self._read_step = done
        self._next_step = done + 1

    def restart(self) -> None:
        """Note that a checkpoint has just been taken."""
        self._saved_at = time.monotonic()

    def should_poll(self, step: int) -> bool:
        """Return whether ``poll_due`` is to be called after this step."""
        return step >= self._next_step

    def poll_due(self, step: int) -> bool:
        """Return whether a checkpoint is due, by the clock of the first rank (collective)."""
        now = time.monotonic()
        left = self._saved_at + self._seconds - now
        pace = (now - self._read_at) / (step - self._read_step)
        # The next reading comes halfway to the next checkpoint, in case the steps get slower.
        ahead = min(_MAX_POLL_S, (left if left > 0 else self._seconds) / 2)
        steps = max(1, int(ahead / max(pace, 1e-4)))
        is_due, steps = ranks.gather_json([left <= 0, steps])[0]
        self._read_at = now
        self._read_step = step
        self._next_step = step + int(steps)
        return bool(is_due)
