"""Compares runs: the settings in which they differ, and which has the lowest validation loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any

from thinwire.utils.console.words import counted, listed, printable

#: These say where a run writes and what it shows, and do not change the model.
_INCIDENTAL = ("out", "export_to", "push", "log", "trace", "json", "verbose", "address", "threads")
_LEADING = ("model.path", "data.path", "train.lr", "train.epochs", "train.steps", "lora.rank")
_MAX_SETTINGS = 8  # of a run, on the terminal


def add_comparison(runs: Sequence[dict[str, Any]]) -> None:
    """Add to each run its ``differences`` from the others, and a ``verdict`` on its loss."""
    names = dict.fromkeys([*_LEADING, *(name for run in runs for name in run["settings"])])
    groups: dict[object, list[dict[str, Any]]] = {}
    for run in runs:
        run.update(differences={}, verdict="")
        if "data" in run["summary"] and run["summary"].get("val_loss") is not None:
            groups.setdefault(_identify_validation(run), []).append(run)
    for name in names:
        values = [run["settings"].get(name, "–") for run in runs]
        if len({*values}) == 1 or name in _INCIDENTAL or name.startswith("checkpoint."):
            continue
        short = [PurePath(value).name for value in values]
        if name.endswith(".path") and len({*short}) == len({*values}):
            values = short
        for run, value in zip(runs, values, strict=True):
            run["differences"][name] = value
    for group in groups.values():
        if len(group) > 1:
            _mark_lowest(group, len(runs))
        elif len(groups) > 1:
            (run,) = group
            run["verdict"] = (
                f"The loss of {run['name']} compares with no other, since its samples or their "
                "tokens differ; thinwire eval RUN FILE scores runs on one file."
            )


def _identify_validation(run: Mapping[str, Any]) -> object:
    """Return a key that complete runs share if their validation losses can be compared."""
    settings = run["settings"]
    data = run["summary"]["data"]
    key = [settings.get("train.quick")]  # which validates on fewer samples
    held_out = settings.get("data.validation", "")
    if PurePath(
        held_out
    ).is_absolute():  # With a file to validate on, the training data may differ.
        names = "data.validation", "data.loss", "data.pack", "data.chat_template", "model.kind"
        return *key, data.get("validation_tokens"), *map(settings.get, names)
    return *key, data.get("sha256")  # It covers the tokens, and which of them count.


def _mark_lowest(group: Sequence[dict[str, Any]], total: int) -> None:
    """Give a verdict to the best of some runs that are validated alike."""
    lowest = min(run["summary"]["val_loss"] for run in group)
    best = [run for run in group if run["summary"]["val_loss"] == lowest]
    verb = "has" if len(best) == 1 else "share"
    among = ""
    if len(group) < total:
        among = f", among {listed([run['name'] for run in group])}, which are validated alike"
    names = listed([run["name"] for run in best])
    best[0]["verdict"] = f"{names} {verb} the lowest validation loss, {lowest:.4f}{among}."
    # Runs record this if their validation samples are too few to choose a step by.
    if few := best[0]["summary"].get("lowest_validation"):
        samples = counted(few["samples"], "sample")
        best[0]["verdict"] += f" It rests on {samples}, so a small difference may be chance."


def format_runs(runs: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a table of compared runs, and their verdicts, as lines for the terminal."""
    names = [*runs[0]["differences"]]
    shown = names[:_MAX_SETTINGS]
    rows = [["run", *shown, "validation loss", "state"]]
    for run in runs:
        loss = "–" if run["val_loss"] is None else f"{run['val_loss']:.4f}"
        cells = [run["name"], *(run["differences"][name] for name in shown), loss, run["state"]]
        rows.append([printable(cell)[:100] for cell in cells])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    if names != shown:
        lines.append("The page has more settings that differ.")
    return lines + [printable(run["verdict"]) for run in runs if run["verdict"]]
