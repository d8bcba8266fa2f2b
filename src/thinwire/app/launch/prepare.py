"""Turns the request of ``finetune``, ``train`` or ``start`` into a job, for a new or a stored run.

``_resume_run`` is the one function that decides how a stored run goes on. The ranks then load its
checkpoint, since their job names its folder.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from thinwire.app.config import by_name, plugins
from thinwire.app.config.choices import RANK, Arrangement, Recipe, compose
from thinwire.app.config.config import JOINED, Config, ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, DoctorRequest
from thinwire.app.launch.agent import kept_meeting
from thinwire.app.launch.finishing import finish_export
from thinwire.app.launch.job import Job
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.machines import Machines, parse_nodes
from thinwire.app.launch.messages import show_activity
from thinwire.app.launch.opening import open_command
from thinwire.app.planning.arrange import rearranging
from thinwire.app.planning.arrange.rearranging import FOR_NEXT
from thinwire.app.planning.resolve.resuming import load_to_resume
from thinwire.app.runs import inference_settings, kept_data, migration, out_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import notify, show_torch_loading
from thinwire.utils.disk import close_folder
from thinwire.utils.lock import FolderInUseError, FolderLock


@dataclass(frozen=True)
class Preset:
    """The defaults by which ``finetune`` differs from ``train`` and ``start``. It also retries.

    Attributes:
        choose_recipe: Is given the settings, a folder for the data, and the number of machines.
        choose_send: Returns the default of ``--send`` for a run's settings.
    """

    choose_recipe: Callable[[Given, Path, int], Recipe]
    choose_send: Callable[[Mapping[str, Any]], str]


@dataclass(frozen=True)
class RunRequest:
    """What the user has asked of a command that trains.

    Attributes:
        command: The name that was typed.
        given: The settings of the command line and of its file.
        resume: The value of ``--resume``.
        words: The arguments of the command line, if other machines may have to type the same.
        script: A program and its arguments, to run instead of training.
        is_doctor: Whether to measure the machines instead of training.
    """

    command: str
    given: Given
    machines: Machines
    resume: Path | None = None
    preset: Preset | None = None
    words: Sequence[str] = ()
    script: Sequence[str] = ()
    is_doctor: bool = False


@contextlib.contextmanager
def prepare(request: RunRequest) -> Iterator[Job]:
    """Yield the job of a request, whose port and temporary folder last as long as the context.

    Raises:
        ConfigError: A setting is invalid, or the stored run can't be resumed with it.
    """
    open_folder = functools.partial(_open_folder, request)
    folder = request.machines.peers.agree_on_run(request.resume, request.given, open_folder)
    if folder is not None and request.resume is None:
        # torchrun has restarted the ranks, whose settings the run has stored.
        request = replace(request, given=Given())
    with contextlib.ExitStack() as stack:
        job = _begin_run(request, stack) if folder is None else _resume_run(request, folder)
        if not job.is_finished:
            _show_start(job, stack)
            if job.machines.is_joined and job.port is None:
                job = stack.enter_context(open_command(job, job.config.json or bool(job.script)))
        yield job


def _show_start(job: Job, stack: contextlib.ExitStack) -> None:
    if job.machines.peers.is_first and not job.script:  # A script's screen is its own.
        stack.enter_context(show_activity(job.config.json, "starting", job.config.verbose))


def _make_job(request: RunRequest, folder: Path | None) -> Job:
    """Return the job of a request with its machines, but still without its settings."""
    given = request.given
    machines = request.machines
    is_joined = _is_joined(request, folder) if machines.is_joined is None else machines.is_joined
    if is_joined:
        machines = _invite_machines(request, folder)
        if machines.address and "address" not in given:  # Unlike the others, it is a setting.
            given = given.add({"address": machines.address})
    return Job(
        request.command,
        folder=folder,
        request=DoctorRequest() if request.is_doctor else None,
        machines=replace(machines, is_joined=is_joined),
        words=request.words,
        script=request.script,
        given=given,
        retries=request.preset is not None,
    )


def _is_joined(request: RunRequest, folder: Path | None) -> bool:
    """Return whether other machines may join a command that does not always wait for some."""
    machines = request.machines
    if folder is None:
        # Under torchrun, the number of machines can only be left over in a file of settings.
        return machines.nodes > 1 and not machines.peers.world_size
    # This refuses what is no run folder.
    inference_settings.load_to_evaluate(folder, {"plugin": request.given.get("plugin", ())})
    stored = migration.read_settings(folder)
    settings = {**stored, **request.given}
    outcome.expect(bool(settings.get("json")))
    if machines.peers.world_size:  # All its processes are there.
        return False
    if (machines.nodes or stored.get("machines") or 1) > 1:
        return True
    # A run that others could join may begin with one machine: in elastic training, or if its
    # arrangement has left the others out. The line that it prints still says how to meet.
    was_joinable = RunInfo.read_if_any(folder).meeting is not None
    options = machines.via, machines.listen, machines.paired
    has_address = settings.get("address") or any(option is not None for option in options)
    # One that has gone on without the others takes them back.
    has_shrunk = stored.get("machines") == 1 and "parallel.sampling" in stored
    return was_joinable and bool(has_address or has_shrunk or settings.get("parallel.elastic"))


def _invite_machines(request: RunRequest, folder: Path | None) -> Machines:
    """Return how other machines join, with what the stored run and the preset add to that."""
    machines = request.machines
    stored = {}
    if folder is not None:
        machines = machines.restore(folder)
        stored = migration.read_settings(folder)
    if machines.send is None and request.preset is not None:
        machines = replace(machines, send=request.preset.choose_send(stored or request.given))
    if not ({*machines.sent} <= {"data", "model"} or (request.script and "code" in machines.sent)):
        raise ConfigError(
            f"--send {machines.send}: write data, model or both, or code for a script"
        )
    settings = {**stored, **request.given}
    outcome.expect(bool(settings.get("json")) and not request.is_doctor)
    machines = machines.invite(
        machines.nodes or parse_nodes(str(settings.get("machines") or 2)), folder
    )
    if settings.get("data.own") and "data" in machines.sent:
        raise ConfigError("--data.own keeps the data on each machine; leave --send data out")
    return machines


# A new run.


def _begin_run(request: RunRequest, stack: contextlib.ExitStack) -> Job:
    """Return the job of a new run. ``stack`` takes what a preset has to open for it."""
    job = _make_job(request, None)
    given = job.given
    machines = job.machines
    recipe = None
    if request.preset is not None:
        job, recipe = _apply_preset(job, request.preset, stack)
    arrangement = Arrangement.for_machines(given, machines.nodes if machines.is_joined else None)
    if given.arrange != "none":
        arranging = ArrangeRequest(given, recipe or Recipe.from_settings(given), arrangement)
        return replace(job, config=arranging.compose_survey(), request=arranging)
    # An arrangement would replace the --address and --machines of train, which has no --nodes.
    config = compose(given, recipe, arrangement if machines.nodes else None)
    return replace(job, config=config.with_sampled_data() if job.is_doctor else config)


def _apply_preset(job: Job, preset: Preset, stack: contextlib.ExitStack) -> tuple[Job, Recipe]:
    """Return the recipe that suits the data, and the job with the folder that has these."""
    given = job.given
    peers = job.machines.peers
    config = compose(given, Recipe(rank=given.get("lora.rank", RANK)))
    scratch = stack.enter_context(scratch_folder())
    job = replace(job, config=config, scratch=scratch)
    _show_start(job, stack)
    if peers.world_size:
        # The batch grows with the stages, as it would with so many processes on one machine.
        given = given.add({"nproc": peers.world_size})
    else:
        out_folder.check_out_folder(config.out)
        kept_data.keep_data(config.data, scratch, config.stores_samples)
        # The other machines load their libraries while this one reads the data.
        job = stack.enter_context(open_command(job, config.json))
    nodes = job.machines.nodes if job.machines.is_joined else 1
    return job, peers.share_recipe(config, lambda: preset.choose_recipe(given, scratch, nodes))


# A stored run.


def _open_folder(request: RunRequest, folder: Path) -> None:
    """Close a run's folder to others, migrate it, and give a moved or copied one its own places."""
    typed = request.given.select_typed()
    log = notify if request.machines.peers.is_first else lambda line: None
    run = StoredRun(folder)
    if not run.info.run:  # Resuming says what is wrong with the folder.
        return
    with blame(f"--resume {folder}", OSError):
        close_folder(folder)  # A copy may have left it open.
        if migration.needs_migration(folder):
            with blame("--resume", FolderInUseError), contextlib.ExitStack() as locks:
                locks.callback(FolderLock(folder).release)
                line = migration.migrate_folder(folder)
            if line:
                log(f"resume: {line}")
        if "data.path" in typed:
            migration.confirm_files(folder)
    kept_meeting.remove_secrets(folder)
    plugins.allow(run.info.run, typed.get("plugin", ()))
    if not (run.has_moved or run.info.branch):
        return
    with show_torch_loading(bool(typed.get("json"))):
        # This loads numpy without its threads, so that this process can fork.
        processes.preload_modules(["numpy", "thinwire.app.runs.copies"])
    from thinwire.app.runs import copies

    if note := copies.separate_copy(folder, typed):
        log(note)


