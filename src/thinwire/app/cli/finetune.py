"""``thinwire finetune``: ``train`` or ``start`` with the usual defaults for fine-tuning."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import start_join
from thinwire.app.cli.arguments import parse_settings, read_settings_file
from thinwire.app.cli.finetune_line import add_model_and_data, make_recipe, split_model_and_data
from thinwire.app.cli.finishing import finish_export
from thinwire.app.cli.settings_help import FINETUNE_HELP
from thinwire.app.config import by_name, spelling
from thinwire.app.config.choices import Arrangement, compose
from thinwire.app.config.config import CAUSAL, KINDS, QUANTIZED, ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.requests import HELD, ArrangeRequest, Reason
from thinwire.app.launch.local import launcher
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.messages import show_activity
from thinwire.app.planning.arrange.rearranging import (
    FOR_NEXT,
    Rearranging,
    add_resume,
    make_request,
)
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import inference_settings, kept_data, stored_settings
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import KEPT
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console, notify, say
from thinwire.utils.console.words import listed, shell_line
from thinwire.utils.units import bytes_text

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
_OPTIONS = start_join.OPTIONS | {
    "nodes": "the number of machines, this one included (default 1)",
    "send": "data, model or data,model: send these to machines that lack them (default: the "
    "data, and the model if it is a folder)",
    "arrange": "auto (the default): measure the machines, and choose how they share the work; "
    "all: the same, but use every machine, even if fewer are faster; none: take the settings as "
    "they are",
}
_COMMON = (
    *("out", "train.epochs", "train.batch", "train.lr", "lora.rank", "model.context"),
    *("train.dpo", "model.dtype", "address", "device", "verbose"),
)
_INPUTS = ("data.", "model.path", "model.kind", "model.revision", "model.commit")
_NETWORK_OPTIONS = ("send", "via", "listen", "with")


def finetune(arguments: Sequence[str]) -> int:
    """Run ``thinwire finetune`` with these arguments, and return its exit code."""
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
    if "resume" in options:
        if positional or path:
            source = (*positional, path)[0]
            raise ConfigError(f"--resume has the run's own settings; leave {source} out")
        given = start_join.add_arrange_option(Given().add(values), options.get("arrange", "none"))
        return _resume_run(Path(options["resume"]), given, options)
    settings = read_settings_file(path)
    outcome.expect(bool((settings | values).get("json")))  # A file of settings may ask for it too.
    given = add_model_and_data(settings, values, positional)
    nodes = start_join.parse_nodes(options.setdefault("nodes", str(given.get("machines") or 1)))
    names = [name for name in (*_NETWORK_OPTIONS, "address") if name in options or name in given]
    if nodes == 1 and names:
        raise ConfigError(f"--{names[0]} is for several machines; set --nodes to their number")
    if launcher.is_torchrun():
        raise ConfigError("thinwire finetune starts its own processes; run it without torchrun")
    if nodes > 1:
        start_join.try_meeting(given, options, nodes)
    watching = show_activity(bool(given.get("json")), "starting", bool(given.get("verbose")))
    with scratch_folder() as scratch, watching:
        return _start_new_run(given, options, nodes, scratch)


def _start_new_run(given: Given, options: dict[str, str], nodes: int, scratch: Path) -> int:
    """Read the data into ``scratch``, choose the recipe that suits them, and start the run."""
    layout = start_join.find_layout_setting(given)
    mode = options.get("arrange", "none" if layout else "auto")
    given = start_join.add_arrange_option(given, mode)
    inputs = by_name.build({name: x for name, x in given.items() if name.startswith(_INPUTS)})
    kept_data.keep_data(inputs.data, scratch, inputs.stores_samples)
    recipe = make_recipe(given, scratch, nodes, trains=True)
    if mode == "none":  # Otherwise the reasons are shown together with those for the arrangement.
        from thinwire.app.train.report.opening import show_preset

        if layout:
            recipe = recipe.add_reason(f"{Reason.ARRANGEMENT} none, since --{layout} is given")
        show_preset(console(bool(given.get("json"))), recipe.reasons)
    if nodes > 1:
        options.setdefault("send", _default_send_option(given))
        code = start_join.coordinate_run(given, options, "finetune", recipe, scratch)
    else:
        arrangement = Arrangement.for_machines(given, None)
        request = None if mode == "none" else ArrangeRequest(given, recipe, arrangement)
        config = request.compose_survey() if request else compose(given, recipe, arrangement)
        code = launcher.launch(config, request=request, scratch=scratch, command="finetune")
    return _print_next_commands(code, Path(recipe.others["out"]), given)


def _default_send_option(values: Mapping[str, Any]) -> str:
    """Return the default of ``--send``; each machine fetches a model on the hub by itself."""
    sent = []
    if not values.get("data.own"):
        sent.append("data")
    if Path(values.get("model.path", "")).is_dir():
        sent.append("model")
    return ",".join(sent)


def _resume_run(folder: Path, given: Given, options: dict[str, str]) -> int:
    inference_settings.load_to_evaluate(folder, {})  # which refuses what is no run folder
    stored = spelling.read_toml(folder / spelling.CONFIG_FILE)
    settings = {**stored, **given}
    outcome.expect(bool(settings.get("json")))
    nodes = start_join.parse_nodes(options.get("nodes") or str(stored.get("machines") or 1))
    # A run that others could join may begin with one machine: in elastic training, or if its
    # arrangement has left the others out. The line that it prints still says how to meet.
    was_joinable = RunInfo.read_if_any(folder).meeting is not None
    has_address = bool(settings.get("address")) or bool(options.keys() & {"via", "listen", "with"})
    # One that has gone on without the others takes them back.
    has_shrunk = stored.get("machines") == 1 and "parallel.sampling" in stored
    is_open = has_address or has_shrunk or settings.get("parallel.elastic")
    if nodes > 1 or (was_joinable and is_open):
        values, options = start_join.restore_network_options(folder, given, options)
        options.setdefault("send", _default_send_option(stored))
        code = start_join.coordinate_run(given.add(values), options, "finetune")
    else:
        code = _resume_alone(folder, stored, given, options)
    return _print_next_commands(code, folder, settings)


def _resume_alone(
    folder: Path, stored: dict[str, Any], typed: Given, options: dict[str, str]
) -> int:
    """Resume a run on this machine, where one that had others is arranged again."""
    measures = start_join.choose_rearranging(stored, typed, options) is Rearranging.MEASURED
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


def _print_next_commands(code: int, folder: Path, values: Mapping[str, Any]) -> int:
    """Print the commands that use the trained model if the run has succeeded; return ``code``."""
    if not code:
        # The result may be on another machine, and the run has then said so.
        with contextlib.suppress(OSError, ValueError, KeyError):
            for line in _suggest_next_commands(folder):
                say(console(bool(values.get("json"))), line)
    return code


def _suggest_other_step(folder: Path, is_adapter: bool) -> Iterator[str]:
    """Say how to get another model than the last, if validation has not chosen the result."""
    from thinwire.app.runs.result import list_local_steps

    summary = StoredRun(folder).read_summary()
    if "lowest_validation" not in summary:
        return
    step = summary["lowest_validation"]["step"]
    others = [other for other in list_local_steps(folder) if other != summary["steps"]]
    if step == summary["steps"] and others:
        step = others[-1]
    if step not in others:  # Of a pipeline over several machines, only the result is fetched.
        if step != summary["steps"]:
            yield f"step {step} is not here; --train.load-best-model-at-end would have kept it"
        return
    kind = ["--to", "adapter"] if is_adapter else []
    options = [*kind, "--step", str(step), "--out", str(folder / f"step-{step}")]
    yield f"for step {step} instead: {shell_line('thinwire', 'export', str(folder), *options)}"


def _suggest_next_commands(folder: Path) -> Iterator[str]:
    from thinwire.app.export.gguf import can_export
    from thinwire.app.export.gguf.hf_converter import find_converter
    from thinwire.app.train.checkpoint.run_data import has_learned_images

    config = StoredRun(folder).read_config()
    if config.train.save_best:
        yield from _suggest_other_step(folder, bool(config.lora.rank))
    is_causal = KINDS[config.model.kind] == CAUSAL
    machines = stored_settings.count_machines(config)
    nodes = ["--nodes", str(machines)] if machines > 1 else []
    if is_causal:
        system = RunInfo.read_if_any(folder).system
        if has_learned_images(folder):
            line = shell_line(
                "thinwire", "generate", str(folder), "PROMPT", "--image", "FILE", *nodes
            )
            yield f"to ask about an image: {line}"
        elif system or StoredRun(folder).has_learned_answers(config):
            yield f"to talk to the model: {shell_line('thinwire', 'chat', str(folder), *nodes)}"
        else:
            line = shell_line("thinwire", "generate", str(folder), "PROMPT", *nodes)
            yield f"to try the model: {line}"
    # An adapter has learned on the rounded base, and loses some of that on the original.
    base = ["--merge-into", HELD] if config.model.dtype in QUANTIZED else []
    model_type = json.loads((folder / KEPT / "config.json").read_bytes())["model_type"]
    has_gguf = is_causal and (can_export(model_type) or find_converter())
    if base or (config.lora.rank and not has_gguf):
        line = shell_line("thinwire", "export", str(folder), *base)
        yield f"for transformers, with the adapter merged: {line}"
    if has_gguf:
        yield from _suggest_gguf(folder, base, nodes)


def _suggest_gguf(folder: Path, base: Sequence[str], nodes: Sequence[str]) -> Iterator[str]:
    """Suggest the GGUF file that keeps the result, and name the smaller ones.

    ``base`` has the options of a quantized run, and ``nodes`` those of one on several machines.
    """
    from thinwire.app.export.pretrained import estimate_gguf_sizes

    dtypes = ["f16", "q8_0", "q5_0", "q4_0"]
    export = ["thinwire", "export", str(folder), "--to", "gguf"]
    if base:  # A model that had to be quantized for training would not fit in 16 bits either.
        dtypes.remove("f16")
        export += ["--dtype", dtypes[0], *base]
    try:
        config = inference_settings.load_to_evaluate(folder, {})
        size, *sizes = map(bytes_text, estimate_gguf_sizes(config, folder, dtypes, bool(base)))
    except ConfigError:  # The layout of llama.cpp's converter is unknown, or the export says why.
        yield f"for Ollama and llama.cpp: {shell_line(*export)}"
        return
    yield f"about {size} for Ollama and llama.cpp: {shell_line(*export)}"
    smaller = listed([f"{dtype} ({size})" for dtype, size in zip(dtypes[1:], sizes, strict=True)])
    # Pairs have no ordinary loss, and a run may have held nothing out.
    is_validated = "val_loss" in StoredRun(folder).read_summary()
    data = [] if is_validated and not config.train.dpo else ["CHATS"]
    score = shell_line("thinwire", "eval", str(folder), *data, "--dtype", dtypes[-1], *base, *nodes)
    yield f"{smaller} may lose what was learned; score one first: {score}"
