"""Compares runs: the options in which they differ, their scores, and which of them is best."""

from __future__ import annotations

import io
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

from rich.cells import cell_len
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from thinwire.config.stored_settings import identify_loss
from thinwire.train.report.stored_scores import HELD_OUT, Score
from thinwire.utils.console.words import counted, listed, printable
from thinwire.utils.console.wrapping import get_columns

#: These say where a run writes and what it shows, and do not change the model.
_INCIDENTAL = ("out", "export_to", "push", "log", "trace", "json", "verbose", "address", "threads")
_LEADING = ("model.path", "data.path", "train.lr", "train.epochs", "train.steps", "lora.rank")
_WIDTH = 120  # of a row, unless the terminal is narrower
_CLEAR_RISE = 0.1  # of a loss; each token is then about a tenth less likely
#: The scores that can be compared, under their title and by the names of their runs.
_Columns = Mapping[str, Mapping[str, Score]]


def add_comparison(runs: Sequence[dict[str, Any]]) -> None:
    """Add to each run its ``differences``, its ``cells`` in the table, and a ``verdict``."""
    columns = _group_scores(runs)
    differences = dict(_iter_differences(runs))
    for number, run in enumerate(runs):
        run["differences"] = {name: values[number] for name, values in differences.items()}
        run["cells"] = {"validation loss": _format_validation(run)}
        for title, scores in columns.items():
            run["cells"][title] = _format_score(scores.get(run["name"]), run["step"])
        if any(other["continues"] for other in runs):
            run["cells"]["continues"] = run["continues"] or "–"
        if any(other["records"] for other in runs):
            run["cells"]["data"] = _format_records(run["records"])
        run["cells"] |= run["differences"]
    _add_verdicts(runs, columns)


def _add_verdicts(runs: Sequence[dict[str, Any]], columns: _Columns) -> None:
    groups: dict[object, list[dict[str, Any]]] = {}
    for run in runs:
        run["verdict"] = ""
        if "data" in run["summary"] and run["summary"].get("val_loss") is not None:
            groups.setdefault(_identify_validation(run), []).append(run)
    # Only plain losses on other data than a run's own say what it has kept.
    plain = {t: xs for t, xs in columns.items() if not any(x.variant for x in xs.values())}
    for group in groups.values():
        if len(group) > 1:
            _mark_lowest(group, len(runs), plain)
    alone = [group[0] for group in groups.values() if len(group) == 1]
    if alone and len(groups) > 1:
        names = [run["name"] for run in alone]
        is_scored = any(len(scores) > 1 and scores.keys() >= {*names} for scores in plain.values())
        advice = "" if is_scored else "; thinwire eval RUN RUN FILE scores runs on one file"
        alone[0]["verdict"] = (
            f"The validation loss of {listed(names)} compares with no other, since the samples, "
            f"their tokens or the kind of loss differ{advice}."
        )
    steps = {run["name"]: run["step"] for run in runs}
    for run in runs:
        sentences = [run["verdict"], *_judge_scores(run["name"], plain, steps)]
        run["verdict"] = " ".join(filter(None, sentences))


def _iter_differences(runs: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, list[str]]]:
    """Yield each option in which the runs differ, with its value in each of them."""
    written = [*map(_select_written, runs)]
    # Runs of earlier releases have only their complete settings, which others have too.
    old = [run["settings"] for run in runs if run["options"] is None]
    names = [name for run in runs for name in run["options"] or ()]
    names += [name for one in old for name in one if len({x.get(name) for x in old}) > 1]
    for name in dict.fromkeys([*_LEADING, *names]):
        is_shown_as_parent = name == "lora.adapter"
        if name in _INCIDENTAL or name.startswith("checkpoint.") or is_shown_as_parent:
            continue
        used = [run["settings"].get(name, "–") for run in runs]
        values = used
        if not name.endswith(".path"):  # Unlike the typed paths, the stored ones are absolute.
            values = [options.get(name, "–") for options in written]
        # An option that only repeats what the others have by default makes no difference.
        is_alike = len({*used}) == 1 and used[0] != "–" and len({*values} - {"–"}) == 1
        if is_alike or len({*values}) == 1:
            continue
        short = [_shorten_paths(value) for value in values]
        is_path = name.endswith(".path") or name == "data.validation"
        yield name, short if is_path and len({*short}) == len({*values}) else values


