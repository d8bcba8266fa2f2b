"""The copies of other machines' shards on the disk of the starting machine."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path

from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel, DamagedError, Shard
from thinwire.app.runs.new_folder import link_or_copy
from thinwire.store.flush import flush
from thinwire.utils.disk import patiently


class BestCopies:
    """The weights of the best models that a run may still deliver, below ``shard_root``.

    Attributes:
        folders: The folder of each by its step.
    """

    def __init__(self, shard_root: Path) -> None:
        self._parent = shard_root / checkpoint_part.BEST_COPY
        self.folders = checkpoint_part.list_best_copies(shard_root)

    def add(self, step: int, staging: Path) -> None:
        """Take over a folder that has the shards of ``step``. Raises OSError."""
        self._parent.mkdir(exist_ok=True)
        folder = self._parent / checkpoint_part.step_folder_name(step)
        patiently(staging.rename, folder)
        flush(self._parent)
        self.folders[step] = folder

    def add_from_copy(self, step: int, copy: Path, staging: Path) -> None:
        """Link the weights of a ``copy`` that is about to be replaced. Raises OSError."""
        ignore = shutil.ignore_patterns(checkpoint_part.REFERENCES)
        shutil.copytree(copy, staging, copy_function=link_or_copy, ignore=ignore)
        trim_shards(staging, dict.fromkeys(checkpoint_part.rank_folders(copy), CopyLevel.WEIGHTS))
        self.add(step, staging)

    def keep_only(self, steps: Iterable[int]) -> None:
        """Delete the copies of all other steps."""
        for step in self.folders.keys() - steps:
            with contextlib.suppress(OSError):
                checkpoint_part.delete_shard(self.folders.pop(step))
        if not self.folders:
            checkpoint_part.delete_if_unused(self._parent)

    def drop_after(self, last: int) -> None:
        """Delete the copies of the steps after ``last``."""
        self.keep_only([step for step in self.folders if step <= last])


def find_first_shard(parent: Path, step: int) -> Shard | None:
    """Return the shard of ``step`` that rank 0 has in ``parent``, if it is there and intact."""
    folder = checkpoint_part.rank_folder(parent, 0) / checkpoint_part.step_folder_name(step)
    with contextlib.suppress(DamagedError):
        return checkpoint_part.read_shard(folder)
    return None


def get_best_step(shard: Shard | None) -> int:
    """Return the step of the best model at the time of a shard, or 0."""
    return int(shard.manifest["journal"].get("best", {}).get("step", 0)) if shard else 0


def trim_shards(parent: Path, contents: Mapping[int, CopyLevel]) -> None:
    """Reduce each rank's shard in a copy to the content that was chosen for it."""
    for rank, folder in checkpoint_part.rank_folders(parent).items():
        if rank not in contents:
            shutil.rmtree(folder)
            continue
        for shard in checkpoint_part.step_folders(folder).values():
            checkpoint_part.trim_copy(shard, contents[rank])
        if contents[rank] < CopyLevel.WHOLE:
            shutil.rmtree(folder / checkpoint_part.REFERENCES, ignore_errors=True)


def delete_copy(copy: Path) -> None:
    """Delete the shards of a copy. Its folder stays if the user has files there."""
    for folder in checkpoint_part.rank_folders(copy).values():
        checkpoint_part.delete_rank_folder(folder)
    with contextlib.suppress(OSError):
        copy.rmdir()


def replace_copy(copy: Path, staging: Path) -> None:
    """Replace the shards in ``copy`` by those in ``staging``. Raises OSError."""
    delete_copy(copy)
    if copy.exists():
        move_into_place(staging, copy)
    else:
        patiently(staging.rename, copy)


def move_into_place(copy: Path, shard_root: Path) -> None:
    """Put a copy among this machine's own shards, as a run on one machine has them."""
    paths: list[Path] = []
    # Rank 0 comes last, since its shard says that a copy is there.
    for folder in reversed(checkpoint_part.rank_folders(copy).values()):
        paths += checkpoint_part.step_folders(folder).values()
        paths += folder.glob(checkpoint_part.REFERENCES)
    for shard in paths:
        target = shard_root / shard.relative_to(copy)
        if (shard / checkpoint_part.MANIFEST).exists() and not _is_intact_shard(target, shard):
            with contextlib.suppress(OSError):
                checkpoint_part.delete_shard(target)
        if not target.exists():
            target.parent.mkdir(exist_ok=True)
            patiently(shard.rename, target)


def _is_intact_shard(folder: Path, copy: Path) -> bool:
    """Return whether ``folder`` has an intact shard of the same checkpoint as ``copy``."""
    try:
        shard = checkpoint_part.read_shard(folder)
        checkpoint_part.verify_files(shard)
        copied = checkpoint_part.read_shard(copy)
        return bool(shard.manifest["attempt"] == copied.manifest["attempt"])
    except DamagedError:
        return False
