"""Runs one of the ranks that torchrun has started, or has started again after a failure."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import hashlib
import json
import os
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import torch.distributed as dist

from thinwire.app.config import spelling
from thinwire.app.config.choices import Recipe, compose
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.requests import Request, StoredRunRequest
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local import worker
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.messages import print_exit_reason, torchrun_resume_command
from thinwire.app.launch.rendezvous import Rendezvous, open_rendezvous
from thinwire.app.launch.report import Report
from thinwire.app.launch.worker_reports import Reporter
from thinwire.app.planning.arrange.rearranging import record_resume
from thinwire.app.planning.resolve import device
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.images import suit_images
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import out_folder, run_folder
from thinwire.app.runs.earlier_options import EarlierOptions
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import data_ranks
from thinwire.app.train.checkpoint import run_data
from thinwire.app.train.checkpoint.stop import Stop
from thinwire.app.train.report import overview
from thinwire.utils.awake import WakeLock
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import one_line
from thinwire.utils.errors import LinkError
from thinwire.utils.json_records import parse_record
from thinwire.utils.signals import clean_up_on_signal


@dataclasses.dataclass(frozen=True)
class _ResumedRun:
    """The run that rank 0 resumes, with the text of its ``settings`` if it has no checkpoint."""

    folder: str | None = None
    run: str = ""
    settings: str = ""


T = TypeVar("T", Recipe, _ResumedRun)


@contextlib.contextmanager
def exit_if_unconnected() -> Iterator[None]:
    """End this process with one line if torch's store or another rank can't be reached."""
    try:
        yield
    except ConfigError:
        raise
    except (LinkError, dist.DistError, ValueError) as error:  # The last is a missing variable.
        print_exit_reason(f"error: rank {os.environ['RANK']}: {one_line(error)}")
        sys.exit(1)


def agree_on_run(
    folder: Path | None, timeout: float, prepare: Callable[[Path], None]
) -> Path | None:
    """Return the folder of the run that the ranks resume, or None for a new run (collective).

    Args:
        folder: The value of ``--resume``. Without one, the ranks resume a run that the same command
            has begun before torchrun restarted them.
        timeout: The seconds to wait for the other ranks.
        prepare: Is called with the folder on each machine, on the first one before the others.

    Raises:
        ConfigError: A rank can't use its folder, or has made another mistake.
        LinkError: Another rank has ended for another reason, or does not come.
    """
    peers = open_rendezvous()
    is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    if is_restart and peers.job_store.check([f"complete/{_name_command()}"]):
        sys.exit(0)  # This rank has failed after the others had finished, and they will not come.
    peers.meet(timeout)

    def decide() -> _ResumedRun:
        resumed = folder or _find_begun_run(peers)
        if resumed is None:
            return _ResumedRun()
        prepare(resumed)
        info = RunInfo.read_if_any(resumed)
        settings = ""
        if info.run and not info.committed:
            with contextlib.suppress(OSError, ValueError):  # Resuming says what is wrong.
                settings = spelling.read_text(resumed / spelling.CONFIG_FILE)
        return _ResumedRun(str(resumed), info.run, settings)

    shared = _share_record(peers, _ResumedRun, decide)
    if shared.folder is None:
        if folder is not None:
            raise ConfigError("rank 0 begins a new run; give --resume on all machines, or on none")
        return None
    folder = folder or Path(shared.folder)
    if peers.rank and os.environ["LOCAL_RANK"] == "0":
        if shared.settings:  # The job may have been killed before this machine had its folder.
            run_folder.add_local_folder(folder, shared.run, shared.settings)
        prepare(folder)
    peers.wait_for_all("prepared")
    return folder


def _name_command() -> str:
    """Return the key of this command line, since a job may run several one after the other."""
    return f"run/{hashlib.sha256(repr(sys.argv).encode()).hexdigest()}"


def _find_begun_run(peers: Rendezvous) -> Path | None:
    """Return the run that this command has begun in an earlier start, unless it has left none."""
    if not peers.job_store.check([_name_command()]):
        return None
    folder = Path(json.loads(peers.job_store.get(_name_command())))
    return folder if RunInfo.read_if_any(folder).run else None


def _share_record(peers: Rendezvous, kind: type[T], decide: Callable[[], T]) -> T:
    """Return the record that rank 0 decides."""
    value = peers.share(kind.__name__, lambda: dataclasses.asdict(decide()))
    try:
        return parse_record(kind, value)
    except TypeError:
        raise LinkError("rank 0 has another release of thinwire; install the same there") from None


def run_rank(
    config: Config,
    folder: Path | None,
    request: Request,
    command: str = "train",
    choose_recipe: Callable[[Path], Recipe] | None = None,
) -> int:
    """Run this rank, and return its exit code; the arguments are those of ``launcher.launch``."""
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    local_rank = int(os.environ["LOCAL_RANK"])
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    peers: Rendezvous | None = None  # It stays None if the store can't be reached.

    def init_group() -> None:
        open_rendezvous().init_group(datetime.timedelta(seconds=config.pipeline.first_deadline))

    bug_report = BugReport(folder)

    def add_report(report: Report) -> None:
        if line := bug_report.add(report, socket.gethostname()):
            notify(line)

    def report_failure(failure: Failure) -> None:
        print_exit_reason(f"error: {failure.final_reason}{bug_report.format_hint()}")
        outcome.print_failure(failure.code)  # This process exits without returning.
        if peers is not None:
            peers.publish_failure(failure.reason, failure.code)

    def resume_command(folder: Path) -> str:
        return torchrun_resume_command(folder, size, local_size, command)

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
        config=config if request is None else None,
    )
    stop.install_handlers()

    def run_job() -> None:
        nonlocal peers
        peers = open_rendezvous()
        peers.meet(config.pipeline.first_deadline)
        if rank == 0 and folder is None and request is None and config.out is not None:
            run_folder.clear_abandoned_start(Path(config.out))
        with contextlib.ExitStack() as stack:
            if local_rank == 0 and request is None:
                stack.enter_context(WakeLock())
            scratch = stack.enter_context(scratch_folder())
            chosen = config
            if choose_recipe is not None:
                recipe = _share_record(peers, Recipe, functools.partial(choose_recipe, scratch))
                chosen = _add_recipe(config, recipe)
            _prepare_and_run(chosen, folder, context, request, scratch, command)
        if rank == 0:
            peers.job_store.set(f"complete/{_name_command()}", "")

    return worker.run_guarded(context, run_job)


def _add_recipe(config: Config, recipe: Recipe) -> Config:
    """Return this rank's settings with the recipe of rank 0."""
    # Each machine may name its own device.
    others = {name: config.given.get(name, value) for name, value in recipe.others.items()}
    return compose(config.given, dataclasses.replace(recipe, others=others))


