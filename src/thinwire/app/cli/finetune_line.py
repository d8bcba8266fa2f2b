"""Turns ``MODEL DATA`` into the settings of a run, for ``finetune``, ``plan`` and ``data``."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.cli.arguments import merge_settings, settings_by_name, split_operands
from thinwire.app.config import foreign
from thinwire.app.config.choices import RANK, Recipe, compose
from thinwire.app.config.config import CAUSAL, KINDS, ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.spelling import read_tables
from thinwire.app.data import files
from thinwire.app.launch import preflight
from thinwire.app.launch.local import processes
from thinwire.app.runs import adapter_config, out_folder, run_exports
from thinwire.utils.console.screen import console, show_torch_loading, waiting
from thinwire.utils.errors import DataError

_MAX_SETTINGS_BYTES = 100_000


def split_model_and_data(
    arguments: Sequence[str], extras: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return MODEL with all files of DATA, and the other arguments with a file of settings."""
    operands, rest = split_operands(arguments, len(arguments), extras)
    if len(operands) <= 2:
        return operands, rest
    settings = [word for word in operands if is_settings_file(word)]
    return [word for word in operands if word not in settings], [*settings, *rest]


def is_settings_file(word: str) -> bool:
    """Tell a file of settings from one of data, by its ending or else by its content."""
    path = Path(word)
    if word.lower().endswith((".toml", *foreign.SUFFIXES)):
        return not path.is_dir()
    with contextlib.suppress(OSError, ValueError):
        if path.is_fifo():  # as from a shell's <(…), which can't be read twice as data are
            return True
        if path.stat().st_size < _MAX_SETTINGS_BYTES:
            # Data may happen to be TOML too, such as lines of "x = 1".
            known = {name.partition(".")[0] for name in settings_by_name()}
            return not known.isdisjoint(read_tables(path))
    return False


def join_data_paths(paths: Sequence[str]) -> str:
    """Return several paths as one value of ``data.path``, in which each file stands once."""
    distinct: dict[str, str] = {}
    for path in paths:
        distinct.setdefault(os.path.realpath(path), path)
    joined = ",".join(distinct.values())
    listed = files.split_list(joined)
    for path in distinct.values():
        if len(distinct) > 1 and os.path.exists(path) and path not in listed:  # noqa: PTH110
            raise ConfigError(
                f"{path} can't be told from the other files, since commas separate their names; "
                "rename it, or name their folder"
            )
    return joined


def add_model_and_data(
    settings: dict[str, Any], typed: dict[str, Any], positional: Sequence[str]
) -> Given:
    """Return the ``settings`` of a file, with the ``typed`` ones and with MODEL and DATA."""
    values = settings | typed
    names = ["model.path", "data.path"]
    has_model = values.get("model.path") or values.get("lora.adapter")
    if len(positional) < len(names):
        if has_model:
            names.remove("model.path")
        if values.get("data.path") or values.get("data.mix"):
            names.remove("data.path")
    elif has_model and os.path.isfile(positional[0]):  # noqa: PTH113  it may be a long list
        names.remove("model.path")
        positional = [join_data_paths(positional)]
    else:
        positional = [positional[0], join_data_paths(positional[1:])]
    if len(positional) != len(names):
        raise ConfigError(
            "name a model and its data, as in: thinwire finetune "
            "HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl"
        )
    paths = dict(zip(names, positional, strict=True))
    if "model.path" in paths:
        paths["model.path"] = run_exports.find_model(paths["model.path"])
    if "model.path" in paths and adapter_config.is_adapter(paths["model.path"]):
        paths["lora.adapter"] = paths.pop("model.path")  # --model.path may name its base.
    given = merge_settings(settings, typed | paths)
    if Path(given["model.path"]).is_file():
        raise ConfigError(
            f"{given['model.path']} is a file, but MODEL is a folder or an id on the hub; write "
            "the model first, and then the data"
        )
    adapter_config.check_no_parent(given["model.path"])
    try:
        if given.get("data.path"):
            files.check(given["data.path"])  # before the slow import of torch
    except DataError as error:
        raise ConfigError(str(error)) from None
    return given


def make_recipe(given: Given, scratch: Path | None, nodes: int, trains: bool = False) -> Recipe:
    """Return the recipe of ``finetune``. If the command ``trains``, it also names the exports."""
    name = re.sub(r"[^\w.]+", "-", Path(given["model.path"]).absolute().name)[:40]
    out = given.get("out") or str(Path("runs", f"{datetime.datetime.now():%Y%m%d-%H%M%S}-{name}"))
    rank = given.get("lora.rank", RANK)
    defaults = {"device": "auto", "export_to": str(Path(out, "adapter" if rank else "export"))}
    if nodes == 1:
        defaults["link.rate"] = "none"
    others = {name: given.get(name, value) for name, value in defaults.items()} | {"out": out}
    to_stderr = bool(given.get("json")) or not trains
    with show_torch_loading(to_stderr), processes.limit_import_overhead():
        config = compose(given, Recipe(rank=rank, others=others))
        out_folder.check_out_folder(config.out)
        preflight.check_installation(config.device)
        processes.preload_modules(preflight.modules_to_preload(config))
        from thinwire.app.planning.resolve.preset import choose_recipe

    def choose_and_describe() -> dict[str, Any]:
        from thinwire.app.export.pretrained import describe_gguf_export

        recipe = choose_recipe(given, others, scratch, nodes)
        if trains and KINDS[config.model.kind] == CAUSAL:
            recipe = recipe.add_reason(describe_gguf_export(config))
        return dataclasses.asdict(recipe)

    with waiting(console(to_stderr), "reading the data …"):
        return msgspec.convert(processes.run_in_fork(choose_and_describe), Recipe)
