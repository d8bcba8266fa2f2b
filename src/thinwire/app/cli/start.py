"""``thinwire start``: train on several machines over one port."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import relay
from thinwire.app.cli.arguments import load_settings, parse_settings, split_operands
from thinwire.app.cli.resuming import prepare_resume
from thinwire.app.cli.settings_help import START_HELP
from thinwire.app.config import by_name
from thinwire.app.config.address import MeetingPoint, parse, parse_listen
from thinwire.app.config.choices import Arrangement, Recipe, compose
from thinwire.app.config.config import JOINED, Config, ConfigError
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, EvalRequest, StoredRunRequest
from thinwire.app.launch import preflight
from thinwire.app.launch.agent import kept_meeting, keys
from thinwire.app.launch.agent.port import HeldPort, LastMeeting, StartRequest
from thinwire.app.launch.finishing import export_patiently, finish_export, hint_resume_on_abort
from thinwire.app.launch.messages import show_activity
from thinwire.app.launch.opening import open_command
from thinwire.app.launch.script import entry_point
from thinwire.app.planning.arrange import rearranging
from thinwire.app.planning.arrange.rearranging import FOR_NEXT, Rearranging
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import migration, stored_settings
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import UnknownOptionError
from thinwire.utils.console.screen import console, notify
from thinwire.utils.console.streams import lasting

_EXAMPLES = """examples:
  thinwire start run.toml --nodes 2                 shows the line to type on the other machine
  thinwire start run.toml --arrange auto            for machines that are unlike
  thinwire start run.toml --send data,model --address my.example.org
  thinwire start run.toml --via relay.example.org   without an open port; see thinwire relay
  thinwire start --resume runs/one
  thinwire start --resume runs/one --nodes 3        on other machines than before
  thinwire start doctor run.toml                    measure machines and links instead
  thinwire start own.py --nodes 3 -- --its-option   a script that was written for torchrun
  thinwire start -m own.train -- --its-option       a module, or a command such as trl sft
