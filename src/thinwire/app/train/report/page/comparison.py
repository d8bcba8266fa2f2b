"""Compares stored runs: the settings in which they differ, and their columns in the table."""

from __future__ import annotations

import collections
import dataclasses
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from thinwire.app.runs.stored_scores import HELD_OUT, NAMED_LOSS, Score
from thinwire.app.runs.stored_settings import identify_loss
from thinwire.app.train.report.metric_names import read_scores, select_shares
from thinwire.app.train.report.score_table import (
    UNFINISHED,
    VALIDATION,
    Column,
    ScoreTable,
    Start,
    build_table,
    shorten_paths,
)

#: These say where a run writes and what it shows, and do not change the model.
_INCIDENTAL = ("out", "export_to", "push", "log", "trace", "json", "verbose", "address", "threads")
#: These are shown if they differ, also if no run was given them.
_LEADING = (
    *("model.path", "model.dtype", "data.path"),
    *("train.lr", "train.batch", "train.epochs", "train.steps", "lora.rank"),
    *("machines", "parallel.data", "pipeline.stages", "parallel.tensor", "parallel.sync_every"),
    *("plan.forward", "plan.backward", "plan.gradients"),
)
#: The rows of these settings have a word before the name, which alone would not be understood.
_TITLES = {
    "parallel.data": "replicas",
    "pipeline.stages": "stages",
    "plan.forward": "codec of activations",
    "plan.backward": "codec of gradients",
    "plan.gradients": "codec between replicas",
}
_UNKNOWN = "–"  # A run has yet to choose this value, which is no difference.
_MAX_CHARACTERS, _SHOWN_CHARACTERS = 300, 24  # of a setting's value
_COMPRESSED_BASE = (
    "A run has validated the base over compressed links; thinwire eval RUN --base is exact."
)


def compare_runs(runs: Sequence[dict[str, Any]]) -> ScoreTable:
    """Return the table of runs, and add to each its ``differences`` and its ``verdict``."""
    differences = dict(_iter_differences(runs))
    are_complete = all("data" in run["summary"] for run in runs)
    columns = []
    for number, run in enumerate(runs):
        run["differences"] = {name: values[number] for name, values in differences.items()}
        facts = {_format_title(name): value for name, value in run["differences"].items()}
        if any(other["continues"] for other in runs):
            facts["continues"] = run["continues"] or "–"
        if any(other["records"] for other in runs):
            facts["data"] = _format_records(run["records"])
        facts["state"] = run["state"]
        start = Start.of_run("model.path" in run["settings"], bool(run["continues"]))
        scores = _list_scores(run, are_complete)
        columns.append(Column(run["name"], run["step"], scores, start, facts))
    table = build_table(columns)
    for run in runs:
        run["verdict"] = table.verdict if run["name"] == table.subject else ""
    if any(map(_has_compressed_base, runs)):
        table = dataclasses.replace(table, notes=[*table.notes, _COMPRESSED_BASE])
    return table


def _format_title(name: str) -> str:
    return f"{_TITLES[name]} ({name})" if name in _TITLES else name


def _read_base_scores(run: Mapping[str, Any]) -> dict[str, float]:
    """Return the base's validation scores, as a run has measured them before its first step."""
    loss_name, *_ = identify_loss(run["settings"])
    # A run that continues another does not begin with the base, and another loss has none.
    return {} if run["continues"] or loss_name else read_scores(run["summary"], "val", "_before")


def _has_compressed_base(run: Mapping[str, Any]) -> bool:
    """Return whether the base's validation loss is known only over links that change it."""
    is_scored = any(x["variant"] == HELD_OUT and x["base"] is not None for x in run["scores"])
    if is_scored or not _read_base_scores(run):
        return False
    summary = run["summary"]
    if summary["validation"]["passes"] == 1:
        return "link_divergence" in summary  # Only lossy links are probed.
    return read_scores(summary, "val", "_codec") != read_scores(summary, "val")


