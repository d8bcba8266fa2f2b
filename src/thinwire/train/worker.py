"""One worker process of a run: its setup, the work itself, and how failures are reported."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console

import thinwire as tw
from thinwire import devices
from thinwire.console import plugins
from thinwire.console.streams import lasting
from thinwire.console.words import full_disk_line, one_line
from thinwire.network import TransportError
from thinwire.train.commands import compare, export
from thinwire.train.commands.doctor import examine
from thinwire.train.commands.evaluate import score
from thinwire.train.commands.generate import generate
from thinwire.train.commands.requests import DoctorRequest, EvalRequest, GenerateRequest, from_json
from thinwire.train.feasibility import consistency, spec_checks
from thinwire.train.feasibility.device import chosen, unused
from thinwire.train.feasibility.resolving import Launcher, resolve
from thinwire.train.loop import train
from thinwire.train.machines.processes import starter_pipe
from thinwire.train.machines.stop import (
    Stop,
    Stopped,
    at_once_line,
    phase_writer,
    resume_command,
    say,
    stopped_line,
    torchrun_command,
)
from thinwire.train.machines.torchrun import Ranks
from thinwire.train.machines.workers import reason_writer
from thinwire.train.report import overview
from thinwire.train.run import data_ranks, out_of_memory, ranks, run_folder, threads
from thinwire.train.run.build import RankPlace, planned
from thinwire.train.run.elastic import Seat
from thinwire.train.run.widening import widening
from thinwire.train.settings.config import Config, ConfigError
from thinwire.train.tasks.registry import task_of


@dataclass(frozen=True)
class Start:
    """How this process was started.

    ``meet``: returns the rendezvous options of ``init_process_group``, given a timeout; None if the
    group is there. ``fail``: reports why this process fails. ``resume_command``: returns the
    command that resumes a run. ``to_lower``: the settings to lower when memory runs out.
    ``is_new``: the run begins, though each machine has its folder. ``seat``: of a replica that may
    come and go.
    """

    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    meet: Callable[[datetime.timedelta], dict[str, Any]] | None
    fail: Callable[[dict[str, Any]], None]
    resume_command: Callable[[Path], str]
    stop: Stop
    to_lower: str
    is_new: bool = False
    seat: Seat | None = None


@lasting()
def run_launched(
    config: Config,
    folder: Path | None,
    resumed: bool,
    request_json: Mapping[str, Any] | None,
    scratch: Path,
    rank: int,
    world_size: int,
    first_rank: int = 0,
    store: Sequence[Any] | None = None,
) -> int:
    """Run the worker ``rank`` that ``launch`` started on this machine; returns the exit code.

    ``request_json``: a request as ``as_json`` returns it; None to train. ``first_rank``: the lowest
    rank on this machine. ``store``: host and port of torch's store, if there are several machines.
    """
    start = launched(config, scratch, rank, world_size, first_rank, store)
    request = None if request_json is None else from_json(request_json)

    def run() -> None:
        plugins.load(config.plugin, quiet=True)  # the starter has said what is not loaded
        work(config, folder, resumed, start, request, scratch)

    return guarded(start, run)


def launched(
    config: Config,
    scratch: Path,
    rank: int,
    world_size: int,
    first_rank: int,
    store: Sequence[Any] | None = None,
) -> Start:
    """Begin to heed the process that has started this one; the arguments are ``run_launched``'s."""
    note = phase_writer(scratch) if rank == first_rank else None
    start = Start(
        rank,
        world_size,
        local_rank=rank - first_rank,
        local_world_size=config.nproc or 1,
        meet=partial(_store_options, *store) if store else partial(_file_options, scratch),
        fail=reason_writer(scratch, rank),
        resume_command=partial(resume_command, address=config.address),
        stop=Stop(note),
        to_lower=task_of(config).to_lower,
    )
    threading.Thread(target=_listen, args=(start.stop,), daemon=True).start()
    # the starter passes an interrupt on; some supervisors send SIGTERM to all processes at once
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, frame: start.stop.ask(number))
    return start


def _file_options(scratch: Path, timeout: datetime.timedelta) -> dict[str, Any]:
    return {"init_method": f"file://{scratch / 'rendezvous'}"}


def _store_options(host: str, port: int, timeout: datetime.timedelta) -> dict[str, Any]:
    store = dist.TCPStore(  # type: ignore[attr-defined]  # public, but not exported
        host, port, is_master=False, timeout=timeout
    )
    return {"store": store}