"""
OPTIONS = {
    "nodes": "machines to begin with, this one included (default 2)",
    "send": "data, model or data,model: send these to joining machines that lack them; code sends "
    "a script's folder, and code,PATH also a hidden or ignored PATH in it",
    "via": "the HOST:PORT of a relay, if the others can't reach this machine; see thinwire relay",
    "listen": "the [IP:]PORT to listen at, if it is not the port of --address",
    "with": "the paired machines to wait for, with commas between their names, or none (default: "
    "those of the run, and then the confirmed ones, oldest first). Naming one confirms it; see "
    "thinwire pairs",
    "arrange": "auto: measure the machines, and choose replicas or a pipeline, the cuts, "
    "micro-batches and codecs; all: the same, but use every machine, even if fewer are faster; "
    "none (the default): take the settings as they are",
    "resume": "go on with the run in this folder; the machines meet as before. With another "
    "number of --nodes, or with --arrange auto or all, it is arranged again",
}
#: These settings lay out the processes, which an arrangement does.
_LAYOUT = (*by_name.list_names(Role.PROCESSES | Role.STAGES), "compare", "data.own")
_COMMON = (
    *("model.path", "data.path", "out", "train.epochs", "train.batch", "device", "address"),
    "train.dpo",
)


def start(arguments: Sequence[str]) -> int:
    """Run ``thinwire start`` with these arguments, and return its exit code."""
    is_doctor = [*arguments[:1]] == ["doctor"]
    words, script_args = split_script_args(arguments[1:] if is_doctor else arguments)
    summary = "Train on machines that join this one, over one port and encrypted links."
    script, words = _extract_script(words, script_args)
    try:
        path, values, options = parse_settings(
            words, "start", summary, _EXAMPLES, OPTIONS, common=_COMMON, settings_help=START_HELP
        )
    except UnknownOptionError as error:
        if script and not script_args:
            raise ConfigError(f"{error}; the script's own options follow after --") from None
        raise
    if script and entry_point.is_file(script[0]) and not Path(script[0]).is_file():
        raise ConfigError(f"there is no {script[0]}")
    if script[1:] in (["--help"], ["-h"]):
        entry_point.check_program(script[0], Config())
        sys.path.insert(0, str(Path.cwd()))
        entry_point.run_as_main(script[0], script[1:])
        return 0
    if "resume" in options and (path or script):
        source = path or entry_point.display_name(script[0])
        raise ConfigError(f"--resume {options['resume']} has its own settings; leave {source} out")
    given = load_settings(path, values)
    if is_doctor:
        given = given.add({"parallel.elastic": False})
    if script_args and not script:
        raise ConfigError("the words after -- are for a script; name a .py file, or -m MODULE")
    mode = options.get("arrange", "none")
    given = add_arrange_option(given, mode)
    if mode != "none" and (script or is_doctor):
        raise ConfigError(f"--arrange {mode} is for training, not for a script or the doctor")
    if "resume" in options:
        prepare_resume(options["resume"], given)
        values, options = restore_network_options(Path(options["resume"]), given, options)
        given = given.add(values)
    return coordinate_run(given, options, "start", script=script, is_doctor=is_doctor)


def _extract_script(words: list[str], script_args: list[str]) -> tuple[list[str], list[str]]:
    """Return the program to run with its arguments, if one is named, and thinwire's own words."""
    module = []
    index = next((k for k, word in enumerate(words) if word in ("-m", "--module")), None)
    if index is not None:
        name = "".join(words[index + 1 : index + 2])
        if not name or name.startswith("-"):
            raise ConfigError("-m needs the name of a module, such as trl.scripts.sft")
        module = [entry_point.MODULE + name]
        words = [*words[:index], *words[index + 2 :]]
    positional, rest = split_operands(words, len(words), OPTIONS)
    script = entry_point.parse_command([*module, *positional], script_args)
    return script, rest if script else words


