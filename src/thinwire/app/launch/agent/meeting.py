"""The setup and cleanup of ``thinwire start`` around its event loop."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from thinwire.app.config import by_name
from thinwire.app.config.address import MeetingPoint
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import (
    KINDS,
    PRETRAINED,
    Config,
    ConfigError,
    ResolvedConfig,
)
from thinwire.app.config.requests import (
    DoctorRequest,
    EvalRequest,
    GenerateRequest,
    StoredRunRequest,
    as_json,
)
from thinwire.app.launch import preflight
from thinwire.app.launch.agent import kept_meeting, keys
from thinwire.app.launch.agent.environment import Environment, preload_and_check
from thinwire.app.launch.agent.guest import list_code
from thinwire.app.launch.agent.joiner import Joiner
from thinwire.app.launch.agent.port import (
    Opening,
    StartRequest,
    describe_command,
    format_address_hint,
    open_port,
    print_awaited,
)
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.offer import RunOffer, Source
from thinwire.app.launch.pairing import pairs
from thinwire.app.launch.pairing.reception import Invitation, Reception
from thinwire.app.launch.protocol.conversation import SILENT_S, read_clock
from thinwire.app.launch.script import checks, entry_point
from thinwire.app.launch.transfer import inputs, prefetch
from thinwire.app.planning.arrange.rearranging import Rearranging, add_resume, make_home
from thinwire.app.planning.resolve import device
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import kept_data, out_folder
from thinwire.app.runs.earlier_options import EarlierOptions
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import Data, share_models
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import Key
from thinwire.network.tls.tickets import Way
from thinwire.utils import running
from thinwire.utils.console.details import log_details
from thinwire.utils.console.screen import console, is_verbose, notify, waiting
from thinwire.utils.console.streams import lasting
from thinwire.utils.console.words import shell_line
from thinwire.utils.json_records import parse_record

if TYPE_CHECKING:
    from thinwire.app.launch.coordinator.coordinator import Coordinator, Policy
    from thinwire.app.launch.coordinator.start import Setup

_RELAY_S = 9.0  # for a relay to come up, or to forget this run's earlier coordinator


class Result(NamedTuple):
    """How a run has ended.

    Attributes:
        complete: The settings and the folder of a run that is complete.
        exported_step: The step whose adapter has been exported already, or 0.
    """

    code: int
    complete: tuple[Config, Path] | None = None
    exported_step: int = 0


@lasting()
def start_run(config: Config, request: StartRequest, check: Callable[[Config], None]) -> Result:
    """Coordinate a run that other machines join.

    The caller shows the summary of a complete run, since its traffic is known only at the end.
    ``check`` is called with the resolved settings. Raises ConfigError.
    """
    opening = open_port(request, config.link)
    folder = request.resume or config.out
    command = running.Command(port=opening.port, **describe_command(request, folder))
    with running.register(command) as update_record:
        return _coordinate(config, opening, check, update_record)


def _coordinate(
    config: Config,
    opening: Opening,
    check: Callable[[Config], None],
    update_record: Callable[..., None],
) -> Result:
    """Do the work of ``start_run`` with its port. ``update_record`` is that of ``register``."""
    request = opening.request
    key = _choose_key(request)
    request.last.key = key
    out_folder.check_out_folder(config.out)
    if request.via:
        sockets.run(_check_relay(opening.point, request.token, key))
    with waiting(console(config.json), "trying the device …"):
        processes.preload_modules(["numpy", "thinwire.app.launch.coordinator.scripts"])
        config = _resolve_config(config, request)
        preload_and_check(config, trains=not request.script)
    check(config)
    line = None if request.script else device.unused_gpu_note(config.device)
    if line:
        notify(line)
    with scratch_folder() as scratch, log_details(request.scratch or scratch):
        request = dataclasses.replace(request, scratch=request.scratch or scratch)
        has_weights = opening.has_trained_machines
        fields = processes.run_in_fork(lambda: _collect_inputs(config, request, has_weights))
        download = fields.pop("download")
        has_kernels = fields.pop("has_kernels")
        earlier = request.resume and EarlierOptions(request.resume)
        setup = prepare_run(config, request, key, fields)
        config = setup.offer.config
        if setup.folder is not None:  # A new run may have got its name only now.
            update_record(**describe_command(request, setup.folder))
        for line in inputs.describe_sent_files(setup.offer.sources, request.resume is None):
            notify(line)
        # Only a machine that trains a run gets all of its data.
        run_id = setup.offer.run if setup.folder else None
        title = _format_title(request, setup)
        meeting = opening.describe_meeting()
        invitation = Invitation(key, title, meeting, opening.point.typed, run_id or "")
        key_offer = print_awaited(opening, invitation, has_kernels or bool(list_code(setup.offer)))
        if config.parallel.elastic:
            notify("training is elastic: replicas may leave and join, and the others go on")
        desk = Reception(
            invitation,
            opening.invited,
            lambda names: update_record(pairs=names),
            may_ask=not request.reads_stdin,
            key_offer=key_offer,
        )
        request.last.invited = desk.invited
        code, coordinator = _run_coordinator(setup, request, opening, key, desk, download)
    if earlier and setup.folder and code == 2:
        earlier.restore()
    return _report_traffic_and_result(code, coordinator, setup, request)


def _choose_key(request: StartRequest) -> Key:
    if request.last.key is not None and not pairs.is_key_revoked(request.last.key):
        return request.last.key
    folder = request.resume
    # A run's guests know its key, so that opens no job with other data, or that is for a pair.
    if request.stored_job and folder:
        is_private = request.has_other_data or pairs.list_staying()
        if is_private or not StoredRun(folder).has_invited:
            folder = None
    return keys.load_or_create_key(folder)


def _format_title(request: StartRequest, setup: Setup) -> str:
    """Return the words by which a staying machine names this command."""
    script = [entry_point.display_name(name) for name in request.script[:1]]
    subject = ["doctor"] if request.is_doctor else script or [setup.offer.folder]
    if isinstance(request.stored_job, EvalRequest):
        subject += [Path(other.folder).name for other in request.stored_job.others]
    return " ".join([request.command, *subject])


def prepare_run(config: Config, request: StartRequest, key: Key, fields: dict[str, Any]) -> Setup:
    """Make the run's offer of its inputs' ``fields``, and its folder if it needs a new one."""
    from thinwire.app.launch.coordinator.start import Setup
    from thinwire.app.launch.coordinator.totals import TrafficTotals
    from thinwire.app.runs import run_folder

    offer, stages = _build_offer(fields, request)
    if request.stored_job and request.resume:  # By these, the others find their run folders.
        offer = _name_run(offer, request.resume)
        kept_meeting.keep_address(request.resume, request.address, request.via, request.token)
    if request.script or request.is_doctor or request.stored_job:
        return Setup(offer, request.nodes, None, TrafficTotals({}), lambda _: offer.again, stages)
    folder = request.resume or run_folder.create_new_run_folder(offer.config)
    kept_meeting.keep_key(folder, key.text)
    _save_connection_options(folder, request)
    assert request.scratch is not None
    kept_data.store_kept_data(request.scratch, folder)
    if request.arrange_job:
        # The folder's settings are only those with which machines are measured. Their paths are
        # absolute, for a resume from elsewhere.
        out_folder.write_config(folder, config)
        RunInfo.update(folder, arrange=as_json(request.arrange_job))

    def resume_command(nodes: int) -> str:
        return _format_resume_command(folder, dataclasses.replace(request, nodes=nodes))

    record = RunInfo.read(folder)
    sources = inputs.name_run(offer.sources, record.run)
    again = resume_command(request.nodes)
    offer = dataclasses.replace(_name_run(offer, folder), again=again, sources=sources)
    totals = TrafficTotals(record.sockets)
    if request.arrange_job:
        given = request.arrange_job.given
        home = Arrangement()
    elif request.resume:
        is_laid_out = request.rearranging is Rearranging.LAID_OUT
        given, home = add_resume(folder, offer.config, request.given, is_laid_out)
    else:
        given = request.given
        home = make_home(offer.config)
    RunInfo.record_launch(folder, given=given, home=home)
    setup = Setup(offer, request.nodes, folder, totals, resume_command, stages, given, home)
    placement = record.placement
    # Another layout has other slots, and a run on one machine has not recorded its own.
    has_other_slots = len(placement.owners) != offer.config.machines
    if has_other_slots or request.arrange_job or request.rearranging is Rearranging.LAID_OUT:
        placement = dataclasses.replace(placement, owners=())
    typed = request.given if request.measures_again else None
    hint = format_address_hint(request)
    return dataclasses.replace(setup, placement=placement, typed=typed, address_hint=hint)


def _name_run(offer: RunOffer, folder: Path) -> RunOffer:
    info = RunInfo.read(folder)
    return dataclasses.replace(
        offer, run=info.run, branch=info.branch, folder=folder.absolute().name
    )


def _run_coordinator(
    setup: Setup,
    request: StartRequest,
    opening: Opening,
    key: Key,
    desk: Reception,
    download: list[Any] | None,
) -> tuple[int, Coordinator]:
    """Run the coordinator and this machine's agent; returns the exit code and the coordinator.

    ``download`` is the result of ``plan_prefetch``.
    """
    from thinwire.app.launch.coordinator.coordinator import Coordinator
    from thinwire.app.launch.coordinator.log import log_to_folder

    _, _, listener, point = opening
    host, port, *_ = listener.getsockname()
    address = "127.0.0.1" if host in ("::", "0.0.0.0") else host, port
    folder = setup.folder or request.resume
    bug_report = BugReport(folder)
    coordinators = []  # It has to be made inside the event loop.

    async def serve() -> int:
        assert request.scratch is not None
        agent = Joiner(Environment(), address, key, {}, request.scratch, folder or Path())
        agent.bug_report = bug_report
        coordinator = Coordinator(setup.offer.config, agent, lambda run: make_policy(run, setup))
        coordinators.append(coordinator)
        request.last.roster = coordinator.roster
        server = coordinator.listen(listener, key)
        coordinator.revoked = desk.revoked
        coordinator.starting = desk.starting
        desk.open(server, lambda: _count_missing(coordinator, setup.nodes))
        if request.via:
            agent.relay = point.host, point.port
            report = _make_relay_reporter(point)
            sockets.spawn(
                dialling.listen_via(agent.relay, request.token, key, server.accept, report)
            )
        if download is not None:
            sockets.spawn(prefetch.prefetch(lambda: not coordinator.attempts, *download))
        code, _ = await asyncio.gather(agent.serve(), coordinator.serve())
        return code

    logging = contextlib.nullcontext() if setup.folder is None else log_to_folder(setup.folder)
    with logging, bug_report.catch_bugs():
        code = sockets.run(serve())
    # This moves the lines that the first rank has not.
    with contextlib.nullcontext() if folder is None else log_details(folder):
        return code, coordinators[0]


def _count_missing(run: Coordinator, nodes: int) -> int:
    """Return how many machines a run that begins with ``nodes`` lacks, or does not hear."""
    links = [machine.link for machine in run.roster.machines]
    present = sum(not link.ended and link.silent <= SILENT_S for link in links)
    return (run.roster.size if run.attempts else nodes) - present


def make_policy(run: Coordinator, setup: Setup) -> Policy:
    """Return the policy that suits a job."""
    from thinwire.app.launch.coordinator import elastic, scripts, start, training

    offer = setup.offer
    is_elastic = offer.config.parallel.elastic
    if offer.script:
        kind = scripts.ElasticScriptPolicy if is_elastic else scripts.PlainScriptPolicy
        return kind(run, setup)
    if setup.folder is None:
        return (start.GenerationPolicy if offer.is_generation else start.StartPolicy)(run, setup)
    return (elastic.ElasticTrainingPolicy if is_elastic else training.TrainingPolicy)(run, setup)


def _report_traffic_and_result(
    code: int, coordinator: Coordinator, setup: Setup, request: StartRequest
) -> Result:
    """Show or store the traffic of a run that has ended, and return its result."""
    from thinwire.app.launch.coordinator.scripts import ScriptPolicy
    from thinwire.app.launch.script import closing
    from thinwire.app.train.checkpoint import run_data

    config = coordinator.roster.config
    if isinstance(coordinator.policy, ScriptPolicy) and not code:
        closing.report_script_run(config, request.script, setup.totals, coordinator.policy.seconds)
    if setup.folder is None:
        return Result(code)
    _save_traffic(setup.folder, setup.totals.bytes_by_kind, coordinator)
    keeps_log = code == 1 and coordinator.agent.bug_report.has_failure
    run_data.tidy_run_folder(setup.folder, code != 0, request.resume is None, keeps_log)
    if code or not coordinator.has_result:
        return Result(code)
    return Result(code, (config, setup.folder), coordinator.exported_step)


def _resolve_config(config: Config, request: StartRequest) -> Config:
    if not request.script:
        # Until a run is arranged again, it has the settings of its earlier machines.
        nodes = (config.machines or 1) if request.measures_again else request.nodes
        return resolve(config, Launcher(nodes=nodes), notify)
    config = checks.resolve_config(config, request.nodes, notify)
    name = entry_point.display_name(request.script[0])
    local = entry_point.check_program(request.script[0], config)
    if local and "code" not in request.sent:
        notify(f"note: {name} imports {local[0]} from its folder, which only --send code sends")
    return config


def _save_traffic(folder: Path, sums: dict[str, list[int]], coordinator: Coordinator) -> None:
    """Keep the bytes of all sockets for a resumed run, and add them to a complete one's summary."""
    from thinwire.app.launch.coordinator.totals import extend_traffic

    with contextlib.suppress(OSError, ValueError):  # as on a full disk, which has been reported
        RunInfo.update(folder, sockets=sums)
        if coordinator.has_result:
            summary = StoredRun(folder).read_summary()
            is_elastic = coordinator.roster.config.parallel.elastic
            rest = "other replicas and overhead" if is_elastic else "other overhead"
            summary["traffic"] = extend_traffic(summary["traffic"], sums, rest)
            StoredRun(folder).write_summary(summary)


