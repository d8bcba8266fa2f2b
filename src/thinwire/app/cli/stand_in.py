"""Lets ``chat``, ``generate`` and ``eval`` take a model or an adapter in place of a run.

Their jobs read all settings from a run's folder, so such a model gets a temporary one, the
stand-in. It has no checkpoint, and its id tells the ranks so.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire.app.cli.arguments import merge_settings
from thinwire.app.cli.run_options import DTYPE, extract_settings
from thinwire.app.config import by_name, spelling
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import KINDS, PRETRAINED, ConfigError
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.launch.machines import parse_nodes
from thinwire.app.runs import adapter_config, chat_setup, migration, run_exports, stored_settings
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.utils.console.screen import console, notify, waiting

#: The options that decide what is loaded, and where.
_OF_THE_MODEL = ("model.path", DTYPE, "device", "plugin")


@contextlib.contextmanager
def open_as_run(source: str, options: Mapping[str, Any], scores: bool = False) -> Iterator[Path]:
    """Yield the folder of the run that ``source`` names, or a stand-in. Raises ConfigError.

    Args:
        source: A run, one of its exports, or any model or adapter, also on the hub.
        options: All options of the command, as they were parsed.
        scores: Whether the command is ``eval``.
    """
    run = find_exact_run(source)
    if run is not None:
        if DTYPE in options:
            raise ConfigError(f"{run} keeps the type of its training; leave --model.dtype out")
        yield run
        return
    values = _derive_settings(source, options, scores)
    name = re.sub(r"[^\w-]+", "-", Path(source).absolute().name)[:40]
    with scratch_folder() as scratch:
        folder = scratch / (name or "root")
        folder.mkdir()
        values["data.path"] = str(folder)  # A run has to name data, but these are never read.
        _write_settings(folder, values)
        form = chat_setup.read_prompt_form(source)
        RunInfo.create(folder, STAND_IN, system=values.get("data.system") or "", **form)
        yield folder


def fit_to_memory(folder: Path, options: Mapping[str, Any]) -> None:
    """Choose the dtype of a stand-in, which needs torch. A real run keeps its own."""
    if RunInfo.read_if_any(folder).run == STAND_IN:
        values = migration.read_settings(folder)
        _write_settings(folder, values | _choose_dtype(values, options))


def _write_settings(folder: Path, values: Mapping[str, Any]) -> None:
    (folder / spelling.CONFIG_FILE).write_text(spelling.format_toml(values), encoding="utf-8")


def find_exact_run(source: str) -> Path | None:
    """Return the run that gives the answers of ``source``; None if that has to be loaded itself."""
    folder = Path(source)
    if run_exports.has_file(folder, spelling.CONFIG_FILE, RUN_FILE):
        return folder
    run = run_exports.find_owner(folder)
    if run is None or stored_settings.is_kept(source):
        return run
    info = RunInfo.read_if_any(run)
    # Any other whole model may have been merged or rounded, and then answers otherwise.
    is_exact = adapter_config.is_adapter(source) or folder.name == info.export_to
    has_shards = bool(info.parts) or any(run.glob("rank-*"))
    if is_exact and has_shards and run_exports.is_result(folder, run):
        return run
    if not run_exports.is_loadable(folder):
        raise ConfigError(f"{source} has nothing that transformers loads; name its run, {run}")
    return None


def _derive_settings(source: str, options: Mapping[str, Any], scores: bool) -> dict[str, Any]:
    """Return the settings of a run that would begin with ``source``. Raises ConfigError."""
    folder = Path(source)
    run_exports.check_spelling(source, may_be_bare=False)
    # Loading says best what is wrong with an id, such as that the model is gated.
    may_be_id = re.fullmatch(r"\w[\w.-]*/[\w.-]+(@.+)?", source) and not os.path.lexists(source)
    is_adapter = adapter_config.is_adapter(source)
    if not (is_adapter or may_be_id or read_model_json(source)):
        runs = [folder / name for name in run_exports.list_runs(folder)]
        if run_exports.has_file(folder.parent, RUN_FILE):
            runs.append(folder.parent)
        raise ConfigError(
            f"{source} is not a run folder, nor a model or an adapter; name one, as "
            f"{runs[-1] if runs else 'runs/one or OWNER/NAME'}"
        )
    if scores and not (options["files"] or "data.path" in options):
        raise ConfigError(f"{source} has no held-out data; name a file to score after it")
    if scores and "dtype" in options:
        raise ConfigError(f"--dtype scores the export of a run, but {source} is none; name a run")
    typed = extract_settings({name: options[name] for name in _OF_THE_MODEL if name in options})
    del typed["json"]
    if is_adapter:
        typed["lora.adapter"] = source
    elif options.get("base") or "model.path" in typed:
        option = "--base" if options.get("base") else "--model.path"
        raise ConfigError(f"{option} is for a run or an adapter, but {source} is a whole model")
    else:
        # Only weights beside an adapter can be frozen and quantized. A new one changes nothing.
        typed |= {"model.path": source, "lora.rank": 1}
        # In training, a column of classes tells that.
        if "ForSequenceClassification" in str(read_model_json(source).get("architectures")):
            typed["model.kind"] = "classifier"
    alone = Arrangement(nproc=1, stages=1, forward="raw", backward="raw")
    values = {"device": "auto", "link.rate": "none", **merge_settings({}, typed), **alone.settings}
    # Further training does not inherit this, since all tokens of a chat would then count.
    if chat_setup.joins_texts(source):
        values["data.loss"] = "completion"
    config = by_name.build(values)
    if KINDS[config.model.kind] not in PRETRAINED:
        raise ConfigError(f"{source} is no model of transformers; name a run that has trained it")
    return values | {"model.kind": config.model.kind}


def _choose_dtype(values: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a dtype that fits, and say so if it is not the usual one."""
    config = by_name.build(values)
    is_joined = bool(options.keys() & {"via", "listen", "address", "with"})
    nodes = parse_nodes(options.get("nodes", "2" if is_joined else "1"))
    nproc = Arrangement.from_settings(extract_settings(dict(options))).nproc or 1

    def choose() -> dict[str, Any]:
        from thinwire.app.planning.arrange.inference_dtype import choose_dtype

        return choose_dtype(config, values.get(DTYPE), nodes, nproc)

    with waiting(console(to_stderr=True), "examining the model …"):
        chosen = processes.run_in_fork(choose)
    if not chosen["is_first"]:
        dtype = chosen["settings"][DTYPE]
        notify(f"note: the model is held in {dtype} to fit into memory; --model.dtype changes that")
    return dict(chosen["settings"])
