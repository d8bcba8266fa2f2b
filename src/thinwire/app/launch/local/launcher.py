"""Runs a job: on this machine alone, with others at ``--address``, or under torchrun.

On one machine, the starting process checks the settings, starts the workers and waits for them.
When one fails, the others get a few seconds to exit by themselves; then they are stopped, and one
line reports the first failure.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.config import by_name
from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import Config, ResolvedConfig
from thinwire.app.config.requests import (
    ArrangeRequest,
    DoctorRequest,
    EvalRequest,
    Request,
    StoredRunRequest,
    as_json,
    is_training,
)
from thinwire.app.launch import messages, preflight
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.failures import Failure, Remedy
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
from thinwire.app.planning.arrange.rearranging import record_resume
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs import kept_data, stored_settings
from thinwire.app.runs.earlier_options import EarlierOptions
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils import hub_requests
from thinwire.utils.awake import WakeLock
from thinwire.utils.console import status_line
from thinwire.utils.console.details import log_details
from thinwire.utils.console.screen import console, notify, show_torch_loading, waiting
from thinwire.utils.console.streams import lasting
from thinwire.utils.console.words import Status
from thinwire.utils.signals import handle_signals

if TYPE_CHECKING:
    from thinwire.app.launch.recovery import Shortage

_PAUSE_POLL_S = 0.5


def is_torchrun() -> bool:
    """Return whether torchrun started this process."""
    return all(name in os.environ for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"))


def is_first_rank() -> bool:
    """Return whether this process is torchrun's rank 0, or none of torchrun's."""
    return not is_torchrun() or os.environ["RANK"] == "0"


def count_ranks() -> int | None:
    """Return the number of torchrun's processes on all machines, or None without torchrun."""
    return int(os.environ["WORLD_SIZE"]) if is_torchrun() else None


@lasting()
def launch(
    config: Config,
    folder: Path | None = None,
    request: Request = None,
    argv: Sequence[str] = (),
    scratch: Path | None = None,
    command: str = "train",
    choose_recipe: Callable[[Path], Recipe] | None = None,
) -> int:
    """Resolve the settings, run a job, and return the exit code.

    Args:
        config: The settings as they were given.
        folder: The folder of the run to resume or to use; None for a new one.
        request: The job, or None to train. Training also follows an ``ArrangeRequest``.
        argv: The arguments of the command line, which are shown for other machines.
        scratch: The command's temporary folder, if it has read the data already.
        command: The name that was typed, which the line that resumes the run repeats.
        choose_recipe: Under torchrun, rank 0 calls it with its scratch folder, and all ranks add
            the result to ``config``.

    Raises:
        ConfigError: A setting or an input is invalid.
    """
    with contextlib.ExitStack() as stack:
        shows_status = is_training(request) and is_first_rank()
        if shows_status:
            stack.enter_context(messages.show_activity(config.json, "starting", config.verbose))
        if is_torchrun():
            with show_torch_loading(config.json) if shows_status else contextlib.nullcontext():
                from thinwire.app.launch import torchrun

            return torchrun.run_rank(config, folder, request, command, choose_recipe)
        if is_training(request):
            stack.enter_context(WakeLock())
        return _launch_workers(config, folder, request, argv, scratch, command)


def _launch_workers(
    config: Config,
    folder: Path | None,
    request: Request,
    argv: Sequence[str],
    scratch: Path | None,
    command: str,
) -> int:
    given = config.given
    processes.preload_modules(["numpy"])  # without its threads, so that this process can fork
    config = _resolve_and_check(config, request)
    preflight.warn_idle_device(config, request, any(arg.startswith("--device") for arg in argv))
    modules = preflight.modules_to_preload(config)
    if processes.can_fork():
        with waiting(console(config.json), "loading libraries …"):
            processes.preload_modules(modules)
    preflight.warn_broken_packages()
    # The workers start before the data is read: tokenizers and downloads leave threads behind, with
    # which this process could not fork, and workers that are not forked can import meanwhile.
    with (
        Workers(config, modules, config.parallel.keep_going) as workers,
        log_details(scratch or workers.scratch),
    ):
        scratch = scratch or workers.scratch
        if is_training(request):
            from thinwire.app.train.checkpoint.run_data import keep_run_data

            keep_run_data(config, scratch, folder)
        if config.address is not None:
            from thinwire.app.launch.agent import by_address

            return by_address.launch(config, folder, request, workers, argv)
        supervisor = Supervisor(workers, BugReport(folder))
        if isinstance(request, ArrangeRequest):
            job = WorkerJob(
                by_name.to_values(config), request=as_json(request), scratch=str(scratch)
            )
            result = supervisor.run_or_fall_back(job)
            if isinstance(result, Failure) and result.code == 1 and config.out and not folder:
                supervisor.bug_report.use_folder(Path(config.out))  # The run has no folder yet.
            if result:
                return supervisor.report_result(result)
            request = None
            arranged = by_name.build(workers.arrangement["settings"], given)
            config = _resolve_and_check(arranged, request)
            workers.start(config, config.parallel.keep_going)
        return _run_job(supervisor, config, folder, request, scratch, command)


def _resolve_and_check(config: Config, request: Request) -> ResolvedConfig:
    to_stderr = config.json or not is_training(request)
    with show_torch_loading(to_stderr), processes.limit_import_overhead():
        resolved = resolve(config, log=notify)
        preflight.check_installation(resolved.device)
        preflight.check_setup(resolved, request)
    return resolved


def _run_job(
    supervisor: Supervisor,
    config: ResolvedConfig,
    folder: Path | None,
    request: Request,
    scratch: Path,
    command: str,
) -> int:
    from thinwire.app.runs import run_folder
    from thinwire.app.train.checkpoint import run_data

    if request in (None, DoctorRequest()):
        config = preflight.resolve_plan(config, scratch, folder)
    is_new = folder is None and request is None
    earlier = None if folder is None else EarlierOptions(folder)
    if is_new:
        folder = run_folder.create_new_run_folder(config)
        supervisor.bug_report.use_folder(folder)
    if request is None and folder is not None:
        kept_data.store_kept_data(scratch, folder)
        if StoredRun(folder).command != command:
            RunInfo.record_launch(folder, command=command)
        if not is_new:
            record_resume(folder, config)
    job = WorkerJob(
        by_name.to_values(config),
        request=as_json(request),
        folder=None if folder is None else str(folder),
        resumed=not is_new,
        scratch=str(scratch),
    )
    if request is None and folder is not None and not config.compare:
        result = _train_and_recover(supervisor, job, folder, retries=command == "finetune")
    elif config.compare:  # It can't be resumed.
        result = supervisor.run(job)
    else:
        result = supervisor.run_or_fall_back(job)
    messages.report_finishing()
    if isinstance(result, Failure) and result.cause and _has_nodes_option(request) and folder:
        result = _advise_more_machines(result, folder)
    code = supervisor.report_result(result)
    if request is None and folder is not None:
        if earlier is not None and code == 2:
            earlier.restore()
        run_data.tidy_run_folder(folder, code != 0, is_new, keeps_log=code == 1)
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