async def _check_relay(point: MeetingPoint, token: str, key: Key) -> int:
    """Raise ConfigError unless the relay takes the run within a few seconds."""
    end = read_clock() + _RELAY_S
    while True:
        try:
            (await dialling.register((point.host, point.port), token, key, Way.TRIAL)).close()
            return 0
        except OSError as error:
            if isinstance(error, dialling.WrongKey) or read_clock() > end:
                raise ConfigError(f"--via: {_format_relay_error(point, error)}") from None
        await asyncio.sleep(0.2)


def _format_relay_error(point: MeetingPoint, error: OSError) -> str:
    advice = "check that thinwire relay runs there and that the port is open"
    if isinstance(error, dialling.WrongKey):
        advice = "name a relay, and set THINWIRE_RELAY_TOKEN to its token"
    elif isinstance(error, dialling.Busy):
        advice = "wait for another run to end"
    return f"the relay at {point} does not take this run ({sockets.reason(error)}); {advice}"


def _make_relay_reporter(point: MeetingPoint) -> Callable[[OSError | None], None]:
    """Return a function that prints a message when the relay is lost, and when it is back."""
    shown: OSError | None = None

    def report_relay_state(error: OSError | None) -> None:
        nonlocal shown
        if error is None:
            if shown is not None:
                notify("the relay is back")
            shown = None
            return
        # A relay that comes back with another token needs other advice than one that is away.
        has_new_token = isinstance(error, dialling.WrongKey) and type(shown) is not type(error)
        if shown is None or has_new_token:
            shown = error
            notify(f"{_format_relay_error(point, error)}; trying again")

    return report_relay_state


