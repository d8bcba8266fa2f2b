"""Find the checkpoint to resume from: the newest one whose shards are all intact.

Each rank examines the shards on its machine and shares the result; machines need no common disk.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire import ranks
from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import BACKUP
from thinwire.app.runs import migration
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel, Key, checkpoint_key
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun

Fits = Callable[[Mapping[str, Any]], bool]


@dataclasses.dataclass(frozen=True)
class LatestCheckpoint:
    """A complete checkpoint, and the shards of it that this rank can read.

    Attributes:
        has_same_layout: Whether every rank has its own shard, with the stages that it has now.
        shards: The shards by the rank that wrote them: only this rank's with the same layout, and
            otherwise all intact ones on this machine.
        first_rank: The first rank of the first replica of which all shards are there.
    """

    key: Key
    has_same_layout: bool
    shards: dict[int, checkpoint_part.Shard]
    first_rank: int = 0


@dataclasses.dataclass(frozen=True)
class _VisibleShards:
    """The checkpoints on a rank's machine, each with its shards, and errors of damaged shards."""

    shards: dict[Key, dict[int, checkpoint_part.Shard]]
    damaged: list[str]

    def filter_by_copy_level(self, content: CopyLevel) -> _VisibleShards:
        """Return this view without the copies that hold less than ``content``."""
        shards = {
            key: {writer: shard for writer, shard in by_writer.items() if shard.content >= content}
            for key, by_writer in self.shards.items()
        }
        return _VisibleShards(shards, self.damaged)

    def to_json(self, rank: int, fits: Fits) -> dict[str, Any]:
        """Return this view as JSON values: for each checkpoint the ranks whose shards are present,
        and whether this rank's own shard fits."""
        return {
            "seen": [
                [key, sorted(by_writer), rank in by_writer and fits(by_writer[rank].manifest)]
                for key, by_writer in self.shards.items()
            ],
            "damaged": self.damaged,
        }


def find_checkpoint(
    run_folder: RunFolder,
    rank: int,
    world_size: int,
    fits: Fits | None = None,
    with_backup: bool = False,
    step: int = 0,
) -> tuple[LatestCheckpoint | None, list[str]]:
    """Return the newest complete checkpoint, and notes on newer incomplete ones (collective).

    ``fits``: returns whether a manifest matches this rank's stages; None where only the model is
    wanted, which is that of ``step``, or the best one if the run keeps that. Returns None if the
    run never saved a checkpoint; raises ConfigError if it did, but none is complete, or if training
    would have to go back behind a result of which only the weights are here. ``with_backup``
    includes the backup on a machine that has joined, which a run in progress may replace at any
    time.
    """
    visible = scan_shards(run_folder, with_backup, with_best=fits is None)
    run_info = RunInfo.read(run_folder.folder)
    usable = visible.filter_by_copy_level(CopyLevel.TRAINING) if fits else visible
    results = [key for key, shards in visible.shards.items() if shards != usable.shards[key]]
    report = usable.to_json(rank, fits or (lambda manifest: False)) | {
        "committed": run_info.committed,
        "best": None if fits else step or run_info.best,
        "results": results,
        "diverged": run_info.diverged,
    }
    views = ranks.gather_json(report)
    diverged = _drop_diverged(views)
    lines = [f"{line}, so it is skipped" for line in _merge_damage_reports(views)]
    lines += [f"step {step} is skipped: the run was not finite after it" for step in diverged]
    writers, fitting = _merge_visible_shards(views)
    # Training from before a result would replace it.
    oldest = max((Key(*key).step for view in views for key in view["results"]), default=0)
    keys = [key for key in writers if key.step >= oldest]
    keys.sort(key=lambda key: (key.step == views[0]["best"], key), reverse=True)

    # Take the first checkpoint whose shards are all intact: the best if wanted, then the newest.
    missing = ""
    for key in keys:
        if len(writers[key]) < key.num_shards:
            # Other processes can't go on to the bit anyway, and one replica loses fewer steps.
            if key.world_size != world_size or key.step == views[0]["best"]:
                models = usable.filter_by_copy_level(CopyLevel.WEIGHTS).shards
                choice = _find_intact_replica(models.get(key, {}), key, rank)
                if choice is not None:
                    return choice[0], lines + choice[1]
            lacking = sorted(set(range(key.world_size)) - writers[key])
            missing = ", ".join(f"rank-{writer}" for writer in lacking)
            lines.append(f"step {key.step} is skipped: there is no shard of {missing}")
            continue
        same_layout = key.world_size == world_size and fitting[key] == world_size
        local = usable.shards.get(key, {})
        shards, is_complete, damaged = _verify_shards(local, key, rank, same_layout)
        lines += [f"{line}, so it is skipped" for line in damaged]
        if is_complete:
            return LatestCheckpoint(key, same_layout, shards, min(writers[key])), lines

    # Failing that, the shards of a single replica are enough for the model.
    committed = max(view["committed"] for view in views)
    if committed:
        models = usable.filter_by_copy_level(CopyLevel.WEIGHTS).shards
        for key in keys:
            choice = _find_intact_replica(models.get(key, {}), key, rank)
            if choice is not None:
                return choice

    if oldest and missing:
        raise ConfigError(
            f"--resume {run_folder.folder}: the optimizer state of {missing} is missing, since the "
            "end of the run fetched only weights; let the same machines join, or copy "
            f"{missing} from their run folders here"
        )
    if committed:
        if run_info.borrowed or (run_info.parts and StoredRun(run_folder.folder).has_moved):
            lines.append(
                "it was moved or copied without its --checkpoint.dir, where its original may have "
                "deleted that step; if you have the folders rank-… of that step, copy them here"
            )
        raise ConfigError(
            f"{run_folder.folder}: no checkpoint is complete on the machines of this run, "
            f"though step {committed} was; {'; '.join(lines) or 'no shard is here'}"
        )
    return None, lines


