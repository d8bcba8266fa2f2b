"""How far a run has come, and the commands to type next."""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.runs.next_commands import (
    Suggestion,
    suggest_other_step,
    suggest_resume,
    suggest_uses,
)
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.report.page.history import History
from thinwire.utils import running
from thinwire.utils.console.bar import clock_text
from thinwire.utils.console.words import counted
from thinwire.utils.lock import is_held


def has_ended_early(folder: Path, history: History, run_info: RunInfo) -> bool:
    """Return whether a run without a summary was stopped or killed, or has failed."""
    if history.latest.get("stopped"):  # Such a run writes its page while it still has its lock.
        return True
    # A run takes its lock before it records its steps.
    if not run_info.steps or run_info.compensated or StoredRun(folder).has_joined:
        return False
    # Replicas may go on without the first rank, which locks the run's own folder.
    if any(map(is_held, [folder, *filter(os.path.isdir, folder.glob("rank-*"))])):
        return False
    # While a run on several machines is paused, only its coordinator is there.
    path = os.path.realpath(folder)
    return not any(command.folder == path for command in running.list_commands())


def describe_status(
    folder: Path, history: History, run_info: RunInfo, summary: Mapping[str, Any], has_ended: bool
) -> str:
    """Return the state of a run in words; ``has_ended`` is the result of ``has_ended_early``."""
    if "script" in summary:
        return f"complete: {' '.join(summary['script'])} in {clock_text(summary['train_s'])}"
    if summary:
        steps = summary["steps"]
        best = summary.get("best_step")
        how = "stopped early" if steps < summary.get("planned_steps", 0) else "complete"
        suffix = f"; the model is that of step {best:,}" if best and best != steps else ""
        return f"{how}: {counted(steps, 'step')} in {clock_text(summary['train_s'])}{suffix}"
    if not history.points and run_info.compensated:
        return f"trained with {run_info.compensated} in another folder, and compensated"
    if not history.points and has_ended:
        return "ended, and no step is recorded here"
    if not history.points:
        return "no step is recorded here yet; of several machines, the first keeps the records"
    step, seconds, _ = history.points[-1]
    steps = run_info.steps
    where = f"step {step:,} of {steps or step:,}"
    if history.latest.get("stopped"):
        return f"stopped at {where}"
    if has_ended:
        return f"ended at {where}"
    idle = time.time() - (folder / "metrics.jsonl").stat().st_mtime
    if idle > 30 + 10 * seconds / step:
        return f"{where}; no step for {clock_text(idle)}"
    return f"{where}, {clock_text(max(0, (steps or step) - step) * seconds / step)} left"


def list_commands(folder: Path, summary: Mapping[str, Any], has_ended: bool) -> list[list[str]]:
    """Return the purpose and the line of each command to type next."""
    run = StoredRun(folder)
    suggestions: list[Suggestion] = []
    # A run whose settings or model files are damaged still has its page.
    with contextlib.suppress(OSError, ValueError, KeyError):
        if has_ended and run.is_unfinished:
            suggestions.append(suggest_resume(folder))
        elif summary and "script" not in summary:
            lowest = summary.get("lowest_validation")
            if lowest and lowest["step"] != summary["steps"]:
                suggestions += _list_other_step(folder, run.summary_path.stat().st_mtime_ns)
            suggestions += suggest_uses(folder)
    return [[suggestion.purpose, suggestion.command] for suggestion in suggestions]


@functools.cache
def _list_other_step(folder: Path, summary_time: int) -> tuple[Suggestion, ...]:
    """Verify a run's checkpoints once for each summary, and not at each update of a live page."""
    return tuple(suggest_other_step(folder))
