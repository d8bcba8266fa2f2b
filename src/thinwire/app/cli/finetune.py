"""``thinwire finetune``: ``train`` or ``start`` with the usual defaults for fine-tuning."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli.arguments import parse_settings, read_settings_file
from thinwire.app.cli.finetune_line import add_model_and_data, make_recipe, split_model_and_data
from thinwire.app.cli.machine_options import OPTIONS, add_arrange_option, read_machines
from thinwire.app.cli.next_commands import print_next_commands
from thinwire.app.cli.settings_help import FINETUNE_HELP
from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.requests import Reason
from thinwire.app.launch import launcher
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.machines import parse_nodes
from thinwire.app.launch.peers import find_peers
from thinwire.app.launch.prepare import Preset, RunRequest, prepare
from thinwire.app.planning.arrange.rearranging import find_layout_setting
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console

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
_OPTIONS = OPTIONS | {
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


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire finetune`` with these arguments, and return its exit code."""
    # Only under torchrun do other machines wait already.
    with share_config_errors(argv=()), prepare(parse_request(arguments)) as job:
        code = launcher.launch(job)
        if not code and job.machines.peers.is_first:
            print_next_commands(job.folder or Path(str(job.config.out)), job.config.json)
        return code


def parse_request(arguments: Sequence[str]) -> RunRequest:
    """Return what the arguments of ``thinwire finetune`` ask for. Raises ConfigError."""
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
    if find_peers().world_size:
        _check_torchrun_options(options, values)
        options["arrange"] = "none"
    resume = Path(options["resume"]) if "resume" in options else None
    if resume is not None:
        if positional or path:
            source = (*positional, path)[0]
            raise ConfigError(f"--resume has the run's own settings; leave {source} out")
        given = Given().add(values)
    else:
        settings = read_settings_file(path)
        outcome.expect(bool((settings | values).get("json")))  # A file may ask for it too.
        given = add_model_and_data(settings, values, positional)
        _fill_in_options(options, given)
    given = add_arrange_option(given, options.get("arrange", "none"))
    machines = dataclasses.replace(read_machines(options, given), is_joined=None)
    return RunRequest("finetune", given, machines, resume, Preset(_choose_recipe, _choose_send))


def _fill_in_options(options: dict[str, str], given: Given) -> None:
    """Add the defaults of a new run to ``options``. Raises ConfigError if they contradict."""
    nodes = parse_nodes(options.setdefault("nodes", str(given.get("machines") or 1)))
    names = [name for name in (*_NETWORK_OPTIONS, "address") if name in options or name in given]
    if nodes == 1 and names:
        raise ConfigError(f"--{names[0]} is for several machines; set --nodes to their number")
    options.setdefault("arrange", "none" if find_layout_setting(given) else "auto")


def _choose_recipe(given: Given, scratch: Path, nodes: int) -> Recipe:
    """Return the recipe, and show its reasons unless these come with those for an arrangement."""
    recipe = make_recipe(given, scratch, nodes, trains=True)
    if given.arrange == "none":
        from thinwire.app.train.report.opening import show_preset

        if layout := find_layout_setting(given):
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


def _choose_send(values: Mapping[str, Any]) -> str:
    """Return the default of ``--send``; each machine fetches a model on the hub by itself."""
    sent = []
    if not values.get("data.own"):
        sent.append("data")
    if Path(values.get("model.path", "")).is_dir():
        sent.append("model")
    return ",".join(sent)
