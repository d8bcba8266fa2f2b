"""The failures of ranks, and the remedy for each."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True)
class Failure:
    """Why a worker has ended early.

    Attributes:
        code: The exit code of the command.
        reason: The line to show.
        killed: Whether it was ended from outside, so that it may succeed another time.
        consequence: Whether it has only lost another worker.
        expected: Whether ``reason`` says it all, so that no traceback is shown.
        time: When it happened, in seconds since the epoch.
        memory: If memory has run out, whether for the "weights" or in a "pass".
        cause: If memory has run out, ``reason`` without its advice.
        is_resumable: False if the command that resumes the run would only fail again.
        is_not_finite: Whether a loss, a gradient or an activation was not finite.
        is_disk_full: Whether a file could not be written for lack of space.
        is_device_error: Whether the accelerator or its driver has failed, or is gone.
        is_hub_unreachable: Whether a file of the hub is needed, and the hub does not answer.
        is_early: Whether it happened before the first step of these workers.
    """

    code: int
    reason: str
    killed: bool = False
    consequence: bool = False
    expected: bool = True
    time: float = 0.0
    memory: str = ""
    cause: str = ""
    is_resumable: bool = True
    is_not_finite: bool = False
    is_disk_full: bool = False
    is_device_error: bool = False
    is_hub_unreachable: bool = False
    is_early: bool = False
