"""Finds out how much of a run the starting machine and some of the others can restore."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from thinwire.app.config.config import Config
from thinwire.app.runs import metrics
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel
from thinwire.app.runs.checkpoint.latest import scan_shards, shards_per_replica
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun


class ShardId(NamedTuple):
    """Names a shard. Those of two attempts never form one checkpoint, even at the same step."""

    rank: int
    step: int
    attempt: str


def find_reachable_step(folder: Path, config: Config, remote: Collection[ShardId]) -> int:
    """Return the newest saved step of which one replica has all its shards, or 0.

    The shards are in the starting machine's ``folder``, or among the ``remote`` ones.
    """
    committed = RunInfo.read(folder).committed
    local = scan_shards(_open_run(folder, config)).filter_by_copy_level(CopyLevel.TRAINING).shards
    for key, shards in sorted(local.items(), reverse=True):
        if not shards or key.step > committed:
            continue
        writers = shards.keys() | {x.rank for x in remote if (x.step, x.attempt) == key[:2]}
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
    return RunFolder(folder, StoredRun(folder).find_shard_root(config), run_id, "", 0)


def count_lost_seconds(folder: Path, step: int) -> float:
    """Return the time of the saved steps that a run would repeat if it returned to ``step``."""
    saved = RunInfo.read(folder).committed
    records = (x for x in metrics.read_metrics(folder) if step < x["step"] <= saved)
    return sum(x["step_ms"] for x in records if isinstance(x.get("step_ms"), float)) / 1e3
