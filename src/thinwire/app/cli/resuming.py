"""Finds the run that a training command resumes, and prepares its folder."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.config import ConfigError, PipelineConfig
from thinwire.app.launch.local import launcher, processes
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.screen import notify, show_torch_loading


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
    """Record where a run is now, or give it places of its own if it is a copy."""
    run = StoredRun(folder)
    info = run.info
    is_new_copy = run.original is not None
    if info.run and not is_new_copy:
        # A later copy of a run that has moved is recognized only by this.
        with contextlib.suppress(ConfigError):  # Resuming says what is wrong with the folder.
            RunInfo.record_launch(folder, path=str(folder.resolve()))
    if not (is_new_copy or info.branch):
        return
    with show_torch_loading(bool(typed.get("json"))):
        # This loads numpy without its threads, so that this process can fork.
        processes.preload_modules(["numpy", "thinwire.app.runs.copies"])
    from thinwire.app.runs import copies

    note = copies.separate_copy(folder, typed)
    if note and launcher.is_first_rank():
        notify(note)