def _select_written(run: Mapping[str, Any]) -> dict[str, str]:
    """Return a run's options, or else all settings that it can't have taken from an adapter."""
    if run["options"] is not None:
        return dict(run["options"])
    is_continued = "lora.adapter" in run["settings"]
    settings = run["settings"].items()
    return {name: x for name, x in settings if not (is_continued and name.startswith("lora."))}


def _shorten_paths(paths: str) -> str:
    return ",".join(PurePath(path).name or path for path in paths.split(","))


def _group_scores(runs: Sequence[Mapping[str, Any]]) -> _Columns:
    """Return the stored scores as columns, in the order in which they were made."""
    scored = [(Score(**fields), run) for run in runs for fields in run["scores"]]
    groups: dict[object, dict[str, Score]] = {}
    for score, run in sorted(scored, key=lambda pair: pair[0].time):
        is_validation = score.variant == HELD_OUT and run["val_loss"] is not None
        if not is_validation:  # That has a column already.
            groups.setdefault(score.key, {})[run["name"]] = score
    firsts = [next(iter(scores.values())) for scores in groups.values()]
    titles = [", ".join(filter(None, [_shorten_paths(x.file), x.variant])) for x in firsts]
    columns = {}
    for number, (title, scores) in enumerate(zip(titles, groups.values(), strict=True)):
        # The file has been edited, or other tokens of it count. A folder may be called "data".
        if titles.count(title) > 1 or title in ("run", "data", "continues", "state"):
            title += f" #{titles[: number + 1].count(title)}"
        columns[title] = scores
    return columns


def _format_validation(run: Mapping[str, Any]) -> str:
    if run["val_loss"] is None:
        return "–"
    name, *_ = identify_loss(run["settings"])
    return f"{run['val_loss']:.4f}" + (f" ({name})" if name else "")


def _format_score(score: Score | None, step: int) -> str:
    if score is None:
        return "–"
    text = "not finite" if score.value is None else f"{score.value:.4f}"
    if score.base is not None:
        text += f" (base {score.base:.4f})"
    return text if score.step == step else f"{text} at step {score.step:,}"


def _format_records(records: Mapping[str, int]) -> str:
    counts = (f"{count:,} {noun}" for noun, count in records.items() if noun != "held_out")
    return next(counts, "–")


def _get_loss(score: Score) -> float:
    return float("inf") if score.value is None else score.value


def _judge_scores(name: str, columns: _Columns, steps: Mapping[str, int]) -> Iterator[str]:
    """Yield sentences on the files on which a run is best, or worse than its base."""
    for title, scores in columns.items():
        if name not in scores:
            continue
        loss = _get_loss(scores[name])
        base = scores[name].base
        if _has_forgotten(scores[name]):
            yield f"{name} shows forgetting on {title}: {loss:.4f}, and its base has {base:.4f}."
        current = {run: _get_loss(x) for run, x in scores.items() if x.step == steps[run]}
        if name not in current:
            yield f"{name} has trained on since it was scored on {title}; score it again."
        elif len(current) > 1 and name == min(current, key=current.__getitem__):
            yield f"Of {len(current)} runs scored on {title}, {name} is lowest, at {loss:.4f}."
        is_kept = all(x.base is not None and not _has_forgotten(x) for x in scores.values())
        if is_kept and name == [*scores][-1]:
            yield f"On {title}, no scored run is clearly worse than its base."


def _has_forgotten(score: Score) -> bool:
    return score.base is not None and _get_loss(score) > score.base + _CLEAR_RISE


