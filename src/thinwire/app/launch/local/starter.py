"""Runs a job in workers that this process starts: on this machine alone, or at ``--address``.

The starting process checks the settings, starts the workers and waits for them. When one fails, the
others get a few seconds to exit by themselves; then they are stopped, and one line reports the
first failure.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config import by_name
from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.config.requests import (
    EvalRequest,
    Request,
    StoredRunRequest,
    as_json,
    is_training,
)
from thinwire.app.jobs.inputs import resolve_plan
from thinwire.app.launch import messages, preflight
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.failures import Failure, Remedy
from thinwire.app.launch.job import Job
from thinwire.app.launch.launch_record import record_launch
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.supervisor import Supervisor
from thinwire.app.launch.local.workers import Workers
from thinwire.app.launch.messages import (
    Phase,
    format_aborted,
    format_stopped,
    print_exit_reason,
    resume_command,
)
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs import kept_data, stored_settings
from thinwire.app.runs.earlier_options import EarlierOptions
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils import hub_requests
from thinwire.utils.awake import WakeLock
from thinwire.utils.console import status_line
from thinwire.utils.console.details import log_details
from thinwire.utils.console.screen import console, notify, show_torch_loading, waiting
from thinwire.utils.console.words import Status
from thinwire.utils.signals import handle_signals

if TYPE_CHECKING:
    from thinwire.app.launch.recovery import Shortage

_PAUSE_POLL_S = 0.5


def run_locally(job: Job) -> int:
    """Resolve the settings, run a job, and return the exit code. Raises ConfigError."""
    with WakeLock() if job.trains else contextlib.nullcontext():
        processes.preload_modules(["numpy"])  # without its threads, so that this process can fork
        config = _resolve_and_check(job.config, job.request)
        if job.trains:
            preflight.warn_idle_device(config, any(x.startswith("--device") for x in job.words))
        modules = preflight.modules_to_preload(config)
        if processes.can_fork():
            with waiting(console(config.json), "loading libraries …"):
                processes.preload_modules(modules)
        preflight.warn_broken_packages()
        # The workers start before the data is read: tokenizers and downloads leave threads behind,
        # with which this process could not fork, and workers that are not forked import meanwhile.
        with (
            Workers(config, modules, config.parallel.keep_going) as workers,
            log_details(job.scratch or workers.scratch),
        ):
            job.on_started()
            return _run_workers(workers, job, config, job.scratch or workers.scratch)


def _resolve_and_check(config: Config, request: Request) -> ResolvedConfig:
    to_stderr = config.json or not is_training(request)
    with show_torch_loading(to_stderr), processes.limit_import_overhead():
        resolved = resolve(config, log=notify)
        preflight.check_installation(resolved.device)
        preflight.check_setup(resolved, request)
    return resolved


def _run_workers(workers: Workers, job: Job, config: ResolvedConfig, scratch: Path) -> int:
    """Let the workers arrange the run if it asks for that, and then do the job."""
    from thinwire.app.train.checkpoint.run_data import keep_run_data

    if job.trains:
        keep_run_data(config, scratch, job.folder)
    if config.address is not None:
        return _run_at_address(workers, job, config, scratch)
    supervisor = Supervisor(workers, BugReport(job.folder))
    if job.arrange_request:
        settings = by_name.to_values(config)
        survey = WorkerJob(settings, request=as_json(job.request), scratch=str(scratch))
        result = supervisor.run_or_fall_back(survey)
        if isinstance(result, Failure) and result.code == 1 and config.out and not job.folder:
            supervisor.bug_report.use_folder(Path(config.out))  # The run has no folder yet.
        if result:
            return supervisor.report_result(result)
        job = dataclasses.replace(job, request=None)
        arranged = by_name.build(workers.arrangement["settings"], job.config.given)
        config = _resolve_and_check(arranged, None)
        workers.start(config, config.parallel.keep_going)
    return _run_job(supervisor, job, scratch, _resolve_plan(job, config, scratch))


def _run_at_address(workers: Workers, job: Job, config: ResolvedConfig, scratch: Path) -> int:
    """Read the data while the other machines come, and do the job with them."""
    from thinwire.app.launch.local.same_line import SameLine

    def read_data(is_first: bool) -> Config:
        try:
            return _resolve_plan(job, config, scratch, is_first)
        except ConfigError:
            if is_first or config.machines == 2:
                raise
            return config  # A middle stage may not need the data.

    supervisor = SameLine(workers, BugReport(job.folder), dataclasses.replace(job, config=config))
    return supervisor.meet_and_run(read_data, functools.partial(_run_job, supervisor, job, scratch))


def _resolve_plan(job: Job, config: ResolvedConfig, scratch: Path, is_first: bool = True) -> Config:
    if job.stored_request:  # Its ranks read the data.
        return config
    return resolve_plan(config, scratch, job.folder, is_first)


def _run_job(supervisor: Supervisor, job: Job, scratch: Path, config: Config) -> int:
    from thinwire.app.train.checkpoint import run_data

    folder = job.folder
    is_new = job.trains and folder is None
    earlier = None if folder is None else EarlierOptions(folder)
    if job.trains and supervisor.is_first:  # The ranks of other machines make theirs by its name.
        folder = record_launch(job, config)
        supervisor.bug_report.use_folder(folder)
    trained = folder if job.trains else None
    if trained is not None:
        kept_data.store_kept_data(scratch, trained)
    work = WorkerJob(
        by_name.to_values(config),
        request=as_json(job.request),
        folder=None if folder is None else str(folder),
        resumed=not is_new,
        scratch=str(scratch),
    )
    if config.compare or not supervisor.can_restart:  # A comparison can't be resumed.
        result = supervisor.run(work)
    elif trained is not None:
        result = _train_and_recover(supervisor, work, trained, job.retries)
    else:
        result = supervisor.run_or_fall_back(work)
    messages.report_finishing()
    if isinstance(result, Failure) and result.cause and _has_nodes_option(job.request) and folder:
        result = _advise_more_machines(result, folder)
    code = supervisor.report_result(result)
    if trained is not None:
        if earlier is not None and code == 2:
            earlier.restore()
        run_data.tidy_run_folder(trained, code != 0, is_new, keeps_log=code == 1)
    return code


def _has_nodes_option(request: Request) -> bool:
    """Return whether the job is that of ``eval``, ``generate`` or ``chat``."""
    is_recalibration = isinstance(request, EvalRequest) and request.save
    return isinstance(request, StoredRunRequest) and not is_recalibration


def _advise_more_machines(failure: Failure, folder: Path) -> Failure:
    """Return a lack of memory with the advice that suits the trained run in ``folder``."""
    trained = StoredRun(folder).read_config()
    nodes = max(2, stored_settings.count_machines(trained))
    return dataclasses.replace(
        failure,
        reason=f"{failure.cause}. You can close other programs that use the memory, or spread the "
        f"model over several machines with --nodes {nodes}",
    )


def _train_and_recover(
    supervisor: Supervisor, job: WorkerJob, folder: Path, retries: bool
) -> int | Failure:
    """Let the workers train.

    Unless the run ``retries`` failures, it only lowers its memory and turns its kernels off.
    """
    from thinwire.app.launch.recovery import Recovery
    from thinwire.app.planning.resolve.device import select_device
    from thinwire.app.train import out_of_memory

    workers = supervisor.workers
    config = job.config
    settings = job.settings
    limit_s = config.pipeline.pause_limit if retries else 0
    recovery = Recovery(folder, limit_s > 0, time.time)
    job = dataclasses.replace(job, defers_stop=retries)
    # A GPU may vanish in a sleep. The next workers then have to fail, and not take the CPU.
    device = {"device": select_device("auto").type} if config.device == "auto" else {}
    while isinstance(result := supervisor.run(job), Failure):
        phase = workers.phase
        if workers.signal or (phase is not None and phase.name == "complete"):
            break
        remedy, line = recovery.handle(result, "this machine", settings, time.monotonic())
        if remedy is Remedy.END:
            return dataclasses.replace(result, reason=line)
        if not (retries or result.suspects_kernels or remedy is Remedy.LOWER_MEMORY):
            break
        notify(line)
        if remedy is Remedy.PAUSE and recovery.shortage:
            if recovery.shortage.pause.check_expired(limit_s):
                break
            code = _wait_out(recovery.shortage, limit_s, folder)
            if code:
                return code
        changes = {**device, **recovery.relief}
        job = dataclasses.replace(
            job,
            settings={**settings, **changes},
            resumed=True,
            interruption=recovery.interruption,
            usual_settings=out_of_memory.find_usual_settings(config, changes),
            opens=phase is None,
        )
        workers.restart(config, config.parallel.keep_going)
    stopped = workers.stopped
    if stopped is not None and isinstance(result, int) and result > 128:
        signum = workers.signal or result - 128
        print_exit_reason(format_stopped(signum, stopped, resume_command(folder)))
    return result


def _wait_out(shortage: Shortage, limit_s: float, folder: Path) -> int:
    """Pause until the next trial, which is the last at the limit; returns the code of a signal."""
    signals: list[int] = []
    line = shortage.pause.format_line(shortage.awaited)
    notify(Status(line))
    status_line.alert(line)
    with handle_signals(lambda signum, _: signals.append(signum)), status_line.doing(line):
        while not signals and time.monotonic() < shortage.trials.due_at:
            if shortage.pause.check_expired(limit_s):
                break
            time.sleep(_PAUSE_POLL_S)
    status_line.alert("")
    hub_requests.forget_failures()  # The next workers would inherit them.
    if not signals:
        return 0
    print_exit_reason(format_aborted(signals[0], Phase("training", folder), resume_command))
    return 128 + signals[0]
