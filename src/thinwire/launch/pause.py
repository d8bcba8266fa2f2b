"""What the starting machine and a joining one both know about a paused run."""

from __future__ import annotations

import time

from thinwire.config.config import Config
from thinwire.launch.job import RunOffer

_SLEEP_S = 30.0  # between two looks at the clock, which means that the machine has slept
_WAKING_S = 30.0  # for a machine that has slept to find its network and the others


def is_recoverable(offer: RunOffer, config: Config) -> bool:
    """Return whether a job is training in which all machines return to one checkpoint together."""
    return offer.run is not None and not offer.is_stored_job and not config.parallel.elastic


def can_pause(offer: RunOffer, config: Config) -> bool:
    """Return whether a job waits out a fault, instead of ending."""
    return is_recoverable(offer, config) and config.pipeline.pause_limit > 0


class Pause:
    """A wait by the wall clock, which unlike the monotonic one goes on while a machine sleeps.

    Attributes:
        since: When it began, in seconds since the epoch.
    """

    def __init__(self, elapsed_s: float = 0.0) -> None:
        self._checked_at = time.time()
        self._woke_at = 0.0
        self.since = self._checked_at - elapsed_s

    @property
    def elapsed_s(self) -> float:
        return time.time() - self.since

    def check_expired(self, limit_s: float) -> bool:
        """Return whether the limit has passed. A machine that has just woken gets a last chance."""
        now = time.time()
        if now > self._checked_at + _SLEEP_S:
            self._woke_at = now
        self._checked_at = now
        return now > self.since + limit_s and now > self._woke_at + _WAKING_S

    def format_start(self) -> str:
        """Return the local time of day at which the wait began."""
        return time.strftime("%H:%M", time.localtime(self.since))

    def format_line(self, awaited: str) -> str:
        """Return the line that says what the run waits for, and since when."""
        return f"paused since {self.format_start()}; {awaited}"


def format_limit(seconds: float) -> str:
    """Format a time in hours if it has any, and else in seconds."""
    return f"{seconds / 3600:.3g} h" if seconds >= 3600 else f"{seconds:g} s"
