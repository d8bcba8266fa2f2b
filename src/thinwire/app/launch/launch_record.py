"""Writes into a run's folder how the run is launched, where no coordinator does that."""

from __future__ import annotations

from pathlib import Path

from thinwire.app.config.config import Config
from thinwire.app.launch.job import Job
from thinwire.app.planning.arrange.rearranging import record_resume
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun


def record_launch(job: Job, config: Config) -> Path:
    """Return the folder of a job that trains with the resolved ``config``; a new run gets one."""
    from thinwire.app.runs import run_folder  # which imports torch

    folder = job.folder or run_folder.create_new_run_folder(config)
    if StoredRun(folder).command != job.command:
        RunInfo.record_launch(folder, command=job.command)
    if job.folder is not None:
        record_resume(folder, config)
    return folder
