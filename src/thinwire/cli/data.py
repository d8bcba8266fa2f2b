"""``thinwire data``: preview the training data and how it is read."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire.cli.arguments import FILE_HELP, load_settings, parse_settings
from thinwire.config import by_name, foreign
from thinwire.config.config import Config

_EXAMPLES = """examples:
  thinwire data reviews.csv                         rows, splits, classes, the first samples
  thinwire data chats.jsonl --model.path HuggingFaceTB/SmolLM2-135M-Instruct --data.loss assistant
  thinwire data run.toml --json                     the data of a run's settings, as JSON
"""
_COMMON = (
    *("model.path", "model.context", "data.format", "data.text", "data.label", "data.loss"),
    *("data.pack", "data.validation", "data.chat_template", "data.thinking", "json"),
)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire data`` with these arguments, and return its exit code."""
    from thinwire.train.jobs.preview import preview_data  # which imports numpy

    return preview_data(parse_data_args(arguments))


def parse_data_args(arguments: Sequence[str]) -> Config:
    """Parse the arguments of ``thinwire data``: a path to data, or a settings file with one."""
    path, values, _ = parse_settings(
        arguments,
        "data",
        "Preview the training data and how it is read.",
        _EXAMPLES,
        common=_COMMON,
        operand=("FILE", f"data, or {FILE_HELP}"),
    )
    if path is not None and Path(path).suffix not in (".toml", *foreign.SUFFIXES):
        values = {"data.path": path, **values}
        path = None
    return by_name.build(load_settings(path, values))
