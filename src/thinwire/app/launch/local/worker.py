"""One rank of a run: it joins the other ranks, does its job, and reports a failure.

A worker that thinwire has started begins at ``run_rank``, and one of torchrun's at ``run_guarded``.
Both come to ``run_request``, which trains, or does the request of another command.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import logging
import os
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console

from thinwire import ranks
from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import PLAIN_KERNELS, Config, ConfigError, ResolvedConfig
from thinwire.app.config.requests import (
    ArrangeRequest,
    DoctorRequest,
    EvalRequest,
    GenerateRequest,
    Request,
    from_json,
    is_training,
)
from thinwire.app.evaluate.evaluate_several import evaluate_runs
from thinwire.app.export import export
from thinwire.app.export.pretrained import save_base_rows
from thinwire.app.generate.generate import run_generation
from thinwire.app.jobs import compare
from thinwire.app.jobs.arrange import Decision, choose_arrangement
from thinwire.app.jobs.doctor import run_doctor
from thinwire.app.launch import preflight
from thinwire.app.launch.error_reports import make_failure
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local import files, stdin
from thinwire.app.launch.messages import (
    Command,
    Phase,
    format_aborted,
    format_stopped,
    print_exit_reason,
    resume_command,
)
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.launch.protocol.rank_client import RankClient
from thinwire.app.launch.rendezvous import Rendezvous, open_store
from thinwire.app.launch.script import rank as script
from thinwire.app.launch.worker_reports import Reporter, describe_installation
from thinwire.app.planning import threads
from thinwire.app.planning.resolve.device import select_device
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.planning.widening import upcast_if_slow
from thinwire.app.runs import run_folder
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import share_models
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import data_ranks
from thinwire.app.train.bad_steps import NotFinite
from thinwire.app.train.checkpoint import base_model, run_data
from thinwire.app.train.checkpoint.stop import Stop, Stopped
from thinwire.app.train.place import Coordinator, RankPlace
from thinwire.app.train.process_info import ProcessInfo
from thinwire.app.train.trainer import run_training
from thinwire.models.files import Files
from thinwire.models.stored_weights import HAS_OWN_HEAD
from thinwire.network import interfaces
from thinwire.utils import devices, optional_kernels
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.details import log_details
from thinwire.utils.console.screen import console, say_detail, set_verbose, waiting
from thinwire.utils.console.streams import erase_on_output, lasting
from thinwire.utils.disk import write_json

#: In elastic training, these are done by the first replica alone.
_FIRST_REPLICA_ONLY = ("export_to", "push", "log")


@dataclasses.dataclass(frozen=True, kw_only=True)
class WorkerContext(ProcessInfo):
    """How this process finds the others, and reports to the process that has started it.

    Attributes:
        init_group: Creates torch's default process group.
        report_failure: Reports why this process fails.
        reporter: Takes this process's part of the bug report.
        memory_options: The settings to lower when memory runs out.
        config: The settings of a run that trains, on which the advice for memory depends.
        coordinator: The coordinator in elastic training, where ``rank`` counts within the replica.
        on_result: Is called before this process prints the document of ``--json``.
        on_folder: Is called with this machine's folder of a run that trains.
        defer_stop: Passes a stop on to the starting process, if that is to tell the user.
    """

    init_group: Callable[[], None]
    report_failure: Callable[[Failure], None]
    reporter: Reporter
    resume_command: Command
    memory_options: str
    config: Config | None = None
    coordinator: Coordinator | None = None
    on_result: Callable[[], None] = lambda: None
    on_folder: Callable[[Path], None] = lambda folder: None
    defer_stop: Callable[[Stopped], None] | None = None


def run_rank(
    job: WorkerJob, worker_dir: Path, local_rank: int, attach_stop: Callable[[Stop], None]
) -> int:
    """Run one rank of a job, and return its exit code.

    Args:
        job: The job of this machine's workers.
        worker_dir: The temporary folder in which they report to the starting process.
        local_rank: The number of this worker on its machine.
        attach_stop: Lets the signals of the starting process reach a ``Stop``.
    """
    if local_rank == 0:
        stdin.use_shared_stdin()
    if job.offer is not None and job.offer.script:
        rank = job.first_rank + local_rank
        report_failure = files.make_failure_writer(worker_dir, rank)
        return script.run_rank(job, rank, attach_stop, report_failure)
    request = from_json(job.request)
    # A chat ends if nobody reads its output, whereas other jobs go on.
    is_chat = isinstance(request, GenerateRequest) and request.converses and not request.serves
    with (
        erase_on_output(),
        contextlib.nullcontext() if is_chat else lasting(),
        log_details(Path(job.scratch or worker_dir)),
    ):
        return _run_builtin_job(job, worker_dir, local_rank, attach_stop)


def _run_builtin_job(
    job: WorkerJob, worker_dir: Path, local_rank: int, attach_stop: Callable[[Stop], None]
) -> int:
    rank = job.first_rank + local_rank
    config = job.config
    size = config.processes // (config.parallel.data if config.parallel.elastic else 1)
    if rank >= size:
        config = by_name.build({**job.settings, **dict.fromkeys(_FIRST_REPLICA_ONLY)})
    keeps_phase = local_rank == 0 or config.parallel.keep_going
    write_phase = files.make_phase_writer(worker_dir) if keeps_phase else None

    def resume_line(folder: Path) -> str:
        return job.offer.again if job.offer else resume_command(folder, config.address)

    files.keep_stack_of_crash(worker_dir, local_rank)
    context = WorkerContext(
        rank,
        size,
        local_rank,
        len(config.get_ranks(config.get_machine(rank))),
        init_group=partial(_init_gloo_group, config, job, worker_dir, rank),
        report_failure=files.make_failure_writer(worker_dir, rank),
        reporter=Reporter(partial(files.write_report, worker_dir)),
        resume_command=resume_line,
        on_result=partial(files.mark, worker_dir / files.PRINTED),
        stop=Stop(write_phase, reports_stop=local_rank == 0),
        memory_options=task_of(config).memory_options,
        config=config if job.request is None else None,
        is_new=not job.resumed,
        leaves_summary=job.offer is not None and rank < size and job.request is None,
        echoes_progress=job.offer is not None and local_rank == 0 and rank % size > 0,
        interruption=job.interruption,
        usual_settings=job.usual_settings,
        defer_stop=partial(files.write_stopped, worker_dir) if job.defers_stop else None,
        shows_overview=job.opens,
        answering=worker_dir / files.ANSWERING,
        on_conversation=partial(files.mark, worker_dir / files.CONVERSED),
    )
    attach_stop(context.stop)
    # The starter passes an interrupt on. Some supervisors send SIGTERM to all processes at once.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, frame: context.stop.request(number))

    def connect_and_run() -> None:
        if job.contact is None:
            _dispatch_job(config, job, context, worker_dir)
            return
        client = RankClient(config, rank, size, job.contact)
        coordinator = client if config.parallel.elastic else None
        connected = dataclasses.replace(
            context, rank=rank % size, init_group=client.init_group, coordinator=coordinator
        )
        try:
            _dispatch_job(config, job, connected, worker_dir)
        except Stopped:
            client.close()  # After any other error, the others are not waited for.
            raise
        client.close()

    status_line.share(worker_dir / files.SHOWN)
    status_line.report("meeting the other processes")
    request = from_json(job.request)
    is_scoring = isinstance(request, EvalRequest)
    is_shown = local_rank == 0 and (is_training(request) or is_scoring)
    screen = console(to_stderr=config.json or is_scoring)
    with status_line.pulsing(screen) if is_shown else contextlib.nullcontext():
        return run_guarded(context, connect_and_run)


def should_stay_alive(job: WorkerJob) -> bool:
    """Return whether this worker should wait for another job after this one."""
    if not isinstance(from_json(job.request), ArrangeRequest):
        return False
    # A process that has measured several GPUs holds memory on each of them until it ends.
    return len(devices.choose_all(job.config.device)) == 1


def _init_gloo_group(config: Config, job: WorkerJob, worker_dir: Path, rank: int) -> None:
    # These stay set for the later groups of links, replicas and tensor parallelism.
    os.environ.update(interfaces.make_variables(job.address))
    timeout = datetime.timedelta(seconds=config.pipeline.first_deadline)
    if job.store:
        host, port = job.store
        store = open_store(host, port, config.pipeline.first_deadline)
        Rendezvous(store, rank, config.processes, verbose=False).init_group(timeout, host)
        return
    name = files.TRAINING if job.request is None else files.REQUEST  # Each needs a new file.
    dist.init_process_group("gloo", f"file://{worker_dir / name}", timeout, config.processes, rank)


def _dispatch_job(config: Config, job: WorkerJob, context: WorkerContext, worker_dir: Path) -> None:
    plugins.load_all(config.plugin, quiet=True)  # The starter has said what is not loaded.
    if job.offer is not None:
        _check_revision(config, job.offer.revision)
        if job.offer.has_own_head is not None:
            HAS_OWN_HEAD[Files(config.model.source).source] = job.offer.has_own_head
    resolved = ResolvedConfig.freeze(config)
    scratch = Path(job.scratch or worker_dir)
    request = from_json(job.request)
    folder = None if job.folder is None else Path(job.folder)
    if isinstance(request, ArrangeRequest):
        with share_models():
            chosen = arrange_machines(resolved, context, request, scratch, folder)
            if chosen is not None:
                arrangement = preflight.finalize_arrangement(chosen, request, scratch)
                write_json(worker_dir / files.ARRANGED, arrangement)
        return
    # Under thinwire start, each machine has made its run folder beforehand.
    has_folder = job.resumed or job.offer is not None
    run_request(resolved, folder, has_folder, context, request, scratch)


def _check_revision(config: Config, expected: str | None) -> None:
    source = config.model.path
    if expected and source and not Path(source).exists():
        actual = Files(config.model.source).need("config.json").parent.name
        if actual != expected:
            raise ConfigError(
                f"{source} is at commit {actual[:8]} here and at {expected[:8]} on the starting "
                "machine; start there with --send model"
            )


def run_guarded(context: WorkerContext, function: Callable[[], None]) -> int:
    """Call ``function``; on a failure, report it in one line and exit without waiting for peers."""
    stop = context.stop
    context.reporter.collect_kernel_notes()
    try:
        function()
        return 0
    except Stopped as stopped:
        signum = stop.signum or signal.SIGINT  # another rank was asked
        if stop.reports_stop and context.defer_stop is not None:
            context.defer_stop(stopped)
        elif stop.reports_stop and stop.folder is not None:
            print_exit_reason(format_stopped(signum, stopped, context.resume_command(stop.folder)))
        return 128 + signum
    except KeyboardInterrupt:
        phase = Phase(stop.phase, stop.folder) if stop.phase and stop.folder else None
        shown_phase = phase if stop.reports_stop else None
        print_exit_reason(format_aborted(signal.SIGINT, shown_phase, context.resume_command))
        os._exit(130)
    except (Exception, SystemExit) as error:  # noqa: BLE001  every failure ends it, with a reason
        failure = make_failure(
            error, context.rank, context.memory_options, stop.folder, context.config
        )
        if isinstance(error, NotFinite):
            remedy = error.format_remedy(context.resume_command)
            failure = dataclasses.replace(failure, reason=failure.reason + remedy)
        if failure.reason in context.interruption:  # The last start has shown the traceback.
            failure = dataclasses.replace(failure, expected=True)
        if not failure.expected:
            traceback.print_exc()
        # A refusal and a diverged run have no bug to report, and their lines may quote the data.
        if failure.suspects_kernels or not (failure.code == 2 or failure.is_not_finite):
            with contextlib.suppress(MemoryError):  # The line of the failure matters more.
                context.reporter.report_failure(f"rank {context.rank}", error)
        context.report_failure(failure)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(failure.code)  # a process group with open messages may hang in its destructor


def run_request(
    config: ResolvedConfig,
    folder: Path | None,
    has_folder: bool,
    context: WorkerContext,
    request: Request,
    scratch: Path | None = None,
) -> None:
    """Join the other ranks, check that settings and data agree, and do the job (collective).

    The run's ``folder`` is known on rank 0, and with ``has_folder`` on all ranks, as on resuming.
    ``scratch`` is a temporary folder that the processes of this machine share.
    """
    stored_folder = folder if has_folder else None
    if has_folder:  # An error before the first step can then mention the folder's checkpoints.
        context.stop.folder = folder
    config, data, place = _set_up_rank(config, context, scratch, request, stored_folder)
    echoes = context.echoes_progress and request is None and not config.compare
    screen = console(to_stderr=config.json, quiet=context.rank != 0 and not echoes)
    # Generating a token at a time is bound by memory, where half precision is the faster one.
    is_generation = isinstance(request, GenerateRequest)
    with contextlib.nullcontext() if is_generation else upcast_if_slow(config):
        if not isinstance(request, DoctorRequest):
            with waiting(screen, "checking the base model …"):
                base_model.check_machines_agree(config, stored_folder, place)
        if request is None:
            stored = _open_run_folder(config, data, folder, has_folder, context, screen)
            stored.usual_settings = context.usual_settings
            context.on_folder(stored.folder)
            with log_details(stored.folder) if context.rank == 0 else contextlib.nullcontext():
                result = _train_and_export(config, data, place, stored, context, screen)
        elif isinstance(request, DoctorRequest):
            result = run_doctor(config, data, place, screen)
        else:
            assert folder is not None
            assert not isinstance(request, ArrangeRequest)
            stored = run_folder.open_read_only(config, folder, context.rank, context.local_rank)
            if context.local_rank == 0:
                base_model.check_base_unchanged(config, folder)
            if isinstance(request, GenerateRequest):
                result = run_generation(config, place, stored, request, context)
            else:
                result = evaluate_runs(config, data, place, stored, request, screen)
    # Only the rank that shows output prints the result, as JSON values.
    shows_result = not (screen.quiet or context.leaves_summary or echoes)
    if config.json and shows_result and result is not None:
        context.on_result()
        outcome.print_result(replace_non_finite(result))
    dist.destroy_process_group()


def arrange_machines(
    config: ResolvedConfig,
    context: WorkerContext,
    request: ArrangeRequest,
    scratch: Path,
    folder: Path | None,
) -> Decision | None:
    """Measure the machines, and leave this process ready to train; rank 0 returns the choice."""
    config, data, place = _set_up_rank(config, context, scratch, request, folder)
    torch.set_num_threads(threads.share_idle_cores(config, 1))
    screen = console(to_stderr=config.json, quiet=context.rank != 0)
    choice = choose_arrangement(config, data, place, request, screen, folder)
    dist.destroy_process_group()
    ranks.count_anew()
    devices.release_memory(place.device)
    return choice


def _set_up_rank(
    config: ResolvedConfig,
    context: WorkerContext,
    scratch: Path | None,
    request: Request,
    folder: Path | None,
) -> tuple[ResolvedConfig, Any, RankPlace]:
    """Select a device, join the process group, and read the data (collective).

    ``folder`` is that of a stored run.
    """
    # On any error torch logs the whole schedule, page after page. The error itself says more.
    logging.getLogger("torch.distributed.pipelining.schedules").setLevel(logging.CRITICAL)
    set_verbose(config.verbose)
    torch.set_num_threads(threads.default_threads(config, context.local_world_size))
    device = select_device(config.device, context.local_rank)
    _set_up_kernels(config, device, request)
    place = RankPlace(
        context.rank,
        context.world_size,
        devices.activate(device),
        context.local_world_size,
        1 if context.coordinator else config.parallel.data,
        config.parallel.tensor,
        context.coordinator,
    )
    sys.stdout.reconfigure(errors="replace")  # type: ignore[union-attr]
    context.init_group()
    if folder is not None:
        config = base_model.use_kept_files(config, folder)
    data = None
    if not isinstance(request, GenerateRequest):
        is_scored = isinstance(request, EvalRequest)
        config, data = data_ranks.load_on_ranks(config, folder, scratch, is_scored)
    data_ranks.check_ranks_agree(config, data)
    return config, data, place


def _set_up_kernels(config: Config, device: torch.device, request: Request) -> None:
    """Log what this machine computes with, and turn its optional kernels off if it is told to."""
    if device.type != "cpu" or is_training(request):  # Using a run on a CPU leaves it unchanged.
        model = f"{config.model.path or config.model.kind} in {config.model.dtype}"
        job = "training" if request is None else type(request).__name__
        subject = f"{job} on {devices.describe(device)}, with {model}"
        optional_kernels.LOG.debug("%s\n%s", subject, describe_installation())
    if config.kernels == PLAIN_KERNELS:
        optional_kernels.turn_off()
        optional_kernels.LOG.info("kernels: %s uses none, since --kernels plain is set", device)


def _open_run_folder(
    config: Config,
    data: Any,
    folder: Path | None,
    has_folder: bool,
    process: ProcessInfo,
    screen: Console,
) -> run_folder.RunFolder:
    timeout = config.pipeline.first_deadline
    if process.rank == 0:
        export.check_destinations(config, folder, data.system if isinstance(data, Texts) else None)
    if has_folder:
        assert folder is not None
        stored = run_folder.open_to_resume(config, folder, process.rank, process.local_rank)
        stored.resumed = not process.is_new
    else:
        stored = run_folder.open_new_run_folder(config, folder, process.rank, process.local_rank)
    if config.model.path is not None and not config.compare:
        # The digest of a large folder takes minutes.
        with waiting(screen, "checking the base model …"), wait_for_all_ranks(timeout):
            if process.local_rank == 0:
                base_model.record_or_check_base(config, stored.folder)
                run_data.store_samples(config, data, stored.folder)
                save_base_rows(config, stored.folder)
    return stored


def _train_and_export(
    config: ResolvedConfig,
    data: Any,
    place: RankPlace,
    stored: run_folder.RunFolder,
    process: ProcessInfo,
    screen: Console,
) -> dict[str, Any]:
    _limit_threads(config, stored, process, screen)
    try:
        show_results = not (process.leaves_summary or process.echoes_progress)
        args = config, data, place, stored, screen, process.stop
        if config.compare:
            summary = compare.run_comparison(*args)
        else:
            summary = run_training(
                *args, process.shows_overview, show_results, process.interruption
            )
    except Stopped:
        dist.destroy_process_group()
        raise
    if config.export_to is None or (config.checkpoint.copy and not show_results):
        return summary  # If there is an export, the starting process writes it from its copy.
    if not summary.get("lost_replicas"):
        export.gather_and_export(config, place, stored)
    elif process.rank == 0 or stored.has_taken_over:  # The ranks can no longer act together.
        export.export_local_copy(config, stored.folder)
    return summary


def _limit_threads(
    config: Config, folder: run_folder.RunFolder, process: ProcessInfo, screen: Console
) -> None:
    """Use fewer threads if other work occupies the cores (collective).

    A resumed run keeps its number of threads, since the last digits of its losses depend on it.
    """
    limit = torch.get_num_threads()
    count = threads.share_idle_cores(config, process.local_world_size)
    count = ranks.gather_json(count)[process.rank - process.local_rank]  # alike on a machine
    if threads.requested_threads(config, process.local_world_size):
        return
    if folder.resumed:
        count = RunInfo.read(folder.folder).threads or limit
    if count < limit:
        torch.set_num_threads(count)
        folder.update_info(threads=count)
        say_detail(screen, f"threads {count} instead of {limit}, since the cores have other work")
