"""Turns ``MODEL DATA`` into the settings of a run, for ``finetune``, ``plan`` and ``data``."""

from __future__ import annotations

import datetime
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.config import adapter_config, by_name
from thinwire.config.config import CAUSAL, KINDS, ConfigError
from thinwire.config.model_kind import pin_commit
from thinwire.data import files
from thinwire.launch import preparing
from thinwire.launch.local import processes
from thinwire.planning.resolve import consistency
from thinwire.utils.console.screen import console, waiting
from thinwire.utils.errors import DataError


def add_model_and_data(values: dict[str, Any], positional: Sequence[str]) -> dict[str, Any]:
    """Return the settings with MODEL and DATA, which options may have given instead."""
    names = ["model.path", "data.path"]
    if len(positional) < len(names):
        if values.get("model.path") or values.get("lora.adapter"):
            names.remove("model.path")
        if values.get("data.path") or values.get("data.mix"):
            names.remove("data.path")
    if len(positional) != len(names):
        raise ConfigError(
            "name a model and its data, as in: thinwire finetune "
            "HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl"
        )
    paths = dict(zip(names, positional, strict=True))
    if "model.path" in paths and values.get("model.path"):  # It was pinned for that other model.
        values = {name: value for name, value in values.items() if name != "model.commit"}
    if "model.path" in paths and adapter_config.is_adapter(paths["model.path"]):
        paths["lora.adapter"] = paths.pop("model.path")  # --model.path may name its base.
    values = adapter_config.completed(values | paths)
    if Path(values["model.path"]).is_file():
        raise ConfigError(
            f"{values['model.path']} is a file, but MODEL is a folder or an id on the hub; write "
            "the model first, and then the data"
        )
    adapter_config.check_no_parent(values["model.path"])
    try:
        if values.get("data.path"):
            files.check(values["data.path"])  # before the slow import of torch
    except DataError as error:
        raise ConfigError(str(error)) from None
    return pin_commit(values)


def apply_preset(
    overrides: dict[str, Any], is_arranged: bool, scratch: Path, nodes: int
) -> tuple[dict[str, Any], list[str], dict[str, Any]]:
    """Return the settings with the preset's defaults, their reasons, and the fields of an
    ``ArrangeRequest`` for the choices that it leaves open."""
    name = re.sub(r"[^\w.]+", "-", Path(overrides["model.path"]).absolute().name)[:40]
    out = Path("runs", f"{datetime.datetime.now():%Y%m%d-%H%M%S}-{name}")
    overrides = {"device": "auto"} | overrides | {"out": overrides.get("out") or str(out)}
    screen = console(bool(overrides.get("json")))
    processes.preload_modules(["numpy"])  # without its threads, so that this process can fork
    with waiting(screen, "loading torch …"), processes.limit_import_overhead():
        config = by_name.build({"lora.rank": 16} | overrides)
        consistency.check_out_folder(config)
        preparing.check_installation(config.device)
        processes.preload_modules(preparing.modules_to_preload(config))
        from thinwire.planning.resolve.preset import FEWER_TARGETS, OPEN_BATCH, choose_preset

    def choose_and_describe() -> tuple[dict[str, Any], list[str]]:
        from thinwire.tasks.pretrained.exporting import describe_gguf_export

        defaults, lines = choose_preset(overrides, is_arranged, scratch, nodes)
        if KINDS[config.model.kind] == CAUSAL:
            lines.append(describe_gguf_export(config))
        return defaults, lines

    with waiting(screen, "reading the data …"):
        defaults, lines = processes.run_in_fork(choose_and_describe)
    open_choices = {
        "fewer_targets": defaults.pop(FEWER_TARGETS, None),
        "open_batch": defaults.pop(OPEN_BATCH, ()),
    }
    values = defaults | overrides
    if "lora.tokens" in defaults:  # They include those that were given.
        values["lora.tokens"] = defaults["lora.tokens"]
    return values, lines, open_choices