def _save_connection_options(folder: Path, request: StartRequest) -> None:
    """Save how the machines connect, so that a resumed run needs neither options nor the token."""
    # An empty --send is stored too, or finetune would resume with its default, which sends files.
    options = {"send": ""} | _connection_options(request)
    RunInfo.record_launch(folder, command=request.command, meeting=options)
    kept_meeting.keep_address(folder, request.address, request.via, request.token)


def _build_offer(
    fields: dict[str, Any], request: StartRequest
) -> tuple[RunOffer, dict[str, Any] | None]:
    """Return what a joining machine is told, and the plan of the stages that are sent."""
    stages = fields.pop("stages")
    job = DoctorRequest() if request.is_doctor else request.arrange_job or request.stored_job
    if request.arrange_job and stages:
        job = dataclasses.replace(
            request.arrange_job, sent_folder=stages["folder"], has_own_head=fields["has_own_head"]
        )
    is_resumed = request.resume is not None and request.arrange_job is None
    fields |= {"script": request.script, "request": as_json(job), "resumed": is_resumed}
    return parse_record(RunOffer, fields), stages


def _check_stored_job(
    config: Config, job: StoredRunRequest, folder: Path, scratch: Path, has_weights: bool
) -> Config:
    """Check a stored run before another machine fetches weights in vain; returns its settings."""
    from thinwire.app.evaluate.evaluate import prepare_evaluation
    from thinwire.app.generate.generate import encode_image_prompt, prepare_generation

    if isinstance(job, EvalRequest):
        return prepare_evaluation(config, folder, scratch)
    if has_weights and not job.images:  # The ranks find the same faults, and nothing is fetched.
        return config
    generation = prepare_generation(config, folder, job)
    if job.images:
        encode_image_prompt(generation, job)
    return config