def _iter_differences(runs: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, list[str]]]:
    """Yield each setting of interest in which the runs differ, with the values they have used."""
    used = [*map(_list_used_values, runs)]
    names = [name for run in runs for name in run["options"] or ()]
    # The run of a script does not record which of its settings were given.
    scripts = [run["settings"] for run in runs if run["options"] is None]
    names += [name for one in scripts for name in one if len({x.get(name) for x in scripts}) > 1]
    for name in dict.fromkeys([*_LEADING, *names]):
        is_shown_as_parent = name == "lora.adapter"
        if name in _INCIDENTAL or name.startswith("checkpoint.") or is_shown_as_parent:
            continue
        values = [settings[name] for settings in used]
        if len({*values} - {_UNKNOWN}) <= 1:
            continue
        short = [*map(shorten_paths, values)]
        is_path = name.endswith(".path") or name == "data.validation"
        yield name, short if is_path and len({*short}) == len({*values}) else values


def _list_used_values(run: Mapping[str, Any]) -> collections.defaultdict[str, str]:
    """Return the settings of a run, with the steps and the epochs that follow from each other."""
    summary = run["summary"]
    options = run["options"] or {}
    if summary or run["planned_steps"]:
        values = {**options, **run["settings"], **run["layout"]}
        missing = "none"  # A file leaves None out.
    else:  # Until it has begun, the file of a run has defaults in place of its choices.
        values = dict(options)
        missing = _UNKNOWN
    if "train.steps" in values:
        # The setting of the epochs is then unused, and only a run that took all steps knows them.
        is_whole = "epochs" in summary and summary["steps"] >= run["planned_steps"]
        values["train.epochs"] = str(summary["epochs"]) if is_whole else _UNKNOWN
    if run["planned_steps"]:
        values["train.steps"] = str(run["planned_steps"])
    texts = {name: _shorten_text(value) for name, value in values.items()}
    return collections.defaultdict(lambda: missing, texts)


def _shorten_text(value: str) -> str:
    """Return a value, or the beginning and a checksum of a long one such as a chat template."""
    if len(value) <= _MAX_CHARACTERS:
        return value
    return f"{value[:_SHOWN_CHARACTERS]}… {zlib.crc32(ascii(value).encode()):08x}"


def _format_records(records: Mapping[str, int]) -> str:
    counts = [f"{count:,} {noun}" for noun, count in records.items() if noun != "held_out"]
    if records.get("held_out"):
        counts.append(f"{records['held_out']:,} held out")
    return ", ".join(counts) or "–"


def _list_scores(run: Mapping[str, Any], are_complete: bool) -> list[Score]:
    """Return the validation of a run, and the scores that ``eval`` has stored.

    If all compared runs ``are_complete``, their validation stands for the held-out loss of those.
    """
    scores = [Score(**fields) for fields in run["scores"]]
    if run["val_loss"] is None:
        return scores
    summary = run["summary"]
    is_complete = "data" in summary
    loss_name, *_ = identify_loss(run["settings"])
    parts = [loss_name + NAMED_LOSS] if loss_name else []
    if not is_complete:
        parts.append(UNFINISHED)
    before = _read_base_scores(run)
    validation = Score(
        VALIDATION,
        sha256=VALIDATION,
        samples=0,
        targets=0,
        variant=", ".join(parts),
        step=run["step"],
        time=0.0,
        value=run["val_loss"],
        base=before.get("loss"),
        digest=repr(_identify_validation(run)) if is_complete else "",
        shares=select_shares(read_scores(summary, "val")),
        base_shares=before,
    )
    for score in scores:
        if score.variant == HELD_OUT and score.base is not None:
            validation = dataclasses.replace(validation, base=score.base)
    return [
        validation,
        *(score for score in scores if score.variant != HELD_OUT or not are_complete),
    ]


def _identify_validation(run: Mapping[str, Any]) -> object:
    """Return a key that runs share if their validation losses can be compared."""
    settings = run["settings"]
    key = settings.get("train.quick"), identify_loss(settings)  # The former takes fewer samples.
    return *key, run["summary"]["data"]["validation_digest"]
