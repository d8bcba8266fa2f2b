"""Messages about how a run has ended, and how to resume it."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from thinwire.app.config.config import ConfigError
from thinwire.app.runs import migration
from thinwire.app.runs.new_folder import discard_temporary
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.screen import console, notify, set_verbose
from thinwire.utils.console.streams import lasting
from thinwire.utils.console.words import shell_line

#: Returns the command that resumes the run in a folder.
Command = Callable[[Path], str]
#: These signals have the same numbers on all systems, but Windows has no name for SIGHUP.
_STOP_CAUSES = {
    1: "its terminal was closed (SIGHUP)",
    2: "Ctrl-C was pressed there",
    15: "it has received SIGTERM",
}


class Phase(NamedTuple):
    """How far the run in ``folder`` has come: ``training``, ``closing`` or ``complete``."""

    name: str
    folder: Path


@contextlib.contextmanager
def show_activity(to_stderr: bool, activity: str, is_verbose: bool) -> Iterator[None]:
    """Show a training command's status line in this context, whenever its workers don't.

    Only the outermost of these contexts shows its ``activity``. An inner one would bring the first
    text back at its end, when the run is over.
    """
    set_verbose(is_verbose)
    is_nested = status_line.STATE.thread is not None
    with (
        lasting(),
        status_line.pulsing(console(to_stderr), status_line.STILL_S + 2),
        contextlib.nullcontext() if is_nested else status_line.doing(activity),
    ):
        yield


def report_finishing() -> None:
    """Replace the first activity of ``show_activity`` once the workers have ended their job."""
    status_line.report("finishing")


def print_exit_reason(line: str) -> None:
    """Show why the command ends, and keep that for the document of ``--json``."""
    outcome.note(line)
    notify(line)


def stop_reason(signum: int) -> str:
    """Return the words for a command that the signal ``signum`` has stopped."""
    return "stopped" if signum == signal.SIGINT else f"stopped by {signal.Signals(signum).name}"


def explain_stop(signum: int) -> str:
    """Return the clause that tells other machines why one stops the run."""
    return f"since {_STOP_CAUSES.get(signum, 'it has received a signal')}"


def name_machine(host: str, ranks: range, remark: str = "") -> str:
    """Return the name of a machine with its ranks."""
    numbers = f"ranks {ranks[0]}–{ranks[-1]}" if len(ranks) > 1 else f"rank {ranks[0]}"
    return f"{host} ({numbers}{remark})"


def format_stopped(signum: int, stopped: Stopped, command: str) -> str:
    """Return the message for a run that has saved a checkpoint and stopped."""
    return f"{stop_reason(signum)} at step {stopped.step} of {stopped.steps}; go on with: {command}"


def format_aborted(signum: int, phase: Phase | None, command: Command) -> str:
    """Return the message for a run that a signal has ended immediately."""
    hint = resume_hint(phase, command)
    if phase is not None and phase.name == "closing":
        hint = f"; the last step is saved, go on with: {command(phase.folder)}"
    elif phase is not None and phase.name == "complete":
        export_hint = _discard_partial_export(phase.folder, command)
        hint = f"; the run in {phase.folder} is complete{export_hint}"
    return f"{stop_reason(signum)}{hint}"


def resume_hint(phase: Phase | None, command: Command) -> str:
    """Return the end of a message that says how to resume, or nothing without a checkpoint."""
    if phase is None:
        return ""
    if phase.name == "complete":
        rest = _discard_partial_export(phase.folder, command)
        return rest and f"; the run in {phase.folder} is complete{rest}"
    if step := RunInfo.read_if_any(phase.folder).committed:
        return f"; go on from step {step} with: {command(phase.folder)}"
    return ""


def _discard_partial_export(folder: Path, command: Command) -> str:
    """Delete an incomplete ``--export-to`` folder, and return a hint on how to finish the export.

    A run removes ``export_to`` from its settings once the export and the upload are done.
    """
    try:
        out = migration.read_settings(folder).get("export_to")
    except ConfigError:
        return ""
    if out is None:
        return ""
    discard_temporary(Path(out))
    return f", but its export is not; finish it with: {command(folder)}"


def resume_command(folder: Path, address: str | None = None) -> str:
    """Return the command that resumes a run, on each machine if several meet at ``address``."""
    if address is None:
        return StoredRun(folder).resume_command
    return shell_line("thinwire", "train", "--resume", str(folder), "--address", address)


def torchrun_resume_command(
    folder: Path, world_size: int, local_world_size: int, name: str = "train"
) -> str:
    """Return the command that resumes a run on each machine under torchrun."""
    nodes = "" if world_size == local_world_size else f"--nnodes {world_size // local_world_size} "
    gap = " … " if nodes else " "  # the address of the machines is not known here
    command = shell_line("thinwire", name, "--resume", str(folder))
    return f"torchrun {nodes}--nproc-per-node {local_world_size}{gap}-m {command}"
