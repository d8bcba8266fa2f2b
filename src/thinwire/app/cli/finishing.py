"""Finish the export of a run that ``--resume`` finds with all its steps done."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.local import processes
from thinwire.app.launch.messages import Phase, format_aborted, print_exit_reason, resume_hint
from thinwire.app.runs import kept_samples
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console, say, waiting
from thinwire.utils.console.words import is_disk_full, shell_line
from thinwire.utils.signals import handle_signals, run_cleanups

_RETRY_S = 20.0  # between attempts to export to a full disk


def finish_export(
    config: Config, folder: Path, command: str, is_alone: bool = True, fetches: bool = False
) -> bool:
    """Export a complete run if its export is pending, and return whether the run is finished.

    If other machines hold shards of the result, the run is reopened instead. Its ranks then resume
    after the last step, and end normally.

    Args:
        config: The settings of the resumed run.
        folder: The run's folder.
        command: The name of the command that was typed.
        is_alone: Whether this command may end by itself, since no other machine runs it too.
        fetches: Whether the result is copied to this machine at the end of the run.

    Raises:
        ConfigError: The export exists already, or can't be written.
    """
    if not StoredRun(folder).is_complete or not (config.export_to or fetches):
        return False
    stored = StoredRun(folder).read_config()
    if _get_stopping_criteria(config) != _get_stopping_criteria(stored):
        return False
    with waiting(console(config.json), "loading torch …"):
        # This loads numpy without its threads, so that this process can fork.
        processes.preload_modules(["numpy", "thinwire.app.export.export"])
    from thinwire.app.export import export
    from thinwire.app.runs import result

    # A run drops export_to from its settings once the export and the upload are done.
    is_due = stored.export_to or config.push or not export.is_export_current(config, folder)
    if config.export_to and not is_due:
        if not is_alone:
            return False  # The ranks say on every machine that the run is complete.
        kept_samples.delete_training_data(folder)  # A killed command may have left them.
        raise ConfigError(
            f"--resume {folder} is complete, and its result is in {config.export_to}; raise "
            f"{_format_limit_flags(stored)} to train longer"
        )
    is_local = result.has_local_result(folder)
    if is_local and not config.export_to:
        return False
    if not (is_local and is_alone):
        StoredRun(folder).delete_summary()
        return False
    kept_samples.delete_training_data(folder)
    export.check_destinations(config, folder)
    with hint_resume_on_abort(folder, command):
        export.export_local_copy(config, folder)
    if config.json:
        outcome.print_result(StoredRun(folder).read_summary())
    return True


def export_patiently(config: Config, folder: Path) -> None:
    """Export a complete run; one that can pause waits for disk space, up to its limit for that."""
    from thinwire.app.export import export

    limit_s = config.pipeline.pause_limit if (config.machines or 1) > 1 else 0
    screen = console(config.json)
    since = None
    while True:
        try:
            export.export_local_copy(config, folder)
            return
        except (ConfigError, OSError) as error:
            left_s = limit_s if since is None else since + limit_s - time.time()
            if left_s <= 0 or not is_disk_full(error):
                raise
            if since is None:
                since = time.time()
                start = time.strftime("%H:%M")
                say(screen, f"thinwire: paused since {start}; waiting for disk space: {error}")
        with waiting(screen, "waiting for disk space …"):
            time.sleep(min(_RETRY_S, left_s))


@contextlib.contextmanager
def hint_resume_on_abort(folder: Path, command: str) -> Iterator[None]:
    """Show how ``command`` resumes the final export, if an error or a signal interrupts it.

    A signal ends the process at once, after the command's temporary folder ``scratch`` is deleted.
    """
    phase = Phase("complete", folder)

    def format_resume(folder: Path) -> str:
        return shell_line("thinwire", command, "--resume", str(folder))

    def abort_on_signal(signum: int, frame: object) -> None:
        try:
            # Passing the signal on would print a second line, and lose the exit code of SIGHUP.
            run_cleanups()
            print_exit_reason(format_aborted(signum, phase, format_resume))
            outcome.print_failure(128 + signum)
        finally:
            # This may run inside a finalizer, where Python would print SystemExit and discard it.
            os._exit(128 + signum)

    try:
        with handle_signals(abort_on_signal):
            yield
    except ConfigError as error:
        raise ConfigError(f"{error}{resume_hint(phase, format_resume)}") from None


def _get_stopping_criteria(config: Config) -> tuple[int | None, ...]:
    train = config.train
    return train.steps or None, None if train.steps else train.epochs, train.early_stopping_patience


def _format_limit_flags(config: Config) -> str:
    if config.train.early_stopping_patience:
        return "--train.early-stopping-patience, --train.epochs or --train.steps"
    return "--train.epochs or --train.steps"
