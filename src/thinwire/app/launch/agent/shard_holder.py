"""Offers the checkpoint files of a machine to the coordinator, and keeps a backup for it."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.launch.agent.guest import Guest
from thinwire.app.runs.stored_run import StoredRun
from thinwire.network.tls.sockets import spawn
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import one_line, shell_line

if TYPE_CHECKING:
    from thinwire.app.runs.checkpoint.reachable import ShardId

_MAX_SHARDS = 4096  # of a replica


class ShardHolder(Guest):
    """The part of ``Joiner`` that knows the checkpoint shards on this machine."""

    _receiving: asyncio.Task[None] | None = None  # a backup

    def list_shards(self) -> dict[ShardId, Path]:
        """Return the folders of the run's checkpoint shards here that can be trained from."""
        from thinwire.app.runs.checkpoint import checkpoint_part
        from thinwire.app.runs.checkpoint.reachable import ShardId

        return {
            ShardId(rank, shard.manifest["step"], shard.manifest["attempt"]): shard.folder
            for rank, folder in checkpoint_part.rank_folders(self.checkpoint_dir).items()
            for shard in checkpoint_part.iter_shards(folder)
            if shard.manifest["run"] == self.offer.run
            and shard.content >= checkpoint_part.CopyLevel.TRAINING
        }

    @property
    def checkpoint_dir(self) -> Path:
        return StoredRun(self.folder).find_shard_root(self.config)

    def on_files(self, step: int, attempt: str) -> dict[str, int]:
        """Offer the shards here of a checkpoint, and their references, until ``on_release``.

        Return the size of each file.
        """
        from thinwire.app.runs.checkpoint.checkpoint_part import HELD

        sizes: dict[str, int] = {}
        for shard, folder in self.list_shards().items():
            if (shard.step, shard.attempt) != (step, attempt):
                continue
            with contextlib.suppress(OSError):  # On a full disk, no rank saves or deletes a shard.
                (folder.parent / HELD.format(shard.step)).touch()
            with contextlib.suppress(OSError):  # The shard has just been deleted.
                paths = filter(Path.is_file, [*folder.rglob("*"), *folder.parent.glob("*/*.rows")])
                files = {path.relative_to(self.checkpoint_dir).as_posix(): path for path in paths}
                sizes |= {name: path.stat().st_size for name, path in files.items()}
                self.offered |= files
        return sizes

    def on_release(self) -> None:
        from thinwire.app.runs.checkpoint.checkpoint_part import HELD

        self.offered = {}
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
        is_early: bool = False,
    ) -> None:
        """Fetch the weights of ``size`` shards, and answer with the reason if that fails.

        A transfer that ``is_early`` has only some of them, which the next need not send again.
        """
        from thinwire.app.launch.transfer.backup import BackupStore

        if earlier is not None:  # It has to remove its files first.
            await asyncio.wait([earlier])
        store = BackupStore(self.folder, self.checkpoint_dir, step, size)
        problem = ""
        try:
            most = _MAX_SHARDS if is_early else len(sizes) // 2
            if self.offer.run is None or not 0 < size <= most:
                raise OSError("it does not fit this run")
            requests = store.plan_requests(sizes, is_early)
            with Bar("fetching the backup", sum(sizes.values()), console(True)) as bar:
                advance = bar.advance if is_last and not is_early else int  # Ranks have a bar.
                await self.fetch(requests, advance, yields=not is_last)
            if is_early:
                store.keep_early_files()
            else:
                await store.commit(facts)
        except (OSError, ValueError, TypeError, ArithmeticError) as error:
            problem = one_line(error)
        finally:
            store.discard_staging()
            if not is_early:
                store.discard_early_files()
        if not (problem or is_early) and self.phase_name == "complete" and is_last:
            form = ["--to", "adapter"] if self.config.lora.rank else []
            command = shell_line("thinwire", "export", str(self.folder), *form)
            self.on_say(f"a backup of step {step} is here; get the model with: {command}")
        self.send("answer", number=number, value=problem)
