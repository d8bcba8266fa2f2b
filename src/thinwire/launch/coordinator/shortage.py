"""Decides when a run that lacks memory or disk space tries again, and with which settings.

Only a trial shows whether memory is free again, since a process that asked a GPU would hold some of
it. Each trial loads the model, so the times between them grow.
"""

from __future__ import annotations

import dataclasses
import math
import time
from typing import Any

from thinwire.launch.failures import Failure
from thinwire.launch.pause import Pause

_FIRST_RETRY_S = 20.0
_LAST_RETRY_S = 600.0
_REST_PER_TRIAL = 4  # A paused run spends at most a fifth of its time on trials.
_FIRST_RESTORE_S = 60.0
_LAST_RESTORE_S = 7200.0


class Shortage:
    """A lack of memory or disk space, which lasts until the run saves another checkpoint.

    Args:
        step: The step of the last checkpoint.

    Attributes:
        failure: The last failure, whose reason names the machine.
        awaited: The words for what the run waits for.
        relief: The lowered settings that have failed too.
        is_waiting: Whether the run is paused, and not trying.
    """

    def __init__(self, step: int) -> None:
        self.step = step
        self.pause = Pause()
        self.failure = Failure(1, "")
        self.awaited = ""
        self.relief: dict[str, Any] = {}
        self.is_waiting = False
        self._delay_s = _FIRST_RETRY_S
        self._tried_at = math.inf
        self._retry_at = math.inf

    def record_failure(self, host: str, failure: Failure, relief: dict[str, Any]) -> None:
        """Wait again, and for longer than before."""
        now = time.monotonic()
        self.failure = dataclasses.replace(failure, reason=f"{host}: {failure.reason}")
        if failure.memory or failure.is_disk_full:
            self.awaited = f"waiting for {'memory' if failure.memory else 'disk space'} on {host}"
        self.relief = relief
        self.is_waiting = True
        delay_s = max(self._delay_s, _REST_PER_TRIAL * (now - self._tried_at))
        self._retry_at = now + min(delay_s, _LAST_RETRY_S)
        self._delay_s *= 2

    def retry_if_due(self) -> None:
        """End the wait if it is time for another trial."""
        if self.is_waiting and time.monotonic() >= self._retry_at:
            self.is_waiting = False
            self._tried_at = time.monotonic()


class RestoreTimer:
    """Says when a run that trains with lowered settings tries its usual ones again."""

    def __init__(self) -> None:
        self._delay_s = _FIRST_RESTORE_S
        self._due_at = math.inf
        self._step = 0

    def restart(self) -> None:
        """Note that settings have just been lowered."""
        self._due_at = time.monotonic() + self._delay_s

    def poll_due(self, saved_step: int) -> bool:
        """Return whether to try now. That is just after a checkpoint, when few steps are lost."""
        is_new = saved_step > self._step
        self._step = saved_step
        if not is_new or time.monotonic() < self._due_at:
            return False
        # The run itself may be too large for its usual settings.
        self._delay_s = min(3 * self._delay_s, _LAST_RESTORE_S)
        return True
