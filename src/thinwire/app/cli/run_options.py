"""The options that ``eval``, ``recalibrate``, ``generate``, ``export`` and ``compensate`` share.

These commands take the folder of a run, and only few settings beside those stored in it.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from thinwire.app.cli.arguments import settings_by_name
from thinwire.app.config import spelling
from thinwire.app.config.config import PLUGIN_HELP, Config, ConfigError
from thinwire.app.runs import inference_settings
from thinwire.app.runs.run_exports import find_run
from thinwire.utils.console.parser import Parser

DTYPE = "model.dtype"  # an option for a model without a run
SPLITS = ("val", "test")
SAMPLES = 2048  # for estimating running statistics
#: The settings of a command that keeps all stages in its own process.
LOCAL_SETTINGS = ("data.path", "data.encoding", "model.path", "threads", "device")
#: The settings of a command that starts ranks; they don't change what is evaluated.
_SETTINGS = (*LOCAL_SETTINGS, "kernels", "link.rate", "link.latency", "machines", "address")


def build_run_parser(
    command: str,
    description: str,
    epilog: str,
    nproc_help: str = "processes to start, each with its stages (default: all stages in one)",
    takes_models: bool = True,
) -> Parser:
    """Build the parser of a command that starts ranks for a stored run, or also for a model."""
    prog = f"thinwire {command}"
    parser = Parser(prog, description, epilog=epilog, argument_default=argparse.SUPPRESS)
    others = ", an adapter or a model" if takes_models else ""
    parser.add_argument("run", metavar="RUN", help=f"the folder of a run{others}")
    parser.add_json()
    parser.add_argument("--nproc", metavar="VALUE", help=nproc_help)
    parser.add_argument("--plugin", action="append", metavar="FILE", help=PLUGIN_HELP)
    for name in (*_SETTINGS, DTYPE) if takes_models else _SETTINGS:
        parser.add_argument(f"--{name}", dest=name, metavar="VALUE", help=get_setting_help(name))
    return parser


def get_setting_help(name: str) -> str:
    """Return the help of a setting for a command that uses a stored run."""
    overrides = {
        "data.path": "The data to use instead of the run's, or the new place of the run's data",
        "data.encoding": "The encoding of the data, if it is not UTF-8, such as cp1252",
        "model.path": "The new place of the run's base model, if it has moved",
        DTYPE: "The type of a model without a run, such as nf4 (default: one that fits)",
    }
    return overrides.get(name) or settings_by_name()[name].help


def load_run_config(options: dict[str, Any]) -> tuple[Config, Path]:
    """Return the settings with which a run is evaluated, and its folder; changes ``options``."""
    folder = find_run(Path(options.pop("run")), needs_result=True)
    return inference_settings.load_to_evaluate(folder, extract_settings(options)), folder


def extract_settings(options: dict[str, Any]) -> dict[str, Any]:
    """Return the settings among the options, converted to their types."""
    shared = {"json": options.pop("json", False), "plugin": tuple(options.pop("plugin", ()))}
    schema = settings_by_name()
    values = {
        name: spelling.from_text(schema[name], text)
        for name, text in options.items()
        if name in schema
    }
    return values | shared


def parse_count(text: str | None, noun: str = "samples", example: int = SAMPLES) -> int:
    """Return the value of an option that counts something, or 0 if it was not given."""
    if text is None:
        return 0
    if not text.isascii() or not text.isdecimal() or not 1 <= float(text) < 2**40:
        raise ConfigError(f"'{text}' is no number of {noun}; write {example}")
    return int(text)
