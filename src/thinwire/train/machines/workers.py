"""A run's worker processes on this machine: how they ended, and why."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire.train.machines.processes import Process
from thinwire.train.machines.stop import SIGNALS, say

_TAIL_LINES = 40
_STOP_S = 3.0
_REASON, _REASON_BYTES = "error-{}.json", 8192


@dataclass
class Worker:
    """A worker process and how it ended."""

    process: Process
    stderr: Path | None
    rank: int = -1  # known once the machines have met
    ended_at: float | None = None
    stopped: bool = False  # by us, because another had failed

    def tell(self, number: int) -> None:
        """Write a byte to its stdin: the first one starts its job, later ones are signals."""
        assert self.process.stdin is not None
        with contextlib.suppress(OSError):  # it has just ended; on Windows that is EINVAL
            os.write(self.process.stdin.fileno(), bytes([number]))

    @property
    def failed(self) -> bool:
        ended_well = self.process.returncode == 0 or self.ended_as_asked or self.stopped
        return self.ended_at is not None and not ended_well

    @property
    def ended_as_asked(self) -> bool:
        """Whether it ended since the run was asked to stop, with a checkpoint saved."""
        return self.ended_at is not None and self.process.returncode - 128 in SIGNALS


def first_reason(failed: list[Worker], scratch: Path) -> tuple[str, int, bool]:
    """Return the message of the first failure on this machine, its exit code, and whether it is
    only a consequence of another failure."""
    if not failed:
        return "another machine has given up", 1, True
    reasons = {worker.rank: _reason(worker, scratch) for worker in failed}
    first = min(
        failed, key=lambda w: (reasons[w.rank]["consequence"], reasons[w.rank]["time"], w.rank)
    )
    reason = reasons[first.rank]
    if not reason["expected"] and first.stderr is not None and first.stderr.exists():
        tail = first.stderr.read_text("utf-8", "replace").splitlines()[-_TAIL_LINES:]
        print("\n".join(tail), file=sys.stderr)
    return reason["message"], int(reason["code"]), reason["consequence"]


def was_killed(worker: Worker, scratch: Path) -> bool:
    """Return whether a failed worker was ended from outside. Windows has no exit code for that;
    there it is one that has reported no reason."""
    is_silent = sys.platform == "win32" and "silent" in _reason(worker, scratch)
    return is_silent or worker.process.returncode < 0


def reason_writer(scratch: Path, rank: int) -> Callable[[dict[str, Any]], None]:
    """Return what a worker reports its failure with. Room for that is taken now, since the failure
    may be a full disk."""
    path = scratch / _REASON.format(rank)
    with contextlib.suppress(OSError):
        path.write_bytes(b" " * _REASON_BYTES)

    def write(failure: dict[str, Any]) -> None:
        try:
            with path.open("r+", encoding="utf-8") as file:
                file.write(json.dumps(failure))
        except OSError:
            say(f"thinwire: error: {failure['message']}")

    return write


def _reason(worker: Worker, scratch: Path) -> dict[str, Any]:
    """Return the worker's report of its failure, or one made from its exit status."""
    with contextlib.suppress(OSError, ValueError):
        reason: dict[str, Any] = json.loads((scratch / _REASON.format(worker.rank)).read_bytes())
        return reason
    code = worker.process.returncode
    how = f"exited with code {code}"
    if code < 0:
        how = f"was ended by {signal.Signals(-code).name}"
    return {
        "message": f"rank {worker.rank} {how}",
        "code": 1,
        "expected": False,
        "consequence": False,
        "silent": True,
        "time": time.time(),
    }


def stop_all(workers: list[Worker]) -> None:
    """Stop the workers that still run: by SIGTERM and by closing their stdin, then by SIGKILL."""
    running = [worker for worker in workers if worker.process.poll() is None]
    for worker in running:
        worker.stopped = True
        worker.process.terminate()
        if worker.process.stdin is not None:
            worker.process.stdin.close()
    for worker in running:
        try:
            worker.process.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            worker.process.kill()
            worker.process.wait()
    for worker in workers:
        if worker.process.stdin is not None:
            worker.process.stdin.close()
