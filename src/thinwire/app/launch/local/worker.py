"""One rank of a run under any launcher: it joins the others, works, and reports a failure."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from thinwire import ranks
from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.config.requests import ArrangeRequest, EvalRequest, GenerateRequest, Request
from thinwire.app.jobs.arrange import Decision, choose_arrangement
from thinwire.app.jobs.execute import execute_job
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.messages import (
    Command,
    Phase,
    format_aborted,
    format_stopped,
    print_exit_reason,
)
from thinwire.app.planning import threads
from thinwire.app.planning.resolve.device import select_device
from thinwire.app.planning.widening import upcast_if_slow
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.train import data_ranks, out_of_memory
from thinwire.app.train.bad_steps import NotFinite
from thinwire.app.train.checkpoint import base_model
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.app.train.device_errors import explain_device_error
from thinwire.app.train.place import Coordinator, RankPlace
from thinwire.app.train.process_info import ProcessInfo
from thinwire.network import TransportError
from thinwire.utils import devices, hub_requests
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import console, set_verbose
from thinwire.utils.console.words import describe_error, full_disk_line, is_disk_full, one_line
from thinwire.utils.errors import find_origin, is_not_finite


@dataclasses.dataclass(frozen=True, kw_only=True)
class WorkerContext(ProcessInfo):
    """How this process finds the others, and reports to the process that has started it.

    Attributes:
        init_group: Creates torch's default process group.
        report_failure: Reports why this process fails.
        memory_options: The settings to lower when memory runs out.
        config: The settings of a run that trains, on which the advice for memory depends.
        coordinator: The coordinator in elastic training, where ``rank`` counts within the replica.
        on_result: Is called before this process prints the document of ``--json``.
        defer_stop: Passes a stop on to the starting process, if that is to tell the user.
    """

    init_group: Callable[[], None]
    report_failure: Callable[[Failure], None]
    resume_command: Command
    memory_options: str
    config: Config | None = None
    coordinator: Coordinator | None = None
    on_result: Callable[[], None] = lambda: None
    defer_stop: Callable[[Stopped], None] | None = None


def run_guarded(context: WorkerContext, function: Callable[[], None]) -> int:
    """Call ``function``; on a failure, report it in one line and exit without waiting for peers."""
    stop = context.stop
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
        context.report_failure(failure)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(failure.code)  # a process group with open messages may hang in its destructor


def make_failure(
    error: Exception | SystemExit,
    rank: int,
    memory_options: str,
    folder: Path | None = None,
    config: Config | None = None,
) -> Failure:
    """Describe an error for the starting process, with the line to show to the user."""
    origin = find_origin(error)
    memory_line = out_of_memory.explain_oom(error, memory_options, config, _has_checkpoint(folder))
    device_line = explain_device_error(error)
    is_lost_link = isinstance(origin, tw.LinkError | TransportError) and device_line is None
    lacks_space = is_disk_full(error) and not is_lost_link  # A link quotes the other rank's error.
    line = memory_line or device_line or full_disk_line(origin, folder)
    is_known = isinstance(error, ValueError | tw.EngineError | OSError)
    expected = is_lost_link or is_known or line is not None
    text = line or (one_line(origin) if expected else describe_error(origin))
    cause = out_of_memory.oom_line_without_advice(error)
    is_refusal = isinstance(error, ConfigError)
    prefix = "" if is_refusal else f"rank {rank}: "
    return Failure(
        code=2 if is_refusal else 1,
        reason=prefix + text,
        consequence=is_lost_link,
        expected=expected,
        time=time.time(),
        memory="" if config is None else out_of_memory.classify_oom(error),
        cause=cause and prefix + cause,
        is_resumable=not isinstance(error, RunCompleteError),
        is_not_finite=is_not_finite(origin),
        is_disk_full=lacks_space,
        is_device_error=device_line is not None,
        is_hub_unreachable=hub_requests.is_unreachable(error),
    )


def _has_checkpoint(folder: Path | None) -> bool:
    """Return whether the run in ``folder`` has a checkpoint."""
    return folder is not None and RunInfo.read_if_any(folder).committed > 0


def run_request(
    config: ResolvedConfig,
    folder: Path | None,
    resumed: bool,
    context: WorkerContext,
    request: Request,
    scratch: Path | None = None,
) -> None:
    """Join the other ranks, check that settings and data agree, and execute the request.

    The run's ``folder`` is known on rank 0, and on all ranks if the run is ``resumed``.
    ``scratch`` is a temporary folder that the processes of this machine share.
    """
    needs_data = not isinstance(request, GenerateRequest)
    if resumed:  # An error before the first step is then one of a run with checkpoints.
        context.stop.folder = folder
    config, data, place = _set_up_rank(
        config, context, scratch, request, folder if resumed else None
    )
    # Generating a token at a time is bound by memory, where half precision is the faster one.
    with upcast_if_slow(config) if needs_data else contextlib.nullcontext():
        document = execute_job(config, data, place, folder, resumed, context, request)
    if config.json and document is not None:
        context.on_result()
        outcome.print_result(replace_non_finite(document))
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
    place = RankPlace(
        context.rank,
        context.world_size,
        devices.activate(select_device(config.device, context.local_rank)),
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
