"""``thinwire data``: preview the training data and how it is read."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli.arguments import (
    load_settings,
    parse_settings,
    read_settings_file,
    split_operands,
)
from thinwire.app.cli.settings_help import FINETUNE_HELP
from thinwire.app.config import by_name, foreign
from thinwire.app.config.choices import compose
from thinwire.app.config.config import Config
from thinwire.app.config.requests import Reason
from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs import run_exports
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.stored_run import StoredRun

_USAGE = "thinwire data [MODEL] DATA [options]"
_DESCRIPTION = (
    "Show how DATA is read, and its first samples. With MODEL, show them as\n"
    "thinwire finetune MODEL DATA trains them. A run or its settings may stand for both.\n"
    "The defaults below are those with MODEL; without it, those of thinwire train apply."
)
_EXAMPLES = """examples:
  thinwire data Qwen/Qwen3-8B chats.jsonl   the samples as thinwire finetune trains them
  thinwire data reviews.csv                 rows, splits, classes, the first samples
  thinwire data run.toml --json             the data of a run's settings, as JSON
"""
_COMMON = (
    *("model.path", "model.context", "data.format", "data.encoding", "data.text", "data.label"),
    *("data.loss", "data.pack", "data.validation", "data.chat_template", "data.thinking"),
    *("train.dpo", "json"),
)
_HELP = dataclasses.replace(
    FINETUNE_HELP, prefixes=("model.", "data.", "lora.adapter", "train.", "json", "plugin")
)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire data`` with these arguments, and return its exit code."""
    from thinwire.app.jobs.preview import preview_data  # which imports numpy

    operands, rest = split_operands(arguments, 2, ())
    if len(operands) == 2:
        return preview_data(*_parse_several_operands(arguments))
    for named in map(Path, operands):
        folder = run_exports.find_owner(named) or named
        if all(run_exports.has_file(folder, name) for name in (RUN_FILE, CONFIG_FILE)):
            typed = _parse(rest)[1]
            if "plugin" not in typed:
                StoredRun(folder).check_plugins()
            config = by_name.build(StoredRun(folder).read_values() | typed)
            is_finetune = StoredRun(folder).command == "finetune"
            return preview_data(config, [] if is_finetune else None)
        # As in finetune, --data.mix may stand for DATA. A model's own files are no data.
        if run_exports.is_loadable(named) and _parse(rest)[1].get("data.mix"):
            return preview_data(*_parse_several_operands(arguments))
    return preview_data(parse_data_args(arguments))


def _parse_several_operands(arguments: Sequence[str]) -> tuple[Config, list[str] | None]:
    """Return the settings, and with MODEL the lines of ``finetune`` on the data."""
    # With one operand, the command has to be quick.
    from thinwire.app.cli import finetune_line

    positional, rest = finetune_line.split_model_and_data(arguments, ())
    path, values, _ = _parse(rest)
    if positional and all(map(os.path.isfile, positional)):  # A model is never a file.
        values["data.path"] = finetune_line.join_data_paths(positional)
        return compose(load_settings(path, values)), None
    given = finetune_line.add_model_and_data(read_settings_file(path), values, positional)
    # No sample depends on these, and the search for untrained tokens would read weights.
    unneeded = {"device": "cpu", "out": None, "lora.tokens": given.get("lora.tokens")}
    given = dataclasses.replace(given.add(unneeded), arrange="auto")
    recipe = finetune_line.make_recipe(given, None, 1)
    return compose(given, recipe), [line for line in recipe.reasons if line.startswith(Reason.DATA)]


def _parse(arguments: Sequence[str]) -> tuple[str | None, dict[str, Any], dict[str, str]]:
    return parse_settings(
        arguments,
        "data",
        _DESCRIPTION,
        _EXAMPLES,
        common=_COMMON,
        usage=_USAGE,
        settings_help=_HELP,
    )


def parse_data_args(arguments: Sequence[str]) -> Config:
    """Parse the arguments of ``thinwire data``: a path to data, or a settings file with one."""
    path, values, _ = _parse(arguments)
    if path is not None and not path.lower().endswith((".toml", *foreign.SUFFIXES)):
        values = {"data.path": path, **values}
        path = None
    return compose(load_settings(path, values))