@share_models()
def _collect_inputs(
    config: Config, request: StartRequest, has_weights: bool = False
) -> dict[str, Any]:
    """Read the data and list the files; returns fields of ``RunOffer``, the ``stages`` that are
    sent, the ``download`` that can begin at once, and whether the model ``has_kernels`` on the hub.

    ``has_weights`` says that the other machines have their layers of a stored run already.
    """
    from thinwire.app.train.checkpoint import run_data

    scratch = request.scratch
    assert scratch is not None
    if not (request.script or request.is_doctor or request.stored_job):
        run_data.keep_run_data(config, scratch, request.resume)
    if request.arrange_job:
        config = preflight.check_inputs(config, scratch)
    elif not (request.script or request.stored_job):
        config = preflight.resolve_plan(ResolvedConfig.freeze(config), scratch, request.resume)
    elif request.stored_job and request.resume:
        config = _check_stored_job(config, request.stored_job, request.resume, scratch, has_weights)
    has_data = not isinstance(request.stored_job, GenerateRequest)
    sources, data = _list_sources(config, request, has_data)
    commits = [Path(*s.roots).name for s in sources if s.is_id and s.setting == "model.path"]
    has_own_head = None
    stages = None
    download = None
    has_kernels = False
    if not request.script and KINDS[config.model.kind] in PRETRAINED:
        from thinwire.app.launch.transfer import packing
        from thinwire.models.loading import list_hub_kernels, load_config

        index = [source.setting for source in sources].index("model.path")
        with contextlib.suppress(OSError, ValueError):  # The ranks say why a model can't be read.
            has_kernels = bool(list_hub_kernels(load_config(config.model.source)))
        has_own_head = packing.has_untied_head(config, has_data)
        if sources[index].is_sent:
            sources[index] = dataclasses.replace(sources[index], by_stage=True)
            root = next(iter(sources[index].roots))
            trained = None if has_data else request.resume
            is_cut = request.arrange_job is None
            stages = packing.plan_stage_files(
                config, root, has_own_head, scratch, trained, is_cut, data
            )
        elif request.nodes > 1 and not (request.is_doctor or request.stored_job):
            is_arranged = request.arrange_job is not None or request.measures_again
            download = prefetch.plan_prefetch(config, is_arranged, scratch)
    settings = by_name.to_values(config)
    if config.data.own:  # Each machine finds its own data, but a resumed run has absolute paths.
        for name in ("data.path", "data.validation"):
            if isinstance(settings[name], str):
                settings[name] = settings[name].replace(f"{Path.cwd()}{os.sep}", "")
    return {
        "settings": settings,
        "sources": [dataclasses.asdict(source) for source in sources],
        "has_own_head": has_own_head,
        "stages": stages,
        "download": download,
        "has_kernels": has_kernels,
        "revision": next(iter(commits), None),
    }