def split_script_args(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words before ``--``, and those after it, which are for a script."""
    words = [*arguments]
    end = words.index("--") if "--" in words else len(words)
    return words[:end], words[end + 1 :]


def add_arrange_option(given: Given, mode: str) -> Given:
    """Return what is given, with this value of ``--arrange``. Raises ConfigError on a conflict."""
    if mode not in ("auto", "all", "none"):
        raise ConfigError(f"--arrange {mode}: write auto, all or none")
    if mode == "none":
        return given
    # With all machines, the number of stages still leaves the order and the cuts to choose.
    name = find_layout_setting(given.drop(["parallel.pipeline"]) if mode == "all" else given)
    if name == "parallel.pipeline":
        raise ConfigError("--arrange auto chooses the stages itself; write --arrange all instead")
    if name:
        raise ConfigError(
            f"--arrange {mode} lays out the processes itself; leave it out, or --{name}"
        )
    return dataclasses.replace(given, arrange=mode)


def choose_rearranging(
    stored: Mapping[str, Any], values: Mapping[str, Any], options: Mapping[str, str]
) -> Rearranging:
    """Return what becomes of the arrangement of a resumed run. Raises ConfigError."""
    config = by_name.build(stored)
    machines = config.machines or 1
    nodes = parse_nodes(options.get("nodes") or str(machines))
    obstacle = (
        "its training is elastic" if _was_elastic(config) else rearranging.find_obstacle(config)
    )
    if options.get("arrange") in ("auto", "all"):
        if obstacle:
            raise ConfigError(f"this run can't be arranged again, since {obstacle}")
        return Rearranging.MEASURED
    if values.keys() & {*_LAYOUT, "parallel.data", "parallel.elastic"}:
        return Rearranging.LAID_OUT
    if nodes == machines or obstacle:
        return Rearranging.NO
    # Processes that the user has laid out continue to the bit if they are only spread out.
    _, home = rearranging.read_given(Path(options["resume"]), config)
    is_whole = len(home.processes) == machines
    is_spread = is_whole and nodes > machines and config.processes % nodes == 0
    if is_spread or options.get("arrange") == "none":
        return Rearranging.LAID_OUT
    return Rearranging.MEASURED


def find_layout_setting(values: Mapping[str, Any]) -> str | None:
    """Return the first of the settings that lays out the processes."""
    default = by_name.to_values(Config())
    return next(
        (name for name in _LAYOUT if values.get(name, default[name]) != default[name]), None
    )


def parse_nodes(text: str) -> int:
    """Return the value of ``--nodes``. Raises ConfigError."""
    if not (text.isascii() and text.isdecimal() and 0 < int(text[:9]) <= 1024):
        raise ConfigError(f"--nodes {text} is no number of machines from 1 to 1024")
    return int(text)


def restore_network_options(
    folder: Path, values: Mapping[str, Any], options: Mapping[str, str]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the settings and options, completed by the network options that the run has stored.

    An option that is given replaces the stored one, and those that contradict it.

    Raises:
        ConfigError: The stored options are damaged, or name a host that the user has not.
    """
    stored = RunInfo.read(folder).meeting or {}
    kept_meeting.remove_secrets(folder)
    saved = {name: stored[name] for name in ("address", "listen", "via", "send") if name in stored}
    if "via" in options:
        saved.pop("address", None)
        saved.pop("listen", None)
    if "address" in values or "listen" in options:
        saved.pop("via", None)
    for name in ("address", "via"):
        if name in saved and name not in values and name not in options:
            kept_meeting.check_address(folder, name, saved[name])
    if "address" in saved:
        saved |= _override_stored_port(saved, values.get("address"), options.get("listen"))
        # Unlike the others, this option is a setting.
        values = {"address": saved.pop("address"), **values}
    return dict(values), {**saved, **options}


def _override_stored_port(
    stored: Mapping[str, str], address: str | None, listen: str | None
) -> dict[str, str]:
    """Return the stored ``address`` or ``listen`` with the port that is given in the other one.

    Otherwise the machines would dial a port at which nothing listens any more.
    """
    point = parse(stored["address"], may_be_here=True)
    _, port = parse_listen(stored.get("listen", str(point.port)))
    if port != point.port:  # One port is forwarded to the other, so each may change by itself.
        return {}
    if listen:
        return {"address": MeetingPoint(point.host, parse_listen(listen)[1]).typed}
    if address and ":" in address and "listen" in stored:
        port = parse(address, may_be_here=True).port
        interface = stored["listen"].rpartition(":")[0]
        return {"listen": f"{interface}:{port}".removeprefix(":")}
    return {}


def request_meeting(
    command: str,
    values: Mapping[str, Any],
    options: Mapping[str, str],
    nodes: int,
    folder: Path | None = None,
) -> StartRequest | None:
    """Return how other machines meet a command that is opening, or None if there are none.

    Args:
        command: The name that was typed.
        values: The settings that have been given.
        options: The options of ``thinwire start`` that have been given.
        nodes: The number of machines, this one included.
        folder: The stored run that the command uses.
    """
    if nodes == 1:
        return None
    if folder is not None:
        values, options = restore_network_options(folder, values, options)
    return StartRequest(
        nodes,
        values.get("address"),
        resume=folder,
        listen=options.get("listen"),
        via=options.get("via"),
        token=_get_relay_token(options, values.get("address"), folder),
        command=command,
        stored_job=None if folder is None else EvalRequest(),
        given=Given().add(values),
        paired=options.get("with"),
    )


def coordinate_run(
    given: Given,
    options: Mapping[str, str],
    command: str,
    recipe: Recipe | None = None,
    scratch: Path | None = None,
    script: Sequence[str] = (),
    is_doctor: bool = False,
    port: HeldPort | None = None,
) -> int:
    """Start or resume a run as its coordinator, with the ``options`` of ``thinwire start``.

    For a new run, ``finetune`` has a ``recipe``, and the ``port`` of its opening. ``command`` is
    the name that was typed, which the hint on how to resume the run repeats.
    """
    sent = options.get("send", "").replace(",", " ").split()
    if not ({*sent} <= {"data", "model"} or (script and "code" in sent)):
        raise ConfigError(
            f"--send {options['send']}: write data, model or both, or code for a script"
        )
    resume = Path(options["resume"]) if "resume" in options else None
    stored = migration.read_settings(resume) if resume else {}
    settings = {**stored, **given}
    outcome.expect(bool(settings.get("json")) and not is_doctor)
    nodes = parse_nodes(options.get("nodes") or str(settings.get("machines") or 2))
    address = given.get("address")
    token = _get_relay_token(options, address, resume)
    if settings.get("data.own") and "data" in sent:
        raise ConfigError("--data.own keeps the data on each machine; leave --send data out")
    change = Rearranging.NO
    job = None
    arrangement = Arrangement.for_machines(given, nodes)
    if resume is not None:
        job = rearranging.read_first_request(resume, given, options.get("arrange"), nodes)
    elif given.arrange != "none":
        job = ArrangeRequest(given, recipe or Recipe.from_settings(given), arrangement)
    if job is not None:
        config = job.compose_survey()
    elif resume is None:
        config = compose(given, recipe, arrangement)
        if is_doctor:
            config = config.with_estimated_lengths()
    else:
        change = choose_rearranging(stored, given, options)
        config = _load_resume_config(given, stored, resume, nodes, change)
        # A replica of elastic training may have been absent at the end, and must not train on then.
        fetches = config.checkpoint.copy and not config.parallel.elastic
        if finish_export(config, resume, command, fetches=fetches):
            return 0
    request = StartRequest(
        nodes=nodes,
        address=address,
        sent=sent,
        resume=resume,
        script=script,
        is_doctor=is_doctor,
        listen=options.get("listen"),
        via=options.get("via"),
        token=token,
        arrange_job=job,
        scratch=scratch,
        command=command,
        rearranging=change,
        given=given,
        paired=options.get("with"),
        port=port,
    )
    return _meet_and_run(config, request)


def _meet_and_run(config: Config, request: StartRequest) -> int:
    """Open the command unless it has its port already, run it, and return its exit code."""
    with contextlib.ExitStack() as stack:
        if not request.script:  # A script's screen is its own.
            stack.enter_context(show_activity(config.json, "starting", config.verbose))
        if request.port is None:
            opening = open_command(config, request, config.json or bool(request.script))
            request = dataclasses.replace(request, port=stack.enter_context(opening))
        from thinwire.app.launch.agent import meeting

        check = functools.partial(_validate_run, request.resume)
        code, complete, exported_step = meeting.start_run(config, request, check)
        if complete is not None:
            _report_and_export(*complete, request.command, exported_step)
    return code


def coordinate_stored_job(
    folder: Path,
    job: StoredRunRequest,
    nodes: int,
    values: Mapping[str, Any],
    options: Mapping[str, str],
    load_config: Callable[[dict[str, Any]], Config],
    command: str,
    port: HeldPort | None,
    last: LastMeeting | None = None,
) -> int:
    """Let other machines join, to evaluate or generate with a run; returns the exit code.

    Args:
        folder: The run's folder.
        job: What the ranks are to do.
        nodes: The number of machines, this one included.
        values: The settings that have been given.
        options: Those of ``via``, ``listen`` and ``with`` that have been given.
        load_config: Returns the job's settings, given those that replace the stored ones.
        command: The name that was typed.
        port: The port of the command's opening.
        last: What a server keeps from one call to the next.
    """
    from thinwire.app.launch.agent import meeting  # which imports torch

    values, options = restore_network_options(folder, values, options)
    config = load_config(values | {"machines": nodes, "address": JOINED})
    address = values.get("address")
    sent = ["data"]  # The others have deleted what they received in training.
    model = config.model.path
    # The model is sent if it was in training, or if the run has never had other machines.
    default = "model" if model and Path(model).is_dir() else ""
    if "model" in options.get("send", default).split(",") or stored_settings.is_kept(model or ""):
        sent.append("model")
    request = StartRequest(
        nodes=nodes,
        address=address,
        sent=sent,
        resume=folder,
        listen=options.get("listen"),
        via=options.get("via"),
        token=_get_relay_token(options, address, folder),
        command=command,
        stored_job=job,
        paired=options.get("with"),
        last=last or LastMeeting(),
        port=port,
    )
    with show_activity(True, "starting", is_verbose=False):  # stdout has only the results.
        check = functools.partial(preflight.check_setup, request=job)
        return meeting.start_run(config, request, check).code


def _get_relay_token(options: Mapping[str, str], address: str | None, resume: Path | None) -> str:
    """Return the token for ``--via``. Raises ConfigError if the options contradict a relay."""
    via = options.get("via")
    token = relay.read_env_token()
    if via is None:
        return token
    if address or "listen" in options:
        raise ConfigError("with --via, the others dial the relay; leave --address and --listen out")
    if not via.strip():
        raise ConfigError("--via needs the relay's HOST:PORT")
    token = token or keys.load_relay_token(resume, via)
    if not token:
        raise ConfigError(f"--via needs the relay's token; type {relay.TOKEN}=… before the command")
    return token


@lasting()
def _report_and_export(config: Config, folder: Path, command: str, exported_step: int) -> None:
    """Show the summary of a complete run, and export it from the copy on this machine."""
    from thinwire.app.train.report import overview

    with hint_resume_on_abort(folder, command):
        summary = StoredRun(folder).read_summary()
        screen = console(config.json)
        overview.write_report(folder, screen)
        overview.print_results(screen, summary, folder)
        if config.export_to is not None and config.checkpoint.copy:
            export_patiently(config, folder, exported_step)
    if config.json:
        outcome.print_result(summary)


def _validate_run(resume: Path | None, config: Config) -> None:
    """Raise ConfigError for problems that would end the run later, before other machines join."""
    from thinwire.app.export.export import check_destinations
    from thinwire.app.launch.local import processes
    from thinwire.app.runs import run_folder
    from thinwire.app.train.checkpoint import base_model  # which import torch

    check_destinations(config, resume)
    run_folder.check_checkpoint_dir(config, resume)
    if resume is not None:
        processes.run_in_fork(lambda: base_model.record_or_check_base(config, resume))


def _load_resume_config(
    typed: Given, saved: dict[str, Any], resume: Path, nodes: int, change: Rearranging
) -> Config:
    stored = by_name.build(saved)
    values = {**typed, "machines": nodes, "address": JOINED}
    # Until it is measured, the run has the settings of its earlier machines.
    if change is Rearranging.MEASURED:
        values = by_name.select(values, ~FOR_NEXT) | {"machines": stored.machines or 1}
    if values.setdefault("parallel.elastic", _was_elastic(stored)) and stored.machines:
        replicas = (saved | values)["parallel.data"]  # of whose slots some may stay free
        values["machines"] = replicas * max(1, stored.machines // stored.parallel.data)
    return resuming.load_to_resume(resume, values, log=notify)


def _was_elastic(stored: Config) -> bool:
    """Return whether a run is elastic. Before there was a setting, plain local steps made it so."""
    parallel = stored.parallel
    if parallel.elastic is not None or not parallel.sync_every:
        return bool(parallel.elastic)
    is_plain = not (parallel.overlap or parallel.sync_seconds or stored.plan.auto)
    return is_plain and parallel.fragments == 1 and stored.processes == parallel.data
