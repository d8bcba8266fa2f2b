"""Offers the checkpoint files of a machine to the coordinator."""

from __future__ import annotations

import contextlib
from pathlib import Path

from thinwire.launch.agent.guest import Guest


class ShardHolder(Guest):
    """The part of ``Joiner`` that knows the checkpoint shards on this machine."""

    def resumable_shards(self) -> dict[tuple[int, int], Path]:
        """Return the folders of the checkpoints here that can be trained from, by rank and step."""
        from thinwire.train.checkpoint import checkpoint_part

        return {
            (rank, shard.manifest["step"]): shard.folder
            for rank, folder in checkpoint_part.rank_folders(self.checkpoint_dir).items()
            for shard in checkpoint_part.iter_shards(folder)
            if shard.manifest["run"] == self.offer.run
            and shard.content >= checkpoint_part.CopyLevel.TRAINING
        }

    @property
    def checkpoint_dir(self) -> Path:
        return Path(self.config.checkpoint.dir or self.folder)

    def on_files(self, step: int, ranks: list[int]) -> dict[str, int]:
        """Offer these ranks' checkpoint shards and references, and hold them until ``on_release``.

        Return the size of each file, or an empty dict if a shard is gone.
        """
        from thinwire.train.checkpoint import checkpoint_part

        with contextlib.suppress(KeyError, OSError):
            files: list[Path] = []
            for rank in map(int, ranks):
                folder = checkpoint_part.rank_folder(self.checkpoint_dir, rank)
                (folder / checkpoint_part.HELD.format(int(step))).touch()
                files += self.resumable_shards()[rank, step].rglob("*")
                files += folder.glob("*/*.rows")
            root = self.checkpoint_dir
            self.offered = {p.relative_to(root).as_posix(): p for p in files if p.is_file()}
            return {name: path.stat().st_size for name, path in self.offered.items()}
        return {}

    def on_release(self) -> None:
        from thinwire.train.checkpoint.checkpoint_part import HELD

        for mark in self.checkpoint_dir.glob(f"rank-*/{HELD.format('*')}"):
            mark.unlink(missing_ok=True)