def _merge_visible_shards(views: list[dict[str, Any]]) -> tuple[dict[Key, set[int]], Counter[Key]]:
    """Combine the checkpoints that the ranks see on their machines.

    Returns:
        For each checkpoint, the ranks whose shards are on any machine, and the number of ranks
        whose own shard fits their stages.
    """
    writers: dict[Key, set[int]] = {}
    fitting: Counter[Key] = Counter()
    for view in views:
        for fields, seen_writers, does_fit in view["seen"]:
            key = Key(*fields)
            if does_fit:
                fitting[key] += 1
            for writer in seen_writers:
                writers.setdefault(key, set()).add(writer)
    return writers, fitting


def checkpoint_name(key: Key) -> str:
    return f"{key.attempt}-{key.step}"


def mark_diverged(run_folder: RunFolder, good_step: int) -> int:
    """Keep the checkpoints after step ``good_step`` from being used again.

    They are named instead of deleted, so that this holds for their copies on other machines too.

    Returns:
        The step of the newest checkpoint that is left on this machine, or 0.
    """
    keys = scan_shards(run_folder).shards
    names = {checkpoint_name(key) for key in keys if key.step > good_step}
    names.update(RunInfo.read(run_folder.folder).diverged)
    # Without a committed step, no launcher recommends resuming with the same settings.
    RunInfo.update(run_folder.folder, diverged=sorted(names), committed=0)
    return max((key.step for key in keys if checkpoint_name(key) not in names), default=0)


def _drop_diverged(views: list[dict[str, Any]]) -> list[int]:
    """Remove the checkpoints that any rank has marked from all ``views``; returns their steps."""
    names = {name for view in views for name in view["diverged"]}
    keys = {Key(*key) for view in views for key, *_ in view["seen"]}
    steps = {key.step for key in keys if checkpoint_name(key) in names}
    for view in views:
        view["seen"] = [
            seen for seen in view["seen"] if checkpoint_name(Key(*seen[0])) not in names
        ]
        if view["committed"] in steps:  # This machine has not heard why the run ended.
            view["committed"] = 0
    return sorted(steps)


