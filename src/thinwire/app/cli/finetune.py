"""``thinwire finetune``: ``train`` or ``start`` with the usual defaults for fine-tuning."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import start
from thinwire.app.cli.arguments import parse_settings, read_settings_file
from thinwire.app.cli.finetune_line import add_model_and_data, make_recipe, split_model_and_data
from thinwire.app.cli.next_commands import print_next_commands
from thinwire.app.cli.resuming import prepare_resume
from thinwire.app.cli.settings_help import FINETUNE_HELP
from thinwire.app.config import by_name
from thinwire.app.config.choices import RANK, Arrangement, Recipe, compose
from thinwire.app.config.config import ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest, Reason
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.agent.port import HeldPort
from thinwire.app.launch.finishing import finish_export
from thinwire.app.launch.local import launcher
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.messages import show_activity
from thinwire.app.launch.opening import open_command
from thinwire.app.planning.arrange.rearranging import (
    FOR_NEXT,
    Rearranging,
    add_resume,
    make_request,
)
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import inference_settings, kept_data, migration, out_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console, notify

_USAGE = "thinwire finetune MODEL DATA [options]"
_DESCRIPTION = (
    "Fine-tune MODEL, a folder or an id on the Hugging Face hub, on DATA, such as a\n"
    "file of chats. MODEL may be a run or a LoRA adapter, which is trained further.\n"
    "The command takes all options of thinwire train and thinwire start."
)
_EXAMPLES = """examples:
  thinwire finetune HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl
  thinwire finetune Qwen/Qwen3-8B chats.jsonl --nodes 2   shows the line for the other machine
  thinwire finetune runs/one more.jsonl
  thinwire finetune runs/one pairs.jsonl --dpo
  thinwire finetune --resume runs/one
"""
_OPTIONS = start.OPTIONS | {
    "nodes": "the number of machines, this one included (default 1)",
    "send": "data, model or data,model: send these to machines that lack them (default: the "
    "data, and the model if it is a folder)",
    "arrange": "auto (the default): measure the machines, and divide the work; all: use every "
    "machine, even if fewer are faster; none: take the settings as they are",
    "with": "the paired machines to wait for, with commas between their names, or none; see "
    "thinwire pairs",
    "resume": "resume the run in this folder, also on other --nodes",
}
_COMMON = (
    *("out", "address", "device", "train.epochs", "train.batch", "train.lr", "lora.rank"),
    *("train.dpo", "model.context", "model.dtype", "kernels", "verbose"),
)
_NETWORK_OPTIONS = ("send", "via", "listen", "with")


def finetune(arguments: Sequence[str]) -> int:
    """Run ``thinwire finetune`` with these arguments, and return its exit code."""
    with share_config_errors(argv=()):  # Only under torchrun do other machines wait already.
        return _parse_and_run(arguments)


def _parse_and_run(arguments: Sequence[str]) -> int:
    positional, arguments = split_model_and_data(arguments, _OPTIONS)
    path, values, options = parse_settings(
        arguments,
        "finetune",
        _DESCRIPTION,
        _EXAMPLES,
        _OPTIONS,
        common=_COMMON,
        usage=_USAGE,
        settings_help=FINETUNE_HELP,
    )
    if launcher.is_torchrun():
        _check_torchrun_options(options, values)
    if "resume" in options and (positional or path):
        source = (*positional, path)[0]
        raise ConfigError(f"--resume has the run's own settings; leave {source} out")
    folder = prepare_resume(options.get("resume"), values)
    if "resume" in options:
        given = start.add_arrange_option(Given().add(values), options.get("arrange", "none"))
        return _resume_run(Path(options["resume"]), given, options)
    if folder is not None:  # torchrun has restarted the ranks, whose settings the run has stored.
        return _resume_run(folder, Given(), options)
    settings = read_settings_file(path)
    outcome.expect(bool((settings | values).get("json")))  # A file of settings may ask for it too.
    given = add_model_and_data(settings, values, positional)
    nodes = start.parse_nodes(options.setdefault("nodes", str(given.get("machines") or 1)))
    names = [name for name in (*_NETWORK_OPTIONS, "address") if name in options or name in given]
    if nodes == 1 and names:
        raise ConfigError(f"--{names[0]} is for several machines; set --nodes to their number")
    if launcher.is_torchrun():
        return _start_under_torchrun(given)
    mode = options.get("arrange", "none" if start.find_layout_setting(given) else "auto")
    given = start.add_arrange_option(given, mode)
    out_folder.check_out_folder(given.get("out"))
    is_json = bool(given.get("json"))
    watching = show_activity(is_json, "starting", bool(given.get("verbose")))
    with scratch_folder() as scratch, watching:
        config = compose(given, Recipe(rank=given.get("lora.rank", RANK)))
        kept_data.keep_data(config.data, scratch, config.stores_samples)
        meeting = start.request_meeting("finetune", given, options, nodes)
        with open_command(config, meeting, is_json) as port:
            return _start_new_run(given, options, nodes, scratch, port)


def _start_new_run(
    given: Given, options: dict[str, str], nodes: int, scratch: Path, port: HeldPort | None
) -> int:
    """Choose the recipe that suits the data in ``scratch``, and start the run."""
    recipe = _choose_recipe(given, scratch, nodes)
    if nodes > 1:
        options.setdefault("send", _default_send_option(given))
        code = start.coordinate_run(given, options, "finetune", recipe, scratch, port=port)
    else:
        arrangement = Arrangement.for_machines(given, None)
        request = None if given.arrange == "none" else ArrangeRequest(given, recipe, arrangement)
        config = request.compose_survey() if request else compose(given, recipe, arrangement)
        code = launcher.launch(config, request=request, scratch=scratch, command="finetune")
    return print_next_commands(code, Path(recipe.others["out"]), given)


def _choose_recipe(given: Given, scratch: Path, nodes: int) -> Recipe:
    """Return the recipe, and show its reasons unless these come with those for an arrangement."""
    recipe = make_recipe(given, scratch, nodes, trains=True)
    if given.arrange == "none":
        from thinwire.app.train.report.opening import show_preset

        if layout := start.find_layout_setting(given):
            recipe = recipe.add_reason(f"{Reason.ARRANGEMENT} none, since --{layout} is given")
        show_preset(console(bool(given.get("json"))), recipe.reasons)
    return recipe


def _check_torchrun_options(options: Mapping[str, str], values: Mapping[str, Any]) -> None:
    """Raise ConfigError for the options with which ``finetune`` starts processes by itself."""
    for name in ("nodes", *_NETWORK_OPTIONS, "address", "machines"):
        if name in options or name in values:
            raise ConfigError(f"torchrun starts and connects the processes; leave --{name} out")
    if options.get("arrange", "none") != "none":
        raise ConfigError("torchrun's processes can't be arranged; leave --arrange out")


def _start_under_torchrun(given: Given) -> int:
    """Run one of torchrun's ranks. The first chooses the recipe for all."""
    recipes = []  # Only the first rank gets one here, and shows the next commands.

    def choose_recipe(scratch: Path) -> Recipe:
        # The batch grows with the stages, as it would with so many processes on one machine.
        recipes.append(_choose_recipe(given.add({"nproc": launcher.count_ranks()}), scratch, 1))
        return recipes[0]

    code = launcher.launch(compose(given), command="finetune", choose_recipe=choose_recipe)
    return print_next_commands(code, Path(recipes[0].others["out"]), given) if recipes else code


