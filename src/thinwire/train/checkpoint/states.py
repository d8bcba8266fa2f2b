"""Verifies the checkpoint shards on this machine, and says which state each one is in."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from thinwire.train.checkpoint import checkpoint_part


def _rank_folders(parents: Iterable[Path]) -> list[tuple[int, Path]]:
    """List the ranks' folders in all of ``parents``, each with its rank."""
    return [item for parent in parents for item in checkpoint_part.rank_folders(parent).items()]


def _parts(
    folders: Iterable[Path], run: str
) -> tuple[list[dict[str, Any]], list[checkpoint_part.CheckpointPart]]:
    """Return the state of every checkpoint shard on this machine, and the intact shards."""
    states: list[dict[str, Any]] = []
    intact: list[checkpoint_part.CheckpointPart] = []
    for rank, rank_folder in _rank_folders(folders):
        for step, path in checkpoint_part.step_folders(rank_folder).items():
            state = _state(path, run, intact)
            if path.exists():  # A run in progress may just have deleted it.
                states.append({"rank": rank, "step": step, **state})
        states += [
            {"rank": rank, "step": None, "state": "partial", "why": unfinished.name}
            for unfinished in checkpoint_part.unfinished(rank_folder)
        ]
    return states, intact


def _state(path: Path, run: str, intact: list[checkpoint_part.CheckpointPart]) -> dict[str, Any]:
    """Verify a shard and return its state; an intact one is added to ``intact``."""
    try:
        part = checkpoint_part.read(path)
        checkpoint_part.verify(part)
    except checkpoint_part.DamagedError as error:
        return {"state": "damaged", "why": str(error)}
    if part.manifest["run"] != run:
        return {"state": "damaged", "why": "it is another run's"}
    intact.append(part)
    return {
        "state": "complete",
        "bytes": part.nbytes,
        "processes": part.manifest["world_size"],
        "references": sum(store["keys"] for store in part.manifest["pipeline"]["references"]),
    }