def run_under_torchrun(
    config: Config,
    resume_from: Path | None,
    request: EvalRequest | GenerateRequest | DoctorRequest | None = None,
) -> int:
    """Run one of the workers that torchrun started; returns the exit code.

    ``resume_from``: the folder of the run to resume or to evaluate; None for a new one.
    """
    local_world_size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    world_size = int(os.environ["WORLD_SIZE"])
    meetings: list[Ranks] = []  # on several machines

    def fail(failure: dict[str, Any]) -> None:
        print(f"thinwire: error: {failure['message']}", file=sys.stderr)
        for meeting in meetings:
            meeting.tell(failure["message"], failure["code"])

    start = Start(
        rank=int(os.environ["RANK"]),
        world_size=world_size,
        local_rank=int(os.environ["LOCAL_RANK"]),
        local_world_size=local_world_size,
        meet=lambda timeout: meetings[0].join(timeout) if meetings else {"init_method": "env://"},
        fail=fail,
        resume_command=lambda folder: torchrun_command(folder, world_size, local_world_size),
        stop=Stop(),
        to_lower=task_of(config).to_lower,
    )
    start.stop.watch()

    def run() -> None:
        if local_world_size < world_size:
            meetings.append(Ranks(start.rank, world_size, start.local_rank == 0))
        _checked_run(config, resume_from, start, request)

    return guarded(start, run)


def _checked_run(
    config: Config,
    resume_from: Path | None,
    start: Start,
    request: EvalRequest | GenerateRequest | DoctorRequest | None,
) -> None:
    """Check the settings and create the run folder, which ``launch`` does without torchrun, then
    run."""
    if start.rank == 0 and config.nproc and config.processes != start.world_size:
        print(
            f"thinwire: --nproc {config.nproc} is ignored: torchrun set {start.world_size}",
            file=sys.stderr,
        )
    launcher = Launcher(start.world_size, start.local_world_size)
    complete = resolve(config, launcher, None if start.rank else lambda x: say(f"thinwire: {x}"))
    spec_checks.check_machine(complete)
    if request is None and start.local_rank == 0 and (line := unused(config.device)):
        say(f"thinwire: {line}")
    if isinstance(request, GenerateRequest):
        work(complete, resume_from, True, start, request)
        return
    if data_ranks.reads(complete, start.rank, start.world_size):
        data = task_of(complete).load(complete)
        complete = planned(complete, data, overview.note(config, quiet=start.rank != 0))
    folder = resume_from
    if folder is None and start.rank == 0 and request is None:
        consistency.check_out(complete)
        folder = run_folder.create(complete)
    work(complete, folder, resume_from is not None, start, request)


def guarded(start: Start, run: Callable[[], None]) -> int:
    """Call ``run``; on a failure, report it in one line and exit without waiting for peers."""
    stop = start.stop
    try:
        run()
        return 0
    except Stopped as stopped:
        number = stop.number or signal.SIGINT  # another rank was asked
        if start.local_rank == 0:
            assert stop.folder is not None
            say(stopped_line(number, stopped, start.resume_command(stop.folder)))
        return 128 + number
    except KeyboardInterrupt:
        phase = None
        if start.local_rank == 0 and stop.phase is not None and stop.folder is not None:
            phase = stop.phase, stop.folder
        say(at_once_line(signal.SIGINT, phase, start.resume_command))
        os._exit(130)
    except (Exception, SystemExit) as error:  # noqa: BLE001  every failure ends it, with a reason
        failure = _failure(error, start.rank, start.to_lower, stop.folder)
        if not failure["expected"]:
            traceback.print_exc()
        start.fail(failure)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(failure["code"])  # a process group with open messages may hang in its destructor


def _failure(
    error: Exception | SystemExit, rank: int, to_lower: str, folder: Path | None = None
) -> dict[str, Any]:
    """Describe an error for the starting process, with the line to show to the user."""
    expected = isinstance(
        error,
        ValueError
        | tw.LinkError
        | TransportError
        | tw.EngineError
        | OSError
        | torch.OutOfMemoryError,
    )
    by_user = isinstance(error, ConfigError)
    text = full_disk_line(error, folder) or one_line(error)
    if (memory_line := out_of_memory.explanation(error, to_lower)) is not None:
        expected, text = True, memory_line
    kind = "" if expected else f"{type(error).__name__}: "
    return {
        "message": text if by_user else f"rank {rank}: {kind}{text}",
        "code": 2 if by_user else 1,
        "expected": expected,
        "consequence": isinstance(error, tw.LinkError | TransportError),
        "time": time.time(),
    }