def _prepare_and_run(
    raw_config: Config,
    resume_dir: Path | None,
    context: worker.WorkerContext,
    request: Request,
    scratch: Path,
    command: str,
) -> None:
    """Check the settings and create the run folder, as a starting process does otherwise."""
    if context.rank == 0 and raw_config.nproc and raw_config.processes != context.world_size:
        notify(f"--nproc {raw_config.nproc} is ignored: torchrun set {context.world_size}")
    launcher = Launcher(context.world_size, context.local_world_size)
    config = resolve(raw_config, launcher, None if context.rank else notify)
    check_machine(config)
    if request is None and context.local_rank == 0:
        warning = device.unused_gpu_note(config.device)
        if warning:
            notify(warning)
    is_stored_job = isinstance(request, StoredRunRequest)
    if not is_stored_job and data_ranks.needs_data(config, context.rank, context.world_size):
        if resume_dir is not None and not run_data.has_moved(config.data, resume_dir):
            run_data.use_stored_samples(config, scratch, resume_dir)
        data = task_of(config).load_data(config, scratch)
        if data.unused_images and resume_dir is None:
            raise ConfigError(data.unused_images)
        print_line = overview.make_line_printer(config, quiet=context.rank != 0)
        config = choose_defaults(suit_images(config, data), data, print_line)
    folder = resume_dir
    is_new = folder is None and context.rank == 0 and request is None
    earlier = None if resume_dir is None else EarlierOptions(resume_dir)
    if is_new:
        out_folder.check_out_folder(config.out)
        folder = run_folder.create_new_run_folder(config)
        open_rendezvous().job_store.set(_name_command(), json.dumps(str(folder)))
        if command != StoredRun(folder).command:
            RunInfo.record_launch(folder, command=command)
    elif folder is not None and context.rank == 0 and request is None:
        record_resume(folder, config)
    owns_folder = context.local_rank == 0 and request is None
    tidying = _tidy_at_end(folder, is_new, context.stop, earlier)
    with tidying if owns_folder else contextlib.nullcontext():
        worker.run_request(config, folder, resume_dir is not None, context, request, scratch)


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