def _list_sources(
    config: Config, request: StartRequest, has_data: bool
) -> tuple[list[Source], Data | None]:
    """Return the inputs of a job, and its data if their samples are sent instead of their files."""
    from thinwire.app.tasks.registry import task_of
    from thinwire.app.train.checkpoint.earlier_samples import load_scored_data

    scratch = request.scratch
    assert scratch is not None
    screen = console(True)
    script = next(iter(request.script), None)
    # Only thinwire start has no default for --send, so there the user has asked for the files.
    sends_files = request.command == "start" and KINDS[config.model.kind] not in PRETRAINED
    if script or sends_files or not (has_data and "data" in request.sent):
        return inputs.list_sources(config, script, request.sent, screen, scratch, has_data), None
    job = request.stored_job
    is_held_out = False
    if isinstance(job, EvalRequest) and request.resume:
        _, data = load_scored_data(config, request.resume, scratch)
        if not job.recalibrate:  # That takes training samples.
            data = data.drop_training()
            is_held_out = not config.data.is_whole
    else:
        data = task_of(config).load_data(config, scratch)
    sent = request.sent
    return inputs.list_sources_with_samples(config, data, sent, screen, scratch, is_held_out), data


def _connection_options(request: StartRequest) -> dict[str, str]:
    """Return the options that say how the machines meet, as far as they have a value."""
    options = {
        "address": request.address,
        "listen": request.listen,
        "via": request.via,
        "send": ",".join(request.sent),
    }
    return {name: value for name, value in options.items() if value}


def _format_resume_command(folder: Path, request: StartRequest) -> str:
    argv = ["thinwire", request.command, "--resume", str(folder), "--nodes", str(request.nodes)]
    if is_verbose():  # The run remembers these, and a row has no room for them.
        for name, value in _connection_options(request).items():
            argv += [f"--{name}", value]
    return shell_line(*argv)
