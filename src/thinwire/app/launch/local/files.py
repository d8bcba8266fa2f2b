"""The files of the workers' temporary folder, through which they report to the starting process."""

from __future__ import annotations

import contextlib
import dataclasses
import faulthandler
import json
from collections.abc import Callable
from pathlib import Path

from thinwire.app.launch.failures import Failure
from thinwire.app.launch.messages import print_exit_reason
from thinwire.app.launch.report import Report
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.utils.disk import write_json

JOB = "job.json"
PHASE = "phase.json"
FAILURE = "error-{}.json"
REPORTS = "reports.jsonl"
CRASH = "crash-{}"
CONVERSED = "conversed"  # A chat has begun to read messages.
IDLE = "idle-{}"
PRINTED = "printed"  # A worker prints the one document of ``--json``.
STOPPED = "stopped.json"
ANSWERING = "answering"
ARRANGED = "arranged.json"
SHOWN = "shown"
#: The workers of one machine meet at these.
TRAINING = "training"
REQUEST = "request"
_FAILURE_BYTES = 8192


def make_phase_writer(scratch: Path) -> Callable[[str, Path], None]:
    """Return the function by which a worker tells the starting process of a new phase."""
    return lambda name, folder: write_json(scratch / PHASE, {"phase": name, "folder": str(folder)})


def write_stopped(scratch: Path, stopped: Stopped) -> None:
    """Tell the starting process where the run has saved and stopped."""
    with contextlib.suppress(OSError):
        write_json(scratch / STOPPED, {"step": stopped.step, "steps": stopped.steps})


def mark(path: Path) -> None:
    """Tell the starting process of the event that an empty file stands for."""
    with contextlib.suppress(OSError):
        path.touch()


def write_report(scratch: Path, report: Report) -> None:
    """Give the starting process a report for the run's log."""
    line = json.dumps(dataclasses.asdict(report.shorten()))
    with contextlib.suppress(OSError), (scratch / REPORTS).open("ab", buffering=0) as file:
        file.write(f"{line}\n".encode())  # One call appends it, so no other worker gets between.


def keep_stack_of_crash(scratch: Path, local_rank: int) -> None:
    """Let Python write its stack into a file if native code ends this process."""
    with contextlib.suppress(OSError):
        faulthandler.enable((scratch / CRASH.format(local_rank)).open("wb"))


def make_failure_writer(scratch: Path, rank: int) -> Callable[[Failure], None]:
    """Return the function by which a worker reports its failure.

    The disk space for that is taken now, since the failure may be a full disk.
    """
    path = scratch / FAILURE.format(rank)
    with contextlib.suppress(OSError):
        path.write_bytes(b" " * _FAILURE_BYTES)

    def write_failure(failure: Failure) -> None:
        try:
            with path.open("r+", encoding="utf-8") as file:
                file.write(json.dumps(dataclasses.asdict(failure)))
        except OSError:
            print_exit_reason(f"error: {failure.reason}")

    return write_failure
