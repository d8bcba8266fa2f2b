"""Find the checkpoint that is the result of a run, or explain why it is not available."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import BACKUP
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import Key, Shard, checkpoint_key
from thinwire.app.runs.checkpoint.latest import checkpoint_name, shards_per_replica
from thinwire.app.runs.checkpoint.states import verify_local_shards
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.words import listed, printable


def describe_step(folder: Path, step: int) -> str:
    """Return a note on which model of its run a machine that has joined uses."""
    run_info = RunInfo.read(folder)
    best = ", the best in validation" if step == run_info.best else ""
    return f"note: this is the model of step {step} of {run_info.steps or step}{best}"


def read_explanation(folder: Path, step: int) -> str:
    """Return the sentence on a run's validation, if it has one and ``step`` is its result."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if step == RunInfo.read(folder).result_step:
            return str(StoredRun(folder).read_summary()["explanation"])
    return ""


def has_local_result(folder: Path) -> bool:
    """Return whether this machine has intact weights of the run's result."""
    return RunInfo.read(folder).result_step in _scan_checkpoints(folder)[0]


def list_local_steps(folder: Path) -> list[int]:
    """Return the steps of which this machine has a whole, intact model."""
    return sorted(_scan_checkpoints(folder)[0])


def find_shards(folder: Path, step: int | None = None) -> list[Shard]:
    """Return the shards of the model at ``step``, by default those of the run's result.

    An incomplete run has no result yet. Its best or newest model on this machine is used instead.

    Raises:
        ConfigError: That model is damaged, or not on this machine.
    """
    run = StoredRun(folder)
    run_info = RunInfo.read(folder)
    models, damaged = _scan_checkpoints(folder)
    target = step or run_info.result_step
    is_elsewhere = run_info.result_on and step is None
    is_final = run.is_complete or run_info.compensated
    if step is None and not (is_final or is_elsewhere or target in damaged) and models:
        if target not in models:
            target = max(models)
        note = f"note: {folder} is not complete; this is its model of step {target}"
        if run.is_result_elsewhere:
            note = describe_step(folder, target)
        print(note, file=sys.stderr)
    if target in models and not is_elsewhere:
        return models[target]
    hint = ""
    if models:
        steps = listed([str(other) for other in sorted(models)])
        hint = f"; thinwire export --step takes another one that is here: {steps}"
    if is_elsewhere:
        host = printable(str(run_info.result_on))
        raise ConfigError(f"the result of {folder} is on {host}; export it there{hint}")
    if target in damaged:
        raise ConfigError(f"step {target} of {folder} is damaged ({damaged[target]}){hint}")
    if step is not None and models:
        raise ConfigError(f"{folder} has no checkpoint of step {step} on this machine{hint}")
    if run.is_result_elsewhere:
        raise ConfigError(
            f"{folder} has only this machine's part of the model, and no backup; use the machine "
            "that has started the run, or copy the folders rank-… of the others here"
        )
    if is_final:
        raise ConfigError(
            f"{folder} has no complete checkpoint of its result, step {target}, on this machine; "
            f"copy the folders rank-… of the others here{_format_fetch_hint(folder)}{hint}"
        )
    raise ConfigError(
        f"{folder} has no complete checkpoint on this machine; copy the folders rank-… of the "
        "others here, or let the run save one"
    )


def _format_fetch_hint(folder: Path) -> str:
    """Return a hint on how to fetch the result, if this is the coordinator's run folder."""
    if not StoredRun(folder).has_invited:
        return ""
    return f", or fetch it with: {StoredRun(folder).resume_command}"


def _scan_checkpoints(folder: Path) -> tuple[dict[int, list[Shard]], dict[int, str]]:
    """Return by step the intact shards of a whole replica, and why other shards are damaged."""
    run_info = RunInfo.read(folder)
    parents = dict.fromkeys([folder, *StoredRun(folder).list_shard_roots()])
    copies = [parent / checkpoint_part.COPY for parent in parents]
    copies += [x for parent in parents for x in checkpoint_part.list_best_copies(parent).values()]
    states, intact = verify_local_shards([folder / BACKUP, *copies, *parents], run_info.run)
    by_key: dict[Key, dict[int, Shard]] = {}
    last_step = StoredRun(folder).last_own_step
    for shard in intact:
        if shard.manifest["step"] > last_step:
            continue
        has_weights = shard.content >= checkpoint_part.CopyLevel.WEIGHTS
        if has_weights and checkpoint_name(checkpoint_key(shard)) not in run_info.diverged:
            by_key.setdefault(checkpoint_key(shard), {})[shard.manifest["rank"]] = shard
    models = {}
    for key, by_rank in sorted(by_key.items()):
        size = shards_per_replica(next(iter(by_rank.values())))
        for first in range(0, key.world_size, size):
            replica = range(first, first + size)
            if all(rank in by_rank for rank in replica):
                models[key.step] = [by_rank[rank] for rank in replica]
                break
    damaged = {state["step"]: state["why"] for state in states if state["state"] == "damaged"}
    return models, damaged
