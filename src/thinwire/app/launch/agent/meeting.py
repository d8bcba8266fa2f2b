"""Runs a job on the machine that others join: it has the coordinator, and an agent of its own."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.config.address import MeetingPoint
from thinwire.app.config.config import (
    Config,
    ConfigError,
)
from thinwire.app.config.requests import (
    EvalRequest,
)
from thinwire.app.launch import preflight
from thinwire.app.launch.agent import keys
from thinwire.app.launch.agent.environment import Environment, preload_and_check
from thinwire.app.launch.agent.guest import list_code
from thinwire.app.launch.agent.joiner import Joiner
from thinwire.app.launch.agent.offering import collect_inputs, make_setup
from thinwire.app.launch.agent.port import (
    describe_command,
    has_trained_machines,
    open_port,
    print_awaited,
)
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.finishing import report_and_export
from thinwire.app.launch.job import Job, Port
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.messages import show_activity
from thinwire.app.launch.pairing import pairs
from thinwire.app.launch.pairing.reception import Invitation, Reception
from thinwire.app.launch.protocol.conversation import SILENT_S, read_clock
from thinwire.app.launch.script import checks, entry_point
from thinwire.app.launch.transfer import inputs, prefetch
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import out_folder
from thinwire.app.runs.earlier_options import EarlierOptions
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import TOKEN_VARIABLE, Key
from thinwire.network.tls.tickets import Way
from thinwire.utils import running
from thinwire.utils.console.details import log_details
from thinwire.utils.console.screen import console, notify, waiting

if TYPE_CHECKING:
    from thinwire.app.launch.coordinator.coordinator import Coordinator, Policy
    from thinwire.app.launch.coordinator.start import Setup

_RELAY_S = 9.0  # for a relay to come up, or to forget this run's earlier coordinator


def run_as_coordinator(job: Job) -> int:
    """Run a job with the machines that join this one, and return the exit code.

    Raises:
        ConfigError: A setting or an input is invalid.
    """
    job.on_started()  # A server answers while it waits for the machines.
    # Training has its status line already. The stdout of other jobs has only their results.
    activity = show_activity(True, "starting", is_verbose=False)
    with activity if job.stored_request else contextlib.nullcontext():
        port = open_port(job)
        job = dataclasses.replace(job, machines=port.machines)
        fields = describe_command(job, job.folder or job.config.out)
        with running.register(running.Command(port=port.number, **fields)) as update_record:
            code, coordinator, setup = _coordinate(job, port, update_record)
            _close_run(code, coordinator, setup, job)
    # The summary comes from here, since the traffic is known only at the end.
    if setup.folder is not None and coordinator.has_result and not code:
        config = coordinator.roster.config
        report_and_export(config, setup.folder, job.command, coordinator.exported_step)
    return code


def _coordinate(
    job: Job, port: Port, update_record: Callable[..., None]
) -> tuple[int, Coordinator, Setup]:
    """Check the job, show the line for ``join``, and serve the machines until the run is over."""
    config = job.config
    key = _choose_key(job)
    job.last.key = key
    out_folder.check_out_folder(config.out)
    if job.machines.via:
        sockets.run(_check_relay(port.point, job.machines.token, key))
    with waiting(console(config.json), "trying the device …"):
        processes.preload_modules(["numpy", "thinwire.app.launch.coordinator.scripts"])
        config = _resolve_config(config, job)
        preload_and_check(config, trains=not job.script)
    _check_job(config, job)
    if not job.script:
        preflight.warn_idle_device(config)
    with scratch_folder() as scratch, log_details(job.scratch or scratch):
        job = dataclasses.replace(job, scratch=job.scratch or scratch)
        has_weights = has_trained_machines(job, port)
        fields = processes.run_in_fork(lambda: collect_inputs(config, job, has_weights))
        download = fields.pop("download")
        has_kernels = fields.pop("has_kernels")
        earlier = job.folder and EarlierOptions(job.folder)
        setup = make_setup(config, job, key, fields)
        config = setup.offer.config
        if setup.folder is not None:  # A new run may have got its name only now.
            update_record(**describe_command(job, setup.folder))
        for line in inputs.describe_sent_files(setup.offer.sources, job.folder is None):
            notify(line)
        # Only a machine that trains a run gets all of its data.
        run_id = setup.offer.run if setup.folder else None
        title = _format_title(job, setup)
        meeting = port.describe_meeting()
        invitation = Invitation(key, title, meeting, port.point.typed, run_id or "")
        key_offer = print_awaited(port, invitation, has_kernels or bool(list_code(setup.offer)))
        if config.parallel.elastic:
            notify("training is elastic: replicas may leave and join, and the others go on")
        desk = Reception(
            invitation,
            port.invited,
            lambda names: update_record(pairs=names),
            may_ask=not job.reads_stdin,
            key_offer=key_offer,
        )
        job.last.invited = desk.invited
        code, coordinator = _run_coordinator(setup, job, port, key, desk, download)
    if earlier and setup.folder and code == 2:
        earlier.restore()
    return code, coordinator, setup


def _choose_key(job: Job) -> Key:
    if job.last.key is not None and not pairs.is_key_revoked(job.last.key):
        return job.last.key
    folder = job.folder
    # A run's guests know its key, so that opens no job with other data, or that is for a pair.
    if job.stored_request and folder:
        is_private = job.has_other_data or pairs.list_staying()
        if is_private or not StoredRun(folder).has_invited:
            folder = None
    return keys.load_or_create_key(folder)


def _format_title(job: Job, setup: Setup) -> str:
    """Return the words by which a staying machine names this command."""
    script = [entry_point.display_name(name) for name in job.script[:1]]
    subject = ["doctor"] if job.is_doctor else script or [setup.offer.folder]
    if isinstance(job.stored_request, EvalRequest):
        subject += [Path(other.folder).name for other in job.stored_request.others]
    return " ".join([job.command, *subject])


def _run_coordinator(
    setup: Setup,
    job: Job,
    port: Port,
    key: Key,
    desk: Reception,
    download: list[Any] | None,
) -> tuple[int, Coordinator]:
    """Run the coordinator and this machine's agent; returns the exit code and the coordinator.

    ``download`` is the result of ``plan_prefetch``.
    """
    from thinwire.app.launch.coordinator.coordinator import Coordinator
    from thinwire.app.launch.coordinator.log import log_to_folder

    host = port.listener.getsockname()[0]
    address = "127.0.0.1" if host in ("::", "0.0.0.0") else host, port.number
    folder = setup.folder or job.folder
    bug_report = BugReport(folder)
    coordinators = []  # It has to be made inside the event loop.

    async def serve() -> int:
        assert job.scratch is not None
        agent = Joiner(Environment(), address, key, {}, job.scratch, folder or Path())
        agent.bug_report = bug_report
        coordinator = Coordinator(setup.offer.config, agent, lambda run: make_policy(run, setup))
        coordinators.append(coordinator)
        job.last.roster = coordinator.roster
        server = coordinator.listen(port.listener, key)
        coordinator.revoked = desk.revoked
        coordinator.starting = desk.starting
        desk.open(server, lambda: _count_missing(coordinator, setup.nodes))
        if job.machines.via:
            agent.relay = port.point.host, port.point.port
            report = _make_relay_reporter(port.point)
            sockets.spawn(
                dialling.listen_via(agent.relay, job.machines.token, key, server.accept, report)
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


def _close_run(code: int, coordinator: Coordinator, setup: Setup, job: Job) -> None:
    """Show or store the traffic of a run that has ended, and tidy its folder."""
    from thinwire.app.launch.coordinator.scripts import ScriptPolicy
    from thinwire.app.launch.script import closing
    from thinwire.app.train.checkpoint import run_data

    config = coordinator.roster.config
    if isinstance(coordinator.policy, ScriptPolicy) and not code:
        closing.report_script_run(config, job.script, setup.totals, coordinator.policy.seconds)
    if setup.folder is None:
        return
    _save_traffic(setup.folder, setup.totals.bytes_by_kind, coordinator)
    keeps_log = code == 1 and coordinator.agent.bug_report.has_failure
    run_data.tidy_run_folder(setup.folder, code != 0, job.folder is None, keeps_log)


def _resolve_config(config: Config, job: Job) -> Config:
    if not job.script:
        # Until a run is arranged again, it has the settings of its earlier machines.
        nodes = (config.machines or 1) if job.measures_again else job.machines.nodes
        return resolve(config, Launcher(nodes=nodes), notify)
    config = checks.resolve_config(config, job.machines.nodes, notify)
    name = entry_point.display_name(job.script[0])
    local = entry_point.check_program(job.script[0], config)
    if local and "code" not in job.machines.sent:
        notify(f"note: {name} imports {local[0]} from its folder, which only --send code sends")
    return config


def _check_job(config: Config, job: Job) -> None:
    """Raise ConfigError for problems that would end the job later, before other machines join."""
    from thinwire.app.export.export import check_destinations
    from thinwire.app.runs import run_folder
    from thinwire.app.train.checkpoint import base_model  # which import torch

    if job.stored_request:
        preflight.check_setup(config, job.request)
        return
    folder = job.folder
    check_destinations(config, folder)
    run_folder.check_checkpoint_dir(config, folder)
    if folder is not None:
        processes.run_in_fork(lambda: base_model.record_or_check_base(config, folder))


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
        advice = f"name a relay, and set {TOKEN_VARIABLE} to its token"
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