def _default_send_option(values: Mapping[str, Any]) -> str:
    """Return the default of ``--send``; each machine fetches a model on the hub by itself."""
    sent = []
    if not values.get("data.own"):
        sent.append("data")
    if Path(values.get("model.path", "")).is_dir():
        sent.append("model")
    return ",".join(sent)


def _resume_run(folder: Path, given: Given, options: dict[str, str]) -> int:
    # This refuses what is no run folder.
    inference_settings.load_to_evaluate(folder, {"plugin": given.get("plugin", ())})
    stored = migration.read_settings(folder)
    settings = {**stored, **given}
    outcome.expect(bool(settings.get("json")))
    if launcher.is_torchrun():
        return _resume_under_torchrun(folder, given)
    nodes = start.parse_nodes(options.get("nodes") or str(stored.get("machines") or 1))
    # A run that others could join may begin with one machine: in elastic training, or if its
    # arrangement has left the others out. The line that it prints still says how to meet.
    was_joinable = RunInfo.read_if_any(folder).meeting is not None
    has_address = bool(settings.get("address")) or bool(options.keys() & {"via", "listen", "with"})
    # One that has gone on without the others takes them back.
    has_shrunk = stored.get("machines") == 1 and "parallel.sampling" in stored
    is_open = has_address or has_shrunk or settings.get("parallel.elastic")
    if nodes > 1 or (was_joinable and is_open):
        values, options = start.restore_network_options(folder, given, options)
        options.setdefault("send", _default_send_option(stored))
        code = start.coordinate_run(given.add(values), options, "finetune")
    else:
        code = _resume_alone(folder, stored, given, options)
    return print_next_commands(code, folder, settings)


def _resume_under_torchrun(folder: Path, typed: Given) -> int:
    """Resume one of torchrun's ranks, from the run's folder on its machine."""
    is_first = launcher.is_first_rank()
    log = notify if is_first else None
    config = resuming.load_to_resume(folder, dict(typed), launcher.count_ranks(), log)
    if is_first:  # This only reopens a run whose export is pending, since the ranks do that.
        finish_export(config, folder, "finetune", is_alone=False)
    code = launcher.launch(config, folder, command="finetune")
    return print_next_commands(code, folder, {"json": config.json}) if is_first else code


def _resume_alone(
    folder: Path, stored: dict[str, Any], typed: Given, options: dict[str, str]
) -> int:
    """Resume a run on this machine, where one that had others is arranged again."""
    measures = start.choose_rearranging(stored, typed, options) is Rearranging.MEASURED
    changes = by_name.select(typed, ~FOR_NEXT) if measures else dict(typed)
    config = resuming.load_to_resume(folder, changes, log=notify)
    if finish_export(config, folder, "finetune"):
        return 0
    request = None
    if measures:
        given, home = add_resume(folder, config, dataclasses.replace(typed, arrange="auto"))
        request = make_request(config, given, home, None, typed)
        config = dataclasses.replace(request.compose_survey(), given=config.given)
    return launcher.launch(config, folder, request, command="finetune")
