"""Start a run: launch its worker processes on this machine, or become one under torchrun.

Outside torchrun, the starting process checks the settings, starts the workers and waits for them.
When one fails, the others get a few seconds to exit by themselves; then they are stopped, and one
line reports the first failure.
"""

from __future__ import annotations

import contextlib
import json
import os
import pkgutil
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

from thinwire.console.screen import console, waiting
from thinwire.console.streams import lasting
from thinwire.train.commands.requests import (
    AS_TRAINED,
    OFF,
    DoctorRequest,
    EvalRequest,
    GenerateRequest,
    as_json,
)
from thinwire.train.feasibility import consistency, device, spec_checks
from thinwire.train.feasibility.resolving import resolve
from thinwire.train.machines import processes
from thinwire.train.machines.stop import (
    at_once_line,
    handled,
    held,
    phase_in,
    resume_command,
    say,
    stopped_by,
)
from thinwire.train.machines.team import Team, gathered
from thinwire.train.machines.workers import Worker, first_reason, stop_all
from thinwire.train.settings import by_name
from thinwire.train.settings.config import KINDS, PRETRAINED, Config, ConfigError, ParallelConfig

if TYPE_CHECKING:
    from thinwire.train.tasks.base import Data

_GRACE_S = 8.0  # a dead peer is noticed in under a second, a silent one after its deadline
_POLL_S = 0.05
#: Signals within so many seconds are one: timeout(1) signals a process and then its group.
SAME_S = 0.25


