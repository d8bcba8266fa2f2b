"""The backup of a run's trained weights, which one other machine keeps in its run folder.

It has the shards of one replica with their weights alone, in the layout of a run folder. Beside
them lies what ``export`` and ``chat`` need, and only the starting machine is sure to have.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path
from typing import Any

import msgspec
import xxhash
from safetensors import SafetensorError

from thinwire.app.config.spelling import BACKUP, BASE_ROWS
from thinwire.app.launch.protocol.conversation import FileRequest
from thinwire.app.launch.transfer.receiving import check_disk_space
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import (
    MANIFEST,
    DamagedError,
    Shard,
    checkpoint_key,
)
from thinwire.app.runs.checkpoint.latest import shards_per_replica
from thinwire.app.runs.checkpoint.weights import MODEL_FILE
from thinwire.app.runs.run_info import RunInfo
from thinwire.models.files import open_any_size
from thinwire.pipeline.state import Count
from thinwire.store.flush import flush
from thinwire.utils.disk import patiently

_MANIFEST_BYTES = 1 << 26
_BLOCK = 1 << 22  # bytes that are hashed between two turns of the event loop


def count_replica_shards(parent: Path, step: int) -> int:
    """Return how many shards in ``parent`` make the model of ``step``. Raises DamagedError."""
    return shards_per_replica(checkpoint_part.read_shard(_shard_folder(parent, 0, step)))


def list_backup_files(folder: Path, parent: Path, step: int, size: int) -> dict[str, Path]:
    """Return the files to send by name, of the run in ``folder`` whose shards are in ``parent``.

    A replica has ``size`` shards.
    """
    files = {f"{BACKUP}/{name}": parent / name for name in _name_shard_files(step, size)}
    if (folder / BASE_ROWS).exists():
        files[f"{BACKUP}/{BASE_ROWS}"] = folder / BASE_ROWS
    return files


def list_early_files(shard_root: Path, step: int, size: int) -> dict[str, Path]:
    """Return the weights of a backup that are in ``shard_root`` before the others have come."""
    names = (name for name in _name_shard_files(step, size) if name.endswith(MODEL_FILE))
    return {f"{BACKUP}/{name}": shard_root / name for name in names if (shard_root / name).exists()}


def _name_shard_files(step: int, size: int) -> list[str]:
    return [
        (_shard_folder(Path(), rank, step) / name).as_posix()
        for rank in range(size)
        for name in (MANIFEST, MODEL_FILE)
    ]


def _shard_folder(parent: Path, rank: int, step: int) -> Path:
    return checkpoint_part.rank_folder(parent, rank) / checkpoint_part.step_folder_name(step)


class BackupStore:
    """Receives one backup into a run folder, and replaces the last one only once it is verified.

    Args:
        folder: The run folder.
        shard_root: The folder of this machine's own shards, whose blocks need not be sent.
        step: The step of the backup.
        size: The number of shards of a replica.
    """

    def __init__(self, folder: Path, shard_root: Path, step: int, size: int) -> None:
        self._folder = folder
        self._shard_root = shard_root
        self._step = step
        self._size = size
        self._backup_dir = folder / BACKUP
        self._staging = folder / f".{BACKUP}"
        self._early = folder / f".{BACKUP}-early"  # files whose blocks the next backup takes

    def plan_requests(self, sizes: Any, is_early: bool = False) -> dict[str, FileRequest]:
        """Return the requests for the offered files. Raises OSError if they are no backup.

        If the transfer ``is_early``, a part of one is enough.
        """
        names = _name_shard_files(self._step, self._size)
        try:
            sizes = msgspec.convert(sizes, dict[str, Count])
        except ValueError:
            raise OSError("the sizes of its files are missing") from None
        if f"{BACKUP}/{BASE_ROWS}" in sizes:
            names.append(BASE_ROWS)
        if is_early:
            names = [name for name in names if f"{BACKUP}/{name}" in sizes]
        if sizes.keys() != {f"{BACKUP}/{name}" for name in names}:
            raise OSError("it has other files than those of a backup")
        self.discard_staging()
        check_disk_space(self._folder, sum(sizes.values()))
        requests = {}
        for name in names:
            offered = f"{BACKUP}/{name}"
            limit = _MANIFEST_BYTES if name.endswith(MANIFEST) else sizes[offered]
            requests[offered] = FileRequest(self._staging / name, limit, self._find_earlier(name))
        return requests

    def _find_earlier(self, name: str) -> Path | None:
        """Return the file here that most likely has the blocks of one that is offered."""
        if not name.endswith(MODEL_FILE):
            return self._backup_dir / name if name == BASE_ROWS else None
        if (self._early / name).exists():
            return self._early / name
        (rank,) = (k for k in range(self._size) if name.startswith(f"rank-{k}/"))
        # Replicas have the same weights.
        for own_rank in checkpoint_part.rank_folders(self._shard_root):
            path = _shard_folder(self._shard_root, own_rank, self._step) / MODEL_FILE
            if own_rank % self._size == rank:
                # The link keeps the blocks, although training may delete that checkpoint.
                with contextlib.suppress(OSError):
                    self._staging.mkdir(exist_ok=True)
                    (self._staging / str(rank)).hardlink_to(path)
                    return self._staging / str(rank)
        earlier = checkpoint_part.step_folders(checkpoint_part.rank_folder(self._backup_dir, rank))
        return earlier[max(earlier)] / MODEL_FILE if earlier else None

    async def commit(self, facts: Any) -> None:
        """Verify the files that have come, and put them in the place of the last backup.

        Raises:
            DamagedError: They are not the weights of one checkpoint of this run.
            OSError: They can't be written.
        """
        run_id = RunInfo.read(self._folder).run
        folders = [_shard_folder(self._staging, rank, self._step) for rank in range(self._size)]
        shards = [checkpoint_part.trim_to_model(folder) for folder in folders]
        for rank, shard in enumerate(shards):
            is_ours = shard.manifest["run"] == run_id and shard.manifest["rank"] == rank
            is_alike = checkpoint_key(shard) == checkpoint_key(shards[0])
            if not (is_ours and is_alike and shards_per_replica(shard) == self._size):
                raise DamagedError(f"rank-{rank} belongs to another checkpoint")
            await _verify_weights(shard)
        try:
            msgspec.convert(facts, _Facts)
        except ValueError:
            raise DamagedError("its description is not what thinwire writes") from None
        self._backup_dir.mkdir(exist_ok=True)
        if (self._staging / BASE_ROWS).exists():
            _read_tensor_names(self._staging / BASE_ROWS)
            flush(self._staging / BASE_ROWS)
            patiently((self._staging / BASE_ROWS).replace, self._backup_dir / BASE_ROWS)
        RunInfo.create(self._backup_dir, run_id, **facts)
        self._replace_shards(shards)

    def _replace_shards(self, shards: list[Shard]) -> None:
        """Add all new shards before an old one goes, so that a whole model is always there."""
        targets = [_shard_folder(self._backup_dir, k, self._step) for k in range(self._size)]
        for shard, target in zip(shards, targets, strict=True):
            checkpoint_part.create_rank_folder(target.parent)
            if _has_same_manifest(target, shard):
                patiently((shard.folder / MODEL_FILE).replace, target / MODEL_FILE)
                continue
            if target.exists():  # An earlier attempt has reached the same step.
                checkpoint_part.delete_shard(target)
            patiently(shard.folder.rename, target)
            flush(target.parent)
        for rank_path in checkpoint_part.rank_folders(self._backup_dir).values():
            for path in checkpoint_part.list_unfinished(rank_path):
                shutil.rmtree(path, ignore_errors=True)
            for path in {*checkpoint_part.step_folders(rank_path).values()} - {*targets}:
                if not _is_users_copy(path):
                    with contextlib.suppress(OSError):
                        checkpoint_part.delete_shard(path)

    def keep_early_files(self) -> None:
        """Keep the files that have come for the next backup. Raises OSError."""
        self.discard_early_files()
        patiently(self._staging.rename, self._early)

    def discard_early_files(self) -> None:
        """Delete the files of ``keep_early_files``."""
        shutil.rmtree(self._early, ignore_errors=True)

    def discard_staging(self) -> None:
        """Delete the files of a backup that has not been committed."""
        shutil.rmtree(self._staging, ignore_errors=True)


def _is_users_copy(folder: Path) -> bool:
    """Return whether a shard has more than weights, so that only the user can have put it here."""
    with contextlib.suppress(DamagedError):
        return checkpoint_part.read_shard(folder).content > checkpoint_part.CopyLevel.WEIGHTS
    return False


def _has_same_manifest(folder: Path, shard: Shard) -> bool:
    with contextlib.suppress(DamagedError):
        return checkpoint_part.read_shard(folder).manifest == shard.manifest
    return False


class _Facts(msgspec.Struct, forbid_unknown_fields=True):
    """The only entries that another machine may put into the ``run.json`` of a backup."""

    system: str = ""
    base: dict[str, str] = msgspec.field(default_factory=dict)


async def _verify_weights(shard: Shard) -> None:
    """Raise DamagedError unless a shard has the weights that its manifest lists."""
    path = shard.folder / MODEL_FILE
    digest = xxhash.xxh3_64()
    with path.open("rb") as file:
        while block := file.read(_BLOCK):
            digest.update(block)
            await asyncio.sleep(0)
    expected = {"bytes": path.stat().st_size, "xxh3": digest.hexdigest()}
    if shard.manifest["files"] != {MODEL_FILE: expected}:
        raise DamagedError(f"{MODEL_FILE} is damaged: its digest differs")
    if _read_tensor_names(path) != {*shard.manifest["weights"]["names"]}:
        raise DamagedError(f"{MODEL_FILE} has other tensors than its manifest lists")
    flush(path)
    flush(shard.folder)


def _read_tensor_names(path: Path) -> set[str]:
    try:
        with open_any_size(path) as file:
            return {*file.keys()}
    except (SafetensorError, ValueError):
        raise DamagedError(f"{path.name} is no file of tensors") from None