def _resume_run(request: RunRequest, folder: Path) -> Job:
    """Return the job that resumes the run in ``folder``, on the same machines or on others."""
    job = _make_job(request, folder)
    typed = job.given
    machines = job.machines
    peers = machines.peers
    if machines.is_joined:
        first = rearranging.read_first_request(folder, typed, machines.arrange, machines.nodes)
        if first is not None:  # The run was stopped before its machines were measured.
            return replace(job, config=first.compose_survey(), request=job.request or first)
    stored = by_name.build(StoredRun(folder).read_values("--resume "))
    typed_nodes = request.machines.nodes  # Only a number that the user gives changes the run's.
    change = rearranging.choose_change(folder, stored, typed, typed_nodes, machines.arrange)
    job = replace(job, rearranging=change)
    log = notify if peers.is_first else None
    with processes.limit_import_overhead():  # Checking some settings imports torch.
        config = load_to_resume(folder, _list_changes(job, stored), peers.world_size, log)
    job = replace(job, config=config)
    outcome.expect(config.json and not job.is_doctor)  # The stored settings may ask for it too.
    if peers.is_first and finish_export(job, folder):
        return replace(job, is_finished=True)
    if job.measures_again and not machines.is_joined:  # A coordinator asks for that by itself.
        given, home = rearranging.add_resume(folder, config, replace(typed, arrange="auto"))
        again = rearranging.make_request(config, given, home, None, typed)
        survey = replace(again.compose_survey(), given=config.given)
        return replace(job, config=survey, request=again)
    return job


def _list_changes(job: Job, stored: Config) -> dict[str, Any]:
    """Return the settings that replace those of a ``stored`` run, with those of its machines."""
    changes = dict(job.given)
    # Until it is measured, the run has the settings of its earlier machines.
    if job.measures_again:
        changes = by_name.select(changes, ~FOR_NEXT)
    if not job.machines.is_joined:
        return changes
    changes["address"] = JOINED
    changes["machines"] = (stored.machines or 1) if job.measures_again else job.machines.nodes
    changes.setdefault("parallel.elastic", rearranging.was_elastic(stored))
    if changes["parallel.elastic"] and stored.machines:
        replicas = changes.get("parallel.data", stored.parallel.data)  # Some slots may stay free.
        changes["machines"] = replicas * max(1, stored.machines // stored.parallel.data)
    return changes
