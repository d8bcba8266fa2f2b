"""Finds out how much of a run the starting machine and some of the others can restore."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from pathlib import Path

from thinwire.config.config import Config
from thinwire.config.run_info import RunInfo
from thinwire.train.checkpoint import checkpoint_part, metrics
from thinwire.train.checkpoint.checkpoint_part import CopyLevel
from thinwire.train.checkpoint.latest import scan_shards, shards_per_replica
from thinwire.train.checkpoint.new_folder import link_or_copy
from thinwire.train.checkpoint.run_folder import RunFolder


def find_reachable_step(folder: Path, config: Config, remote: Collection[tuple[int, int]]) -> int:
    """Return the newest saved step of which one replica has all its shards, or 0.

    The shards are in the starting machine's ``folder``, or among the ``remote`` ranks and steps.
    """
    committed = RunInfo.read(folder).committed
    local = scan_shards(_open_run(folder, config)).filter_by_copy_level(CopyLevel.TRAINING).shards
    for key, shards in sorted(local.items(), reverse=True):
        if not shards or key.step > committed:
            continue
        writers = shards.keys() | {rank for rank, step in remote if step == key.step}
        size = shards_per_replica(next(iter(shards.values())))
        if any(writers >= {*range(k, k + size)} for k in range(0, key.world_size, size)):
            return key.step
    return 0


def find_result_step(folder: Path, config: Config) -> int:
    """Return the step of a result of which only the weights have been fetched, or 0.

    A run that trains longer never goes back behind it.
    """
    for key, shards in sorted(scan_shards(_open_run(folder, config)).shards.items(), reverse=True):
        if any(shard.content < CopyLevel.TRAINING for shard in shards.values()):
            return key.step
    return 0


def _open_run(folder: Path, config: Config) -> RunFolder:
    run_id = RunInfo.read(folder).run
    return RunFolder(folder, Path(config.checkpoint.dir or folder), run_id, "", 0)


def count_lost_seconds(folder: Path, step: int) -> float:
    """Return the time of the saved steps that a run would repeat if it returned to ``step``."""
    saved = RunInfo.read(folder).committed
    records = (x for x in metrics.read_metrics(folder) if step < x["step"] <= saved)
    return sum(x["step_ms"] for x in records if isinstance(x.get("step_ms"), float)) / 1e3


def keep_copied_shards(folder: Path, config: Config) -> None:
    """Link the copy's shards among this machine's own, since they may hold the run's best model.

    The next copy replaces them, and the machines that wrote them may be gone.
    """
    root = Path(config.checkpoint.dir or folder)
    copy = root / checkpoint_part.COPY
    for shard in copy.glob("rank-*/step-*"):
        target = root / shard.relative_to(copy)
        if target.exists():
            continue
        try:
            shutil.copytree(shard, target, copy_function=link_or_copy)
            checkpoint_part.trim_copy(target, CopyLevel.TRAINING)
        except (OSError, checkpoint_part.DamagedError):  # The end says if the model is missing.
            shutil.rmtree(target, ignore_errors=True)
