"""Offers the checkpoint files of a machine to the coordinator, and keeps a backup for it."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

from thinwire.launch.agent.guest import Guest
from thinwire.network.tls.sockets import spawn
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import one_line, shell_line


class ShardHolder(Guest):
    """The part of ``Joiner`` that knows the checkpoint shards on this machine."""

    _receiving: asyncio.Task[None] | None = None  # a backup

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

    def on_question(self, number: int, about: str, values: dict[str, Any]) -> None:
        if about != "backup":
            super().on_question(number, about, values)
            return
        # This question is answered once the backup is on the disk.
        self.on_cancel_backup()
        self._receiving = spawn(self._receive_backup(number, self._receiving, **values))

    def on_cancel_backup(self) -> None:
        if self._receiving is not None:
            self._receiving.cancel()

    async def _receive_backup(
        self,
        number: int,
        earlier: asyncio.Task[None] | None,
        step: int,
        size: int,
        sizes: Any,
        facts: Any,
        is_last: bool,
    ) -> None:
        """Fetch the weights of ``size`` shards, and answer with the reason if that fails."""
        from thinwire.launch.transfer.backup import BackupStore

        if earlier is not None:  # It has to remove its files first.
            await asyncio.wait([earlier])
        store = BackupStore(self.folder, self.checkpoint_dir, step, size)
        problem = ""
        try:
            if self.offer.run is None or not 0 < 2 * size <= len(sizes):
                raise OSError("it does not fit this run")
            requests = store.plan_requests(sizes)
            with Bar("fetching the backup", sum(sizes.values()), console(True)) as bar:
                await self.fetch(requests, bar.advance if is_last else int, yields=not is_last)
            await store.commit(facts)
        except (OSError, ValueError, TypeError, ArithmeticError) as error:
            problem = one_line(error)
        finally:
            store.discard_staging()
        if not problem and self.phase_name == "complete" and is_last:
            form = ["--to", "adapter"] if self.config.lora.rank else []
            command = shell_line("thinwire", "export", str(self.folder), *form)
            self.on_say(f"a backup of step {step} is here; get the model with: {command}")
        self.send("answer", number=number, value=problem)
