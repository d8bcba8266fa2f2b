"""Exports the result of a run whose steps are all done.

The export is the last thing that a run does, and can still fail: the disk may be full, or the user
may press Ctrl-C. No training is lost then, since the result is in the run's checkpoint.

* ``report_and_export`` ends a run with a coordinator.
* ``hint_resume_on_abort`` adds the command that resumes the run to the message of a failure.
* ``finish_export`` makes up for the export when that command is typed, if possible without
  starting any rank.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.job import Job
from thinwire.app.launch.local import processes
from thinwire.app.launch.messages import Phase, format_aborted, print_exit_reason, resume_hint
from thinwire.app.runs import kept_samples
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console, show_torch_loading
from thinwire.utils.console.words import shell_line
from thinwire.utils.signals import handle_signals, run_cleanups


def finish_export(job: Job, folder: Path) -> bool:
    """Export the complete run in ``folder`` if that is pending, and return whether it is finished.

    If this command can't export by itself, as when other machines hold shards of the result, the
    run is reopened instead. Its ranks then resume after the last step, and end normally.

    Raises:
        ConfigError: The export exists already, or can't be written.
    """
    config = job.config
    is_joined = job.machines.is_joined
    # A command may end by itself unless others have been started with the same line.
    is_alone = is_joined or not (config.address or job.machines.peers.world_size)
    # A replica of elastic training may have been absent at the end, and must not train on then.
    fetches = is_joined and config.checkpoint.copy and not config.parallel.elastic
    run = StoredRun(folder)
    needs_result = config.export_to or fetches
    if not run.is_complete or not needs_result:
        return False
    stored_config = run.read_config()
    if _get_stopping_criteria(config) != _get_stopping_criteria(stored_config):
        return False  # The user has changed how long the run trains.
    with show_torch_loading(config.json):
        # This loads numpy without its threads, so that this process can fork.
        processes.preload_modules(["numpy", "thinwire.app.export.export"])
    from thinwire.app.export import export
    from thinwire.app.runs import result

    # A run drops export_to from its stored settings once the export and the upload are done.
    is_pending = stored_config.export_to or config.push
    if config.export_to and not is_pending and export.is_export_current(config, folder):
        if not is_alone:
            return False  # The ranks say on every machine that the run is complete.
        kept_samples.delete_training_data(folder)  # A killed command may have left them.
        raise ConfigError(
            f"--resume {folder} is complete, and its result is in {config.export_to}; raise "
            f"{_format_limit_flags(stored_config)} to train longer"
        )

    has_local_result = result.has_local_result(folder)
    if has_local_result and not config.export_to:
        return False  # The result was only to be fetched, and it is here already.
    if not has_local_result or not is_alone:
        run.delete_summary()  # This reopens the run, so that its ranks repeat its end.
        return False

    kept_samples.delete_training_data(folder)
    export.check_destinations(config, folder)
    with hint_resume_on_abort(folder, job.command):
        export.export_local_copy(config, folder)
    if config.json:
        outcome.print_result(run.read_summary())
    return True


def report_and_export(config: Config, folder: Path, command: str, exported_step: int) -> None:
    """Show the summary of a complete run, and export it from the copy on this machine."""
    from thinwire.app.export.patiently import export_patiently
    from thinwire.app.train.report import overview

    with hint_resume_on_abort(folder, command):
        summary = StoredRun(folder).read_summary()
        screen = console(config.json)
        overview.write_report(folder, screen)
        overview.print_results(screen, summary, folder)
        if config.export_to is not None and config.checkpoint.copy:
            export_patiently(config, folder, exported_step)
    if config.json:
        outcome.print_result(summary)


@contextlib.contextmanager
def hint_resume_on_abort(folder: Path, command: str) -> Iterator[None]:
    """Show how ``command`` resumes the final export, if an error or a signal interrupts it.

    A signal ends the process at once, after cleanups such as deleting the command's scratch folder.
    """
    phase = Phase("complete", folder)

    def format_resume_command(folder: Path) -> str:
        return shell_line("thinwire", command, "--resume", str(folder))

    def abort_on_signal(signum: int, frame: object) -> None:
        try:
            # Passing the signal on would print a second line, and lose the exit code of SIGHUP.
            run_cleanups()
            print_exit_reason(format_aborted(signum, phase, format_resume_command))
            outcome.print_failure(128 + signum)
        finally:
            # This may run inside a finalizer, where Python would print SystemExit and discard it.
            os._exit(128 + signum)

    try:
        with handle_signals(abort_on_signal), BugReport(folder).catch_bugs():
            yield
    except ConfigError as error:
        raise ConfigError(f"{error}{resume_hint(phase, format_resume_command)}") from None


def _get_stopping_criteria(config: Config) -> tuple[int | None, ...]:
    """Return the settings that decide when training ends: steps, epochs and patience."""
    train = config.train
    if train.steps:  # They replace the epochs.
        return train.steps, None, train.early_stopping_patience
    return None, train.epochs, train.early_stopping_patience


def _format_limit_flags(config: Config) -> str:
    """Name the options that let a complete run train longer."""
    if config.train.early_stopping_patience:
        return "--train.early-stopping-patience, --train.epochs or --train.steps"
    return "--train.epochs or --train.steps"
