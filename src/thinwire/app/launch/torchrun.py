"""Runs one of the ranks that torchrun has started, or has started again after a failure."""

from __future__ import annotations

import contextlib
import datetime
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from thinwire.app.config.config import ConfigError, ResolvedConfig
from thinwire.app.launch import preflight
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.job import Job
from thinwire.app.launch.launch_record import record_launch
from thinwire.app.launch.local import worker
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.messages import print_exit_reason, torchrun_resume_command
from thinwire.app.launch.peers import TorchrunPeers
from thinwire.app.launch.rendezvous import open_rendezvous
from thinwire.app.launch.report import Report
from thinwire.app.launch.worker_reports import Reporter
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.images import suit_images
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import out_folder, run_folder
from thinwire.app.runs.earlier_options import EarlierOptions
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import data_ranks
from thinwire.app.train.checkpoint import run_data
from thinwire.app.train.checkpoint.stop import Stop
from thinwire.app.train.report import overview
from thinwire.utils.awake import WakeLock
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import notify
from thinwire.utils.signals import clean_up_on_signal


def run_rank(job: Job, peers: TorchrunPeers) -> int:
    """Run this rank, and return its exit code."""
    config = job.config
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    local_rank = int(os.environ["LOCAL_RANK"])
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))

    def init_group() -> None:
        timeout = datetime.timedelta(seconds=config.pipeline.first_deadline)
        peers.rendezvous.init_group(timeout, os.environ["MASTER_ADDR"])

    bug_report = BugReport(job.folder)

    def add_report(report: Report) -> None:
        if line := bug_report.add(report, socket.gethostname()):
            notify(line)

    def report_failure(failure: Failure) -> None:
        print_exit_reason(f"error: {failure.final_reason}{bug_report.format_hint()}")
        outcome.print_failure(failure.code)  # This process exits without returning.
        if open_rendezvous.cache_info().currsize:  # Otherwise the store can't be reached.
            peers.rendezvous.publish_failure(failure.reason, failure.code)

    def resume_command(folder: Path) -> str:
        return torchrun_resume_command(folder, size, local_size, job.command)

    stop = Stop(reports_stop=local_rank == 0)
    context = worker.WorkerContext(
        rank,
        size,
        local_rank,
        local_size,
        init_group=init_group,
        report_failure=report_failure,
        reporter=Reporter(add_report),
        on_folder=bug_report.use_folder,
        resume_command=resume_command,
        stop=stop,
        memory_options=task_of(config).memory_options,
        config=config if job.trains else None,
    )
    stop.install_handlers()
    job.on_started()

    def run_job() -> None:
        # The handlers above, and the end of a failed rank, skip the cleanup of the command.
        with scratch_folder(job.scratch) as scratch:
            peers.rendezvous.meet(config.pipeline.first_deadline)
            with WakeLock() if local_rank == 0 and job.trains else contextlib.nullcontext():
                _check_and_run(job, peers, context, scratch)
        if rank == 0:
            peers.record_complete()

    return worker.run_guarded(context, run_job)


def _check_and_run(
    job: Job, peers: TorchrunPeers, context: worker.WorkerContext, scratch: Path
) -> None:
    """Check the settings and create the run folder, as a starting process does otherwise."""
    is_new = job.trains and job.folder is None and peers.is_first
    if is_new and job.config.out is not None:
        run_folder.clear_abandoned_start(Path(job.config.out))
    config = _resolve_config(job, peers, context, scratch)
    folder = job.folder
    earlier = None if folder is None else EarlierOptions(folder)
    if is_new:
        out_folder.check_out_folder(config.out)
    if job.trains and peers.is_first:
        folder = record_launch(job, config)
        if is_new:
            peers.record_begun(folder)
    owns_folder = context.local_rank == 0 and job.trains
    tidying = _tidy_at_end(folder, is_new, context.stop, earlier)
    with tidying if owns_folder else contextlib.nullcontext():
        worker.run_request(config, folder, job.folder is not None, context, job.request, scratch)


def _resolve_config(
    job: Job, peers: TorchrunPeers, context: worker.WorkerContext, scratch: Path
) -> ResolvedConfig:
    """Return the complete settings, with the plan for the data if this rank reads them."""
    if peers.is_first and job.config.nproc and job.config.processes != context.world_size:
        notify(f"--nproc {job.config.nproc} is ignored: torchrun set {context.world_size}")
    launcher = Launcher(context.world_size, context.local_world_size)
    config = resolve(job.config, launcher, notify if peers.is_first else None)
    check_machine(config)
    peers.compare_lines("settings", config, job.request)
    if job.trains and context.local_rank == 0:
        preflight.warn_idle_device(config)
    if job.stored_request or not data_ranks.needs_data(config, context.rank, context.world_size):
        return config
    if job.folder is not None and not run_data.has_moved(config.data, job.folder):
        run_data.use_stored_samples(config, scratch, job.folder)
    data = task_of(config).load_data(config, scratch)
    if data.unused_images and job.folder is None:
        raise ConfigError(data.unused_images)
    print_line = overview.make_line_printer(config, quiet=not peers.is_first)
    return choose_defaults(suit_images(config, data), data, print_line)


@contextlib.contextmanager
def _tidy_at_end(
    folder: Path | None, is_new: bool, stop: Stop, earlier: EarlierOptions | None
) -> Iterator[None]:
    """Tidy this machine's run folder, however the run in this context ends."""
    has_failed = True

    def tidy() -> None:
        local_folder = folder or stop.folder  # Other machines learn a new run's from rank 0.
        if local_folder is not None:
            run_data.tidy_run_folder(local_folder, has_failed, is_new)

    def tidy_before_training() -> None:
        if stop.phase is None:  # Later, a signal lets the run go on until it has saved its step.
            tidy()

    try:
        with clean_up_on_signal(tidy_before_training):
            yield
        has_failed = False
    except ConfigError as error:
        # A complete run that is refused has stored its samples again.
        has_failed = not isinstance(error, RunCompleteError)
        if earlier is not None:
            earlier.restore()
        raise
    finally:
        tidy()
