"""Verifies the checkpoint shards on this machine, and says which state each one is in."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from thinwire.app.runs.checkpoint import checkpoint_part


def list_rank_folders(parents: Iterable[Path]) -> list[tuple[int, Path]]:
    """List the ranks' folders in all of ``parents``, each with its rank."""
    return [item for parent in parents for item in checkpoint_part.rank_folders(parent).items()]


def verify_local_shards(
    folders: Iterable[Path], run_id: str
) -> tuple[list[dict[str, Any]], list[checkpoint_part.Shard]]:
    """Return the state of every checkpoint shard on this machine, and the intact shards."""
    states: list[dict[str, Any]] = []
    intact: list[checkpoint_part.Shard] = []
    for rank, rank_folder in list_rank_folders(folders):
        for step, path in checkpoint_part.step_folders(rank_folder).items():
            state = _classify_shard(path, run_id, intact)
            if path.exists():  # A run in progress may just have deleted it.
                states.append({"rank": rank, "step": step, **state})
        states += [
            {"rank": rank, "step": None, "state": "partial", "why": unfinished.name}
            for unfinished in checkpoint_part.list_unfinished(rank_folder)
        ]
    return states, intact


def _classify_shard(path: Path, run_id: str, intact: list[checkpoint_part.Shard]) -> dict[str, Any]:
    """Verify a shard and return its state; an intact one is added to ``intact``."""
    try:
        shard = checkpoint_part.read_shard(path)
        checkpoint_part.verify_files(shard)
    except checkpoint_part.DamagedError as error:
        return {"state": "damaged", "why": str(error)}
    if shard.manifest["run"] != run_id:
        return {"state": "damaged", "why": "it is another run's"}
    intact.append(shard)
    return {
        "state": "complete",
        "bytes": shard.nbytes,
        "processes": shard.manifest["world_size"],
        "references": sum(store["keys"] for store in shard.manifest["pipeline"]["references"]),
    }
