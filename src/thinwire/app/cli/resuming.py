"""Finds the run that a training command resumes, and prepares its folder."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config import plugins
from thinwire.app.config.config import PipelineConfig
from thinwire.app.launch.agent import kept_meeting
from thinwire.app.launch.local import launcher, processes
from thinwire.app.runs import migration
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import notify, show_torch_loading
from thinwire.utils.disk import close_folder
from thinwire.utils.lock import FolderInUseError, FolderLock


def prepare_resume(option: str | None, typed: Mapping[str, Any]) -> Path | None:
    """Return the folder of the run to resume, or None for a new run. Raises ConfigError.

    Args:
        option: The value of ``--resume``. A command that torchrun has restarted needs none.
        typed: The settings on the command line.
    """
    folder = None if option is None else Path(option)
    prepare = functools.partial(_prepare_folder, typed=typed)
    if not launcher.is_torchrun():
        if folder is not None:
            prepare(folder)
        return folder
    is_first = launcher.is_first_rank()
    with show_torch_loading(bool(typed.get("json"))) if is_first else contextlib.nullcontext():
        from thinwire.app.launch import torchrun

    timeout = typed.get("pipeline.first_deadline", PipelineConfig.first_deadline)
    with torchrun.exit_if_unconnected():
        return torchrun.agree_on_run(folder, timeout, prepare)


def _prepare_folder(folder: Path, typed: Mapping[str, Any]) -> None:
    """Close a run's folder to others, migrate it, and give a moved or copied one its own places."""
    run = StoredRun(folder)
    if not run.info.run:  # Resuming says what is wrong with the folder.
        return
    with blame(f"--resume {folder}", OSError):
        close_folder(folder)  # A copy may have left it open.
        _migrate_folder(folder, typed)
    kept_meeting.remove_secrets(folder)
    plugins.allow(run.info.run, typed.get("plugin", ()))
    if not (run.has_moved or run.info.branch):
        return
    with show_torch_loading(bool(typed.get("json"))):
        # This loads numpy without its threads, so that this process can fork.
        processes.preload_modules(["numpy", "thinwire.app.runs.copies"])
    from thinwire.app.runs import copies

    note = copies.separate_copy(folder, typed)
    if note and launcher.is_first_rank():
        notify(note)


def _migrate_folder(folder: Path, typed: Mapping[str, Any]) -> None:
    """Store a run in today's format, and say what that changes. Raises OSError or ConfigError."""
    if migration.needs_migration(folder):
        with blame("--resume", FolderInUseError), contextlib.ExitStack() as locks:
            locks.callback(FolderLock(folder).release)
            line = migration.migrate_folder(folder)
        if line and launcher.is_first_rank():
            notify(f"resume: {line}")
    if "data.path" in typed:
        migration.confirm_files(folder)