def under_torchrun() -> bool:
    """Return whether torchrun started this process."""
    return all(name in os.environ for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"))


@lasting()
def train(config: Config, resume_from: Path | None = None, words: Sequence[str] = ()) -> int:
    """Check the settings, train, and return the exit code.

    ``resume_from``: the folder of the run to resume; None for a new one. ``words``: the arguments
    of the command line, to show for other machines.
    """
    if under_torchrun():
        from thinwire.train.worker import run_under_torchrun

        return run_under_torchrun(config, resume_from)
    config = _resolved(config)
    with gathered(config, words) as team:
        consistency.check_out(config)
        with (
            waiting(console(config.json, quiet=team.count > 1), "loading torch …"),
            processes.importing(),
        ):
            spec_checks.check_machine(config)
        from thinwire.train.run import run_folder

        is_chosen = any(word.startswith("--device") for word in words)
        if not is_chosen and (line := device.unused(config.device)):
            say(f"thinwire: {line}")
        if resume_from is not None:
            run_folder.read(resume_from)
        with _standing_by(config) as (scratch, workers):
            config = with_plan(config, team, scratch, resume_from)
            folder = resume_from
            if folder is None and team.index == 0:
                folder = run_folder.create(config)
            code = _launch(config, folder, resume_from is not None, None, team, scratch, workers)
            if code and resume_from is None and folder is not None:
                run_folder.discard_unbegun(folder)
            return code


@contextlib.contextmanager
def _standing_by(config: Config) -> Iterator[tuple[Path, list[Worker]]]:
    """Start this machine's workers, which wait for their job, and a temporary folder for them.

    They start before the data is read: tokenizers and downloads leave threads behind, with which
    this process could not fork, and workers that are not forked can import meanwhile.
    """
    modules = modules_of(config)
    if processes.can_fork():
        with waiting(console(config.json), "loading libraries …"):
            processes.preload(modules)
    workers: list[Worker] = []
    with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as name:
        try:
            with held():
                for _ in range(config.nproc or 1):  # one by one: a failure stops the earlier ones
                    workers.append(start_worker(Path(name), modules, workers))
            yield Path(name), workers
        finally:
            stop_all(workers)


def modules_of(config: Config) -> list[str]:
    """Return what workers take long to import."""
    modules = ["thinwire.train.worker"]
    modules += ["transformers.modeling_utils"] if KINDS[config.model.kind] in PRETRAINED else []
    modules += ["peft"] if config.lora.rank else []
    return modules


def _resolved(config: Config) -> Config:
    """Complete and check the settings, and keep this process able to fork."""
    processes.preload(["numpy"])
    with waiting(console(config.json), "loading torch …"), processes.importing():
        return resolve(config, say=lambda line: say(f"thinwire: {line}"))


def with_plan(config: Config, team: Team, scratch: Path, folder: Path | None = None) -> Config:
    """Choose the plan by the data, on machines whose ranks read them, and wait until all machines
    are ready. ``folder``: of a resumed run."""
    from thinwire.models.files import NO_WEIGHTS
    from thinwire.train.report import overview
    from thinwire.train.run import build, data_ranks, memory

    lines: list[str] = []
    error_of_data = None
    source = f" and {config.model.path}" if config.model.path else ""
    is_first = team.index == 0 and folder is None  # which has the first ranks
    estimate = memory.check_early(config) if is_first else None
    try:
        with waiting(console(config.json, quiet=team.index > 0), f"reading the data{source} …"):
            config, data = _loaded(config, scratch, folder is not None, lines.append)
            config = build.planned(config, data, lines.append)
    except ConfigError as error:
        if estimate and NO_WEIGHTS in str(error):
            raise ConfigError(f"{error}; by its configuration, {estimate}") from None
        if team.count <= 2:  # each has the first or last stage, and so needs the data
            raise
        error_of_data = error
    team.take_place(_local_parts(config, folder))
    if error_of_data is not None and any(
        data_ranks.reads(config, rank, team.world_size) for rank in team.ranks
    ):
        raise error_of_data
    for line in lines:
        overview.note(config, quiet=team.index > 0)(line)
    return config


def _loaded(
    config: Config, scratch: Path, resumed: bool, say: Callable[[str], None]
) -> tuple[Config, Data]:
    """Load the data. A model that can't be cut becomes a replica in each process of a new run."""
    from thinwire.train.feasibility.placement import as_replicas
    from thinwire.train.tasks.base import Undivided
    from thinwire.train.tasks.registry import task_of

    try:
        return config, task_of(config).load(config, scratch)
    except Undivided as error:
        if resumed:  # it was begun with other settings
            raise
        config = as_replicas(config)
        say(f"{str(error).partition(':')[0]}: each process has the whole model")
    return config, task_of(config).load(config, scratch)


def _local_parts(config: Config, folder: Path | None) -> list[int]:
    """Return the ranks whose checkpoint parts are on this machine."""
    if folder is None:
        return []
    from thinwire.train.folder import checkpoint_part

    folders = [folder] + ([Path(config.checkpoint.dir)] if config.checkpoint.dir else [])
    return sorted({rank for parts in folders for rank in checkpoint_part.rank_folders(parts)})


@lasting()
def evaluate(config: Config, folder: Path, request: EvalRequest, words: Sequence[str] = ()) -> int:
    """Evaluate the run in ``folder``; returns the exit code."""
    if under_torchrun():
        from thinwire.train.worker import run_under_torchrun

        return run_under_torchrun(config, folder, request)
    config = _resolved(config)
    with gathered(config, words) as team:
        spec_checks.check_machine(config)
        spec_checks.check_codecs(
            (codec for codec in request.codecs if codec not in (OFF, AS_TRAINED)), config
        )
        team.take_place(_local_parts(config, folder))
        with _standing_by(config) as (scratch, workers):
            return _launch(config, folder, True, as_json(request), team, scratch, workers)


@lasting()
def examine(config: Config, words: Sequence[str] = ()) -> int:
    """Measure the machines, links and stages of a run; returns the exit code."""
    if under_torchrun():
        from thinwire.train.worker import run_under_torchrun

        return run_under_torchrun(config, None, DoctorRequest())
    config = _resolved(config)
    with gathered(config, words) as team:
        spec_checks.check_machine(config)
        with _standing_by(config) as (scratch, workers):
            config = with_plan(config, team, scratch)
            return _launch(config, Path(), False, as_json(DoctorRequest()), team, scratch, workers)


@lasting()
def generate(
    config: Config, folder: Path, request: GenerateRequest, words: Sequence[str] = ()
) -> int:
    """Continue a text with the run in ``folder``; returns the exit code."""
    if under_torchrun():
        from thinwire.train.worker import run_under_torchrun

        return run_under_torchrun(config, folder, request)
    config = _resolved(config)
    with gathered(config, words) as team:
        device.chosen(config.device)
        spec_checks.check_codecs([] if request.codec is None else [request.codec], config)
        team.take_place(_local_parts(config, folder))
        with _standing_by(config) as (scratch, workers):
            return _launch(config, folder, True, as_json(request), team, scratch, workers)


def _launch(
    config: Config,
    folder: Path | None,
    resumed: bool,
    request_json: dict[str, Any] | None,
    team: Team,
    scratch: Path,
    workers: list[Worker],
) -> int:
    """Run this machine's workers; ``folder``: of the run, None if another machine creates it."""
    store = team.share_store()
    signals = _Signals(scratch)
    with handled(signals.take):
        job = {
            "settings": by_name.values_of(config),
            "folder": None if folder is None else str(folder),
            "resumed": resumed,
            "asked": request_json,
            "first_rank": team.first_rank,
            "world_size": team.world_size,
            "store": store,
            "environment": team.environment(),
        }
        try:
            (scratch / "job.json").write_text(json.dumps(job), encoding="utf-8")
            return _run_workers(config, scratch, signals, team, workers)
        except _EndedAtOnce as ended:
            phase = phase_in(scratch)
            command = partial(resume_command, address=config.address)
            resume_hint = _resume_hint(config, phase) if phase and phase[0] == "training" else ""
            say(at_once_line(ended.number, phase, command) + resume_hint)
            team.leave(fault=stopped_by(ended.number).removeprefix("thinwire: "), code=1)
            return 128 + ended.number


def _run_workers(
    config: Config, scratch: Path, signals: _Signals, team: Team, workers: list[Worker]
) -> int:
    try:
        for worker, rank in zip(workers, team.ranks, strict=True):
            worker.rank = rank
            worker.tell(0)
        _wait(workers, signals, config.parallel, scratch, team)
    finally:
        stop_all(workers)
        show_cursor()
    failed = [worker for worker in workers if worker.failed]
    if config.parallel.keep_going and any(not w.failed and not w.stopped for w in workers):
        failed = [worker for worker in failed if worker.rank == 0]  # the run has done without them
    stop_codes = [worker.process.returncode for worker in workers if worker.ended_as_asked]
    if failed or (not stop_codes and any(worker.stopped for worker in workers)):
        return _explain(failed, scratch, config, team)
    team.leave(done=True)
    if signals.number is not None and stop_codes:
        return 128 + signals.number
    if team.index and not stop_codes:
        say(f"thinwire: complete; the result is on {team.name(0)}")
    return max(stop_codes, default=0)


def start_worker(scratch: Path, modules: Sequence[str], started: Sequence[Worker]) -> Worker:
    """Start a worker. Its stdin is a pipe that closes when this process ends for any reason.

    Only the first worker of a machine writes to the terminal; the stderr of the others goes to
    files, which are shown if they fail.
    """
    arguments = ["_worker", str(scratch), str(len(started)), *modules]
    stderr = scratch / f"stderr-{len(started)}" if started else None
    pipes = [other.process.stdin for other in started if other.process.stdin is not None]
    run = partial(worker_main, arguments[1:])
    return Worker(processes.start(arguments, run, stderr, pipes), stderr)


class _EndedAtOnce(BaseException):
    """Raised by a signal that ends the run immediately."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


class _Signals:
    """Handles signals while workers run: during training, the first one asks them to stop.

    Any other raises ``_EndedAtOnce``, so that the workers are ended and temporary files removed.
    """

    def __init__(self, scratch: Path) -> None:
        self.number: int | None = None  # of the signal that asked
        self._asked_at = 0.0
        self._scratch = scratch

    def take(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self.number is not None and now - self._asked_at < SAME_S:
            return
        self._asked_at = now
        phase = phase_in(self._scratch)
        if self.number is not None or phase is None or phase[0] != "training":
            raise _EndedAtOnce(number)
        self.number = number


def show_cursor() -> None:
    """Show the terminal's cursor again, which a killed worker may have left hidden."""
    for to_stderr, stream in ((False, sys.stdout), (True, sys.stderr)):
        if stream.isatty():
            console(to_stderr).show_cursor()  # older consoles of Windows know no escape codes


def _wait(
    workers: list[Worker], signals: _Signals, parallel: ParallelConfig, scratch: Path, team: Team
) -> None:
    """Wait until all workers have ended, or a few seconds after one has failed or stopped, here or
    on another machine. Replicas that keep going end by themselves if they can't."""
    give_up_at: float | None = None
    asked = False
    while any(worker.ended_at is None for worker in workers):
        now = time.monotonic()
        if signals.number is not None and not asked:
            asked = True
            running = next(worker for worker in workers if worker.ended_at is None)
            ask_to_stop(running, signals.number, parallel.sync_every)
        for worker in workers:
            if worker.ended_at is None and worker.process.poll() is not None:
                worker.ended_at = now
        needs_all = not parallel.keep_going or phase_in(scratch) is None
        failed = any(w.failed and (needs_all or w.rank == 0) for w in workers)
        if give_up_at is None and (failed or any(w.ended_as_asked for w in workers)):
            give_up_at = now + _GRACE_S
        if give_up_at is None and needs_all and team.has_faults:
            begun = phase_in(scratch) is not None  # else workers may still be waiting for others
            if team.has_failed(begun):
                give_up_at = now + _GRACE_S * begun
        if give_up_at is not None and now >= give_up_at:
            return
        time.sleep(_POLL_S)


def ask_to_stop(worker: Worker, number: int, sync_every: int | None) -> None:
    """Pass a signal on to one worker. The others learn of it with the result of the step, other
    replicas at their next exchange."""
    when = (
        "this step"
        if sync_every is None
        else f"the replicas' next exchange, every {sync_every} steps"
    )
    say(f"thinwire: stopping after {when}, which will be saved; once more to stop at once")
    worker.tell(number)


def _explain(failed: list[Worker], scratch: Path, config: Config, team: Team) -> int:
    """Print one line with the first failure on any machine and how to resume; returns the exit
    code.

    A lost link is only reported if no other worker or machine has failed for another reason.
    """
    text, code, consequence = first_reason(failed, scratch)
    cause = team.cause() if consequence else None
    text, code = cause or (text, code)
    say(f"thinwire: error: {text}{_resume_hint(config, phase_in(scratch))}")
    team.leave(fault=text, code=code, consequence=consequence)
    return code


def _resume_hint(config: Config, phase: tuple[str, Path] | None) -> str:
    """Return the part of a message that says how to resume; empty if no checkpoint was saved."""
    from thinwire.train.run import run_folder

    with contextlib.suppress(ConfigError):
        if phase is None or phase[0] == "complete":
            return ""
        if step := run_folder.read(phase[1]).get("committed"):
            return f"; go on from step {step} with: {resume_command(phase[1], config.address)}"
    return ""


def worker_main(arguments: list[str]) -> int:
    """Run ``thinwire _worker SCRATCH LOCAL_RANK MODULE…``, as started by ``start_worker``."""
    scratch = Path(arguments[0])
    # a signal ends the starter where it stands, until there is a job
    processes.stand_by(arguments[2:], partial(shutil.rmtree, scratch, ignore_errors=True))
    from thinwire.train.worker import run_launched

    job = json.loads((scratch / "job.json").read_text(encoding="utf-8"))
    os.environ.update(job["environment"])
    rank = job["first_rank"] + int(arguments[1])
    if "entry" in job:  # of thinwire start and join, which know this module
        return int(pkgutil.resolve_name(job["entry"])(job, scratch, rank))
    config = by_name.build(job["settings"])
    return run_launched(
        config,
        None if job["folder"] is None else Path(job["folder"]),
        job["resumed"],
        job["asked"],
        scratch,
        rank,
        job["world_size"],
        job["first_rank"],
        job["store"],
    )
