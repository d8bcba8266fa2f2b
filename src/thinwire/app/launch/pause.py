"""The waits of a run, as the starting machine and a joining one both keep them."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable

_SLEEP_S = 30.0  # between two looks at the clock, which means that the machine has slept
_WAKING_S = 30.0  # for a machine that has slept to find its network and the others


class Pause:
    """A wait by the wall clock, which unlike the monotonic one goes on while a machine sleeps.

    Args:
        clock: Returns the seconds since the epoch.
        elapsed_s: How long the wait has lasted already.
    """

    def __init__(self, clock: Callable[[], float], elapsed_s: float = 0.0) -> None:
        self._clock = clock
        self._checked_at = clock()
        self._woke_at = 0.0
        self._since = self._checked_at - elapsed_s

    @property
    def elapsed_s(self) -> float:
        return self._clock() - self._since

    def check_expired(self, limit_s: float) -> bool:
        """Return whether the limit has passed. A machine that has just woken gets a last chance."""
        now = self._clock()
        if now > self._checked_at + _SLEEP_S:
            self._woke_at = now
        self._checked_at = now
        return now > self._since + limit_s and now > self._woke_at + _WAKING_S

    def format_start(self) -> str:
        """Return the local time of day at which the wait began."""
        return time.strftime("%H:%M", time.localtime(self._since))

    def format_line(self, awaited: str) -> str:
        """Return the line that says what the run waits for, and since when."""
        return f"paused since {self.format_start()}; {awaited}"


@dataclasses.dataclass
class Backoff:
    """Spaces the trials of something that may fail again, ever further up to ``last_s``.

    Attributes:
        due_at: When the next trial may begin.
    """

    delay_s: float
    last_s: float
    due_at: float = 0.0

    def postpone(self, now: float, least_s: float = 0.0) -> None:
        """Put the next trial off by the present delay, and double that."""
        self.due_at = now + min(max(self.delay_s, least_s), self.last_s)
        self.delay_s = min(2 * self.delay_s, self.last_s)
