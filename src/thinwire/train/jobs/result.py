"""Finds the checkpoint that is the result of a run, and says so if another one is all there is."""

from __future__ import annotations

import sys
from pathlib import Path

from thinwire.config import resumed_settings
from thinwire.config.config import ConfigError
from thinwire.train.checkpoint import checkpoint_part, metrics, run_folder
from thinwire.train.checkpoint.checkpoint_part import CheckpointPart
from thinwire.train.checkpoint.checkpoints import Key, key_of
from thinwire.train.checkpoint.latest import _diverged, _name_of, replica_size
from thinwire.train.checkpoint.states import _parts
from thinwire.utils.console.words import listed, printable


def result_step(folder: Path) -> int:
    """Return the step of a run's best model if it keeps that, and else of its last checkpoint."""
    facts = run_folder.read(folder)
    return int(facts.get("best") or facts.get("committed", 0))


def is_complete(folder: Path) -> bool:
    """Return whether all steps of the run in ``folder`` are done."""
    return (folder / metrics.SUMMARY).exists()


def is_here(folder: Path) -> bool:
    """Return whether this machine has intact weights of the run's result."""
    return result_step(folder) in _models(folder)[0]


def shards(folder: Path, step: int | None = None) -> list[CheckpointPart]:
    """Return the shards of one model: that of ``step``, by default the run's result.

    A run that is not complete has no result yet, and gives its best or newest model that is here.

    Raises:
        ConfigError: That model is damaged, or not on this machine.
    """
    facts = run_folder.read(folder)
    models, damaged = _models(folder)
    wanted = step or result_step(folder)
    is_elsewhere = facts.get("result_on") and step is None
    is_final = is_complete(folder) or "compensated" in facts
    if step is None and not (is_final or is_elsewhere or wanted in damaged) and models:
        if wanted not in models:
            wanted = max(models)
        print(
            f"note: {folder} is not complete; this is its model of step {wanted}", file=sys.stderr
        )
    if wanted in models and not is_elsewhere:
        return models[wanted]
    others = ""
    if models:
        steps = listed([str(other) for other in sorted(models)])
        others = f"; thinwire export --step takes another one that is here: {steps}"
    if is_elsewhere:
        host = printable(str(facts["result_on"]))
        raise ConfigError(f"the result of {folder} is on {host}; export it there{others}")
    if wanted in damaged:
        raise ConfigError(f"step {wanted} of {folder} is damaged ({damaged[wanted]}){others}")
    if step is not None and models:
        raise ConfigError(f"{folder} has no checkpoint of step {step} on this machine{others}")
    if is_final:
        raise ConfigError(
            f"{folder} has no complete checkpoint of its result, step {wanted}, on this machine; "
            f"copy the folders rank-… of the others here{_fetching(folder)}{others}"
        )
    raise ConfigError(
        f"{folder} has no complete checkpoint on this machine; copy the folders rank-… of the "
        "others here, or let the run save one"
    )


def _fetching(folder: Path) -> str:
    """Return the advice to fetch the result, if the run was led from this folder."""
    if not (folder / "key").exists():
        return ""
    return f", or fetch it with: {resumed_settings._resume_line(folder)}"


def _models(folder: Path) -> tuple[dict[int, list[CheckpointPart]], dict[int, str]]:
    """Return by step the intact shards of a whole replica, and why other shards are damaged."""
    facts = run_folder.read(folder)
    parents = dict.fromkeys([folder, *map(Path, facts.get("parts", []))])
    copies = [parent / checkpoint_part.COPY for parent in parents]
    states, intact = _parts([*copies, *parents], facts["run"])
    by_key: dict[Key, dict[int, CheckpointPart]] = {}
    for part in intact:
        has_weights = part.content >= checkpoint_part.Content.WEIGHTS
        if has_weights and _name_of(key_of(part)) not in _diverged(facts):
            by_key.setdefault(key_of(part), {})[part.manifest["rank"]] = part
    models = {}
    for key, by_rank in sorted(by_key.items()):
        size = replica_size(next(iter(by_rank.values())))
        for first in range(0, key.world_size, size):
            replica = range(first, first + size)
            if all(rank in by_rank for rank in replica):
                models[key.step] = [by_rank[rank] for rank in replica]
                break
    damaged = {state["step"]: state["why"] for state in states if state["state"] == "damaged"}
    return models, damaged
