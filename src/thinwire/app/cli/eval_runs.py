"""Tells the runs among the operands of ``thinwire eval`` from its data."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.cli.stand_in import find_exact_run
from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs import run_exports
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.screen import notify

_TABLES = (".jsonl", ".json", ".csv", ".parquet")
#: The tokens of these kinds can be sent to machines that have joined already.
_SENT_KINDS = ("causal-lm", "classifier", "token-classifier")


def split_runs_and_data(operands: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the runs, or else one model, and the data. A folder of runs stands for those in it."""
    runs: dict[Path, Path] = {}
    others = []
    for word in operands:
        path = find_exact_run(word) or Path(word)
        inside = [path] if _is_run(path) else [path / x for x in run_exports.list_runs(path)]
        # A run folder may lie in the folder of the data that follow it.
        if inside and all(run.parent != path.resolve() for run in runs):
            runs |= {run.resolve(): run for run in filter(_is_run, inside)}
        else:
            others.append(word)
    for word in others if runs else ():
        _check_is_data(word)
    if not runs or (len(runs) == 1 and others[:1] == [operands[0]]):
        return [operands[0]], [*operands[1:]]  # Opening it says what it lacks.
    if len(runs) == 1:
        return [*map(str, runs.values())], others
    files = []
    for word in others:
        if _is_matched_beside_runs(Path(word), operands):
            notify(f"note: {word} is left out, since it is no run")
        else:
            files.append(word)
    return [*map(str, _drop_unscorable([*runs.values()]))], files


def _check_is_data(word: str) -> None:
    """Raise ConfigError for a model or a mistyped run, which would be read as data."""
    if run_exports.is_loadable(Path(word)) and any(Path(word).glob("*.safetensors")):
        raise ConfigError(f"{word} is no run, so score it alone; the runs' base needs only --base")
    if re.fullmatch(r"[\w-]+", Path(word).name):
        run_exports.check_spelling(word)


def _is_run(path: Path) -> bool:
    return run_exports.has_file(path, CONFIG_FILE) and bool(RunInfo.read_if_any(path).run)


def _is_matched_beside_runs(path: Path, operands: Sequence[str]) -> bool:
    """Return whether a path is named only because ``runs/*`` names all that its folder has."""
    siblings = {*path.parent.glob("[!.]*")}
    has_all = siblings <= {*map(Path, operands)} and any(map(_is_run, siblings))
    return has_all and path in siblings and path.suffix.lower() not in _TABLES


def _drop_unscorable(runs: Sequence[Path]) -> list[Path]:
    """Return the runs that have a checkpoint, and name the others. Raises ConfigError."""
    saved = [run for run in runs if RunInfo.read_if_any(run).committed]
    if not saved:
        raise ConfigError(f"none of the {len(runs)} runs has a checkpoint to evaluate")
    for run in runs:
        if run not in saved:
            notify(f"note: {run} is left out, since it has no checkpoint")
    return saved


def check_alike(runs: Sequence[Path], is_joined: bool) -> None:
    """Raise ConfigError unless the same processes, or machines that join, can score all runs."""
    first, *others = runs
    model = StoredRun(first).read_config().model
    for run in others:
        other = StoredRun(run).read_config().model
        bases = [StoredRun(folder).base_identity for folder in (first, run)]
        # A model from scratch has neither, and a folder can't be compared with a commit.
        shared = bases[0].keys() & bases[1].keys() & {"digest", "commit"}
        is_same = all(bases[0][name] == bases[1][name] for name in shared)
        if model.kind != other.kind or not (is_same if shared else model.path == other.path):
            raise ConfigError(
                f"{first} and {run} have different bases; name the runs of one base at a time"
            )
        if is_joined and model.kind not in _SENT_KINDS:
            raise ConfigError(f"--nodes scores runs of the kind {model.kind} only one at a time")
        if is_joined and model.dtype != other.dtype:
            raise ConfigError(
                f"{first} has its base in {model.dtype} and {run} in {other.dtype}, but --nodes "
                "sends only one form; name the runs of one dtype at a time"
            )


def put_joined_first(runs: Sequence[Path]) -> list[Path]:
    """Return the runs, first one whose key and layers the other machines may have."""

    def rank_run(run: Path) -> tuple[bool, bool]:
        config = StoredRun(run).read_config()
        # A run that has trained all weights may do without the base, which the others need.
        return config.lora.rank is None, not config.machines

    first = min(runs, key=rank_run)
    return [first, *(run for run in runs if run != first)]
