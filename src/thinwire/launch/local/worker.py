"""One rank of a run under any launcher: it joins the others, works, and reports a failure."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw
from thinwire import ranks
from thinwire.config.config import Config, ConfigError, ResolvedConfig
from thinwire.config.requests import ArrangeRequest, GenerateRequest, Request
from thinwire.launch.local.workers import Failure
from thinwire.launch.messages import Command, Phase, aborted_line, say_ending, stopped_line
from thinwire.network import TransportError
from thinwire.planning import threads
from thinwire.planning.resolve.device import chosen
from thinwire.planning.widening import widening
from thinwire.tasks.registry import task_of
from thinwire.train import data_ranks, out_of_memory
from thinwire.train.bad_steps import _NotFinite
from thinwire.train.checkpoint import run_folder
from thinwire.train.checkpoint.metrics import _finite_or_none
from thinwire.train.checkpoint.stop import Stopped
from thinwire.train.jobs.arrange import Arrangement, choose_arrangement
from thinwire.train.jobs.execute import execute
from thinwire.train.jobs.start import _Process
from thinwire.train.place import Coordinator, RankPlace
from thinwire.utils import devices
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import _set_verbose, console
from thinwire.utils.console.words import full_disk_line, one_line


@dataclass(frozen=True, kw_only=True)
class Start(_Process):
    """How this process finds the others, and reports to the process that has started it.

    Attributes:
        meet: Creates torch's default process group.
        fail: Reports why this process fails.
        to_lower: The settings to lower when memory runs out.
        config: The settings of a run that trains, on which the advice for memory depends.
        hub: The coordinator in elastic training, where ``rank`` counts within the replica.
        on_result: Is called before this process prints the document of ``--json``.
    """

    meet: Callable[[], None]
    fail: Callable[[Failure], None]
    resume_command: Command
    to_lower: str
    config: Config | None = None
    hub: Coordinator | None = None
    on_result: Callable[[], None] = lambda: None


def guarded(start: Start, run: Callable[[], None]) -> int:
    """Call ``run``; on a failure, report it in one line and exit without waiting for peers."""
    stop = start.stop
    try:
        run()
        return 0
    except Stopped as stopped:
        number = stop.number or signal.SIGINT  # another rank was asked
        if stop.speaks and stop.folder is not None:
            say_ending(stopped_line(number, stopped, start.resume_command(stop.folder)))
        return 128 + number
    except KeyboardInterrupt:
        phase = Phase(stop.phase, stop.folder) if stop.phase and stop.folder else None
        say_ending(
            aborted_line(signal.SIGINT, phase if stop.speaks else None, start.resume_command)
        )
        os._exit(130)
    except (Exception, SystemExit) as error:  # noqa: BLE001  every failure ends it, with a reason
        failure = _failure(error, start.rank, start.to_lower, stop.folder, start.config)
        if isinstance(error, _NotFinite):
            failure = failure._replace(why=failure.why + error.remedy(start.resume_command))
        if not failure.expected:
            traceback.print_exc()
        start.fail(failure)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(failure.code)  # a process group with open messages may hang in its destructor


def _failure(
    error: Exception | SystemExit,
    rank: int,
    to_lower: str,
    folder: Path | None = None,
    config: Config | None = None,
) -> Failure:
    """Describe an error for the starting process, with the line to show to the user."""
    is_lost_link = isinstance(error, tw.LinkError | TransportError)
    expected = is_lost_link or isinstance(
        error, ValueError | tw.EngineError | OSError | torch.OutOfMemoryError
    )
    text = full_disk_line(error, folder) or one_line(error)
    memory_line = out_of_memory.explanation(error, to_lower, config, _is_saved(folder))
    memory = "" if config is None else out_of_memory.lacking(error)
    if memory_line is not None:
        expected = True
        text = memory_line
    cause = out_of_memory.cause(error)
    if isinstance(error, ConfigError):
        is_resumable = not isinstance(error, RunCompleteError)
        return Failure(
            2, text, time=time.time(), memory=memory, cause=cause, is_resumable=is_resumable
        )
    kind = "" if expected else f"{type(error).__name__}: "
    why = f"rank {rank}: {kind}{text}"
    if cause:
        cause = f"rank {rank}: {cause}"
    return Failure(1, why, False, is_lost_link, expected, time.time(), memory, cause)


def _is_saved(folder: Path | None) -> bool:
    """Return whether the run in ``folder`` has a checkpoint."""
    with contextlib.suppress(ConfigError):
        return folder is not None and bool(run_folder.read(folder).get("committed"))
    return False


def work(
    config: ResolvedConfig,
    folder: Path | None,
    resumed: bool,
    start: Start,
    request: Request,
    scratch: Path | None = None,
) -> None:
    """Join the other ranks, check that settings and data agree, and execute the request.

    ``folder``: of the run, known on rank 0, and on all ranks if it is ``resumed``. ``scratch``: a
    temporary folder shared by the processes of this machine.
    """
    needs_data = not isinstance(request, GenerateRequest)
    if resumed:  # An error before the first step is then one of a run with checkpoints.
        start.stop.folder = folder
    config, data, place = _enter(config, start, scratch, needs_data)
    # Generating a token at a time is bound by memory, where half precision is the faster one.
    with widening(config) if needs_data else contextlib.nullcontext():
        document = execute(config, data, place, folder, resumed, start, request)
    if config.json and document is not None:
        start.on_result()
        outcome.print_result(_finite_or_none(document))
    dist.destroy_process_group()


def arrange(
    config: ResolvedConfig, start: Start, request: ArrangeRequest, scratch: Path
) -> Arrangement | None:
    """Measure the machines, and leave this process ready to train; rank 0 returns the choice."""
    config, data, place = _enter(config, start, scratch, needs_data=True)
    torch.set_num_threads(threads.beside_other_work(config, 1))
    screen = console(to_stderr=config.json, quiet=start.rank != 0)
    choice = choose_arrangement(config, data, place, request, screen)
    dist.destroy_process_group()
    ranks.count_anew()
    devices._release(place.device)
    return choice


def _enter(
    config: ResolvedConfig, start: Start, scratch: Path | None, needs_data: bool
) -> tuple[ResolvedConfig, Any, RankPlace]:
    """Take a device, read the data, and meet the other ranks (collective)."""
    # On any error torch logs the whole schedule, page after page. The error itself says more.
    logging.getLogger("torch.distributed.pipelining.schedules").setLevel(logging.CRITICAL)
    _set_verbose(config.verbose)
    torch.set_num_threads(threads.default_threads(config, start.local_world_size))
    place = RankPlace(
        start.rank,
        start.world_size,
        devices.activate(chosen(config.device, start.local_rank)),
        start.local_world_size,
        1 if start.hub else config.parallel.data,
        config.parallel.tensor,
        start.hub,
    )
    data: Any = None
    if needs_data and data_ranks.reads(config, start.rank, start.world_size):
        with status_line.doing("reading the data …"):
            data = task_of(config).load(config, scratch)
    sys.stdout.reconfigure(errors="replace")  # type: ignore[union-attr]
    start.meet()
    if needs_data:
        config, data = data_ranks.share(config, data, start.rank, start.world_size)
    data_ranks.agree(config, data)
    return config, data, place