def _list_weak_files(name: str, columns: _Columns) -> Iterator[str]:
    """Yield each file on which a run is clearly worse than a base or another run, and which."""
    for title, scores in columns.items():
        rivals = {other: _get_loss(score) for other, score in scores.items()}
        bases = [score.base for score in scores.values() if score.base is not None]
        rivals["the base"] = min(bases, default=float("inf"))
        best = min(rivals, key=rivals.__getitem__)
        if name in scores and rivals[name] > rivals[best] + _CLEAR_RISE:
            yield f"on {title} than {best}"


def _identify_validation(run: Mapping[str, Any]) -> object:
    """Return a key that complete runs share if their validation losses can be compared."""
    settings = run["settings"]
    data = run["summary"]["data"]
    key = settings.get("train.quick"), identify_loss(settings)  # The former takes fewer samples.
    # With a file to validate on, the training data may differ.
    if PurePath(settings.get("data.validation", "")).is_absolute():
        reading = "data.validation", "data.loss", "data.pack", "data.chat_template", "model.kind"
        return *key, data.get("validation_tokens"), *map(settings.get, reading)
    return *key, data.get("sha256")  # It covers the tokens, and which of them count.


def _mark_lowest(group: Sequence[dict[str, Any]], total: int, columns: _Columns) -> None:
    """Give a verdict to the best of some runs that are validated alike."""
    lowest = min(run["summary"]["val_loss"] for run in group)
    best = [run for run in group if run["summary"]["val_loss"] == lowest]
    verb = "has" if len(best) == 1 else "share"
    among = ""
    if len(group) < total:
        among = f", among {listed(sorted(run['name'] for run in group))}, which are validated alike"
    names = listed([run["name"] for run in best])
    weak = [*dict.fromkeys(x for run in best for x in _list_weak_files(run["name"], columns))]
    but = f", but a clearly higher loss {listed(weak)}" if weak else ""
    best[0]["verdict"] = f"{names} {verb} the lowest validation loss, {lowest:.4f}{among}{but}."
    # Runs record this if their validation samples are too few to choose a step by.
    if few := best[0]["summary"].get("lowest_validation"):
        samples = counted(few["samples"], "sample")
        best[0]["verdict"] += f" It rests on {samples}, so a small difference may be chance."


def format_runs(runs: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return compared runs and their verdicts as lines, in as many tables as their width needs."""
    width = min(_WIDTH, get_columns(sys.stdout) or _WIDTH)
    columns = [["run", *(run["name"] for run in runs)]]
    columns += [[title, *(run["cells"][title] for run in runs)] for title in runs[0]["cells"]]
    columns.append(["state", *(run["state"] for run in runs)])
    names, *others = ([*map(printable, column)] for column in columns)
    tables = [[names]]
    for column in others:
        if sum(_measure_column(x, width) + 2 for x in (*tables[-1], column)) > width + 2:
            tables.append([names])
        tables[-1].append(column)
    lines = [line for table in tables for line in (*_format_table(table, width), "")]
    for run in runs:
        lines += textwrap.wrap(printable(run["verdict"]), width, break_on_hyphens=False)
    return lines


def _measure_column(cells: Sequence[str], row_width: int) -> int:
    # Two of the widest columns fit a row, and a longer text goes on in the next.
    return max(1, min(row_width // 2 - 2, max(map(cell_len, cells))))


def _format_table(columns: Sequence[Sequence[str]], width: int) -> list[str]:
    layout = [Column(width=_measure_column(cells, width), overflow="fold") for cells in columns]
    table = Table.grid(*layout, padding=(0, 2))
    for row in zip(*columns, strict=True):
        table.add_row(*map(Text, row))
    text = io.StringIO()
    Console(file=text, width=2 * _WIDTH, color_system=None).print(table)
    return [line.rstrip() for line in text.getvalue().splitlines()]