def _listen(stop: Stop) -> None:
    """Handle the signals that the starting process writes to stdin, as numbers.

    Exits when stdin closes, since the starting process is gone.
    """
    while number := os.read(starter_pipe(), 1):
        stop.ask(number[0])
    os._exit(1)


def work(
    config: Config,
    folder: Path | None,
    resumed: bool,
    start: Start,
    request: EvalRequest | GenerateRequest | DoctorRequest | None,
    scratch: Path | None = None,
) -> None:
    """Join the other ranks, check that settings and data agree, and execute the request.

    ``folder``: of the run, known on rank 0, and on all ranks if it is ``resumed``. ``scratch``: a
    temporary folder shared by the processes of this machine.
    """
    # on any error torch logs the whole schedule, page after page; the error itself says more
    logging.getLogger("torch.distributed.pipelining.schedules").setLevel(logging.CRITICAL)
    torch.set_num_threads(threads.default_threads(config, start.local_world_size))
    device = devices.activate(chosen(config.device, start.local_rank))
    place = RankPlace(
        start.rank,
        start.world_size,
        device,
        start.local_world_size,
        1 if start.seat else config.parallel.data,
        config.parallel.tensor,
        start.seat,
    )
    needs_data = not isinstance(request, GenerateRequest)
    reads = needs_data and data_ranks.reads(config, start.rank, start.world_size)
    data: Any = task_of(config).load(config, scratch) if reads else None
    sys.stdout.reconfigure(errors="replace")  # type: ignore[union-attr]
    screen = overview.console(to_stderr=config.json, quiet=start.rank != 0)
    timeout = datetime.timedelta(seconds=config.pipeline.first_deadline)
    if start.meet is not None:
        options = start.meet(timeout)
        dist.init_process_group(
            "gloo", timeout=timeout, rank=start.rank, world_size=start.world_size, **options
        )
    if needs_data:
        config, data = data_ranks.share(config, data, start.rank, start.world_size)
    data_ranks.agree(config, data)
    # a token at a time is bound by memory, where half precision is the faster one
    with widening(config) if needs_data else contextlib.nullcontext():
        document = _document(config, data, place, folder, resumed, start, request, screen)
    if config.json and start.rank == 0:
        print(json.dumps(document, indent=2))
    dist.destroy_process_group()


def _document(
    config: Config,
    data: Any,
    place: RankPlace,
    folder: Path | None,
    resumed: bool,
    start: Start,
    request: EvalRequest | GenerateRequest | DoctorRequest | None,
    screen: Console,
) -> dict[str, Any]:
    """Execute the request, or train; returns the result as a JSON document."""
    if isinstance(request, DoctorRequest):
        return examine(config, data, place, screen)
    if request is not None:
        assert folder is not None
        stored = run_folder.visit(config, folder, start.rank, start.local_rank)
        if isinstance(request, GenerateRequest):
            return generate(config, place, stored, request)
        return score(config, data, place, stored, request, screen)
    if start.rank == 0:
        export.check_targets(config)
    if resumed:
        assert folder is not None
        stored = run_folder.resume(config, folder, start.rank, start.local_rank)
        stored = dataclasses.replace(stored, resumed=not start.is_new)
    else:
        stored = run_folder.begin(config, folder, start.rank, start.local_rank)
    _settle_threads(config, stored, start, screen)
    try:
        run = compare.compare if config.compare else train
        summary = run(config, data, place, stored, screen, start.stop)
    except Stopped:
        dist.destroy_process_group()
        raise
    if config.export_to is not None:
        export.export_at_end(config, place, stored)
    return summary


def _settle_threads(
    config: Config, folder: run_folder.RunFolder, start: Start, screen: Console
) -> None:
    """Leave the cores to other work that uses them (collective). A resumed run keeps its threads,
    on which the last digits of its losses depend."""
    most, count = torch.get_num_threads(), threads.beside_other_work(config, start.local_world_size)
    count = ranks.gather_json(count)[start.rank - start.local_rank]  # alike on a machine
    if threads.requested(config, start.local_world_size):
        return
    if folder.resumed:
        count = run_folder.read(folder.folder).get("threads", most)
    if count < most:
        torch.set_num_threads(count)
        folder.note(threads=count)
        screen.print(f"threads {count} instead of {most}, since the cores have other work")