def _find_intact_replica(
    visible: dict[int, checkpoint_part.Shard], key: Key, rank: int
) -> tuple[LatestCheckpoint, list[str]] | None:
    """Return a checkpoint that was complete once, if a replica still has all its shards."""
    shards, _, _ = _verify_shards(visible, key, rank, same_layout=False)
    local_sizes = [[writer, shards_per_replica(shard)] for writer, shard in shards.items()]
    sizes = ranks.gather_json(local_sizes)
    by_writer = {writer: size for pairs in sizes for writer, size in pairs}
    for first, size in sorted(by_writer.items()):
        if first % size == 0 and by_writer.keys() >= {*range(first, first + size)}:
            line = f"step {key.step} lacks shards; replica {first // size} has the model"
            return LatestCheckpoint(key, False, shards, first), [line]
    return None


def shards_per_replica(shard: checkpoint_part.Shard) -> int:
    """Return how many shards of a checkpoint make one model."""
    values = migration.read_saved_settings(shard.manifest, shard.folder)
    replicas = 1 if values.get("parallel.elastic") else values.get("parallel.data", 1)
    return max(1, int(shard.manifest["world_size"] // replicas))


def scan_shards(
    run_folder: RunFolder, with_backup: bool = False, with_best: bool = False
) -> _VisibleShards:
    """List the shards of this run on this machine, by their manifests alone; of two copies of
    a shard, the fuller one. The copies of best models are left out unless ``with_best``, since
    training would take their bare weights for a result that it must not go back behind."""
    shards: dict[Key, dict[int, checkpoint_part.Shard]] = {}
    damaged = []
    parents = [run_folder.shard_root / checkpoint_part.COPY, *run_folder.all_shard_roots()]
    if with_backup:
        parents.append(run_folder.folder / BACKUP)
    if with_best:
        parents[:0] = checkpoint_part.list_best_copies(run_folder.shard_root).values()
    last_step = StoredRun(run_folder.folder).last_own_step
    for folder in _iter_step_folders(parents):
        try:
            shard = checkpoint_part.read_shard(folder)
        except checkpoint_part.DamagedError as error:
            damaged.append(f"{folder.parent.name}/{folder.name}: {error}")
            continue
        if shard.manifest["run"] == run_folder.run_id and shard.manifest["step"] <= last_step:
            by_writer = shards.setdefault(checkpoint_key(shard), {})
            writer = shard.manifest["rank"]
            if shard.content >= by_writer.get(writer, shard).content:
                by_writer[writer] = shard
    return _VisibleShards(shards, damaged)


def _iter_step_folders(parents: list[Path]) -> Iterator[Path]:
    for parent in parents:
        for rank_path in checkpoint_part.rank_folders(parent).values():
            yield from checkpoint_part.step_folders(rank_path).values()


def _verify_shards(
    shards: dict[int, checkpoint_part.Shard], key: Key, rank: int, same_layout: bool
) -> tuple[dict[int, checkpoint_part.Shard], bool, list[str]]:
    """Verify the shards on this machine; returns the intact ones, whether the ranks together have
    all, and notes on damaged ones."""
    intact = {}
    damaged = []
    for writer, shard in shards.items():
        if same_layout and writer != rank:
            continue  # its own rank reads it
        try:
            checkpoint_part.verify_files(shard)
            intact[writer] = shard
        except checkpoint_part.DamagedError as error:
            damaged.append(f"{shard.folder.parent.name}/{shard.folder.name}: {error}")
    results = ranks.gather_json({"intact": sorted(intact), "damaged": damaged})
    writers = {writer for result in results for writer in result["intact"]}
    return intact, len(writers) == key.num_shards, _merge_damage_reports(results)


def _merge_damage_reports(results: list[dict[str, Any]]) -> list[str]:
    """Return the lines of all ranks without duplicates, since ranks of one machine see the same
    files."""
    return list(dict.fromkeys(line for result in results for line in result["damaged"]))
