"""The starting machine's copy of a checkpoint, with which any machine can replace another."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.config.config import Config
from thinwire.launch.protocol.conversation import TICK_S, FileRequest, RpcEndpoint, safe_join
from thinwire.launch.transfer.pace import TransferPace
from thinwire.launch.transfer.receiving import check_disk_space
from thinwire.train.checkpoint import checkpoint_part
from thinwire.train.checkpoint.checkpoint_part import CopyLevel
from thinwire.train.checkpoint.weights import MODEL_FILE
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.disk import patiently

_REFERENCES_S = 60.0  # the longest that references may take under ``auto``
_DISK_FACTOR = 4  # the free space that they need then, in multiples of their size
_GRACE_S = 5.0  # for a transfer to get under way, before its pace is judged

Sizes = Mapping[RpcEndpoint, Mapping[str, int]]  # of files, by machine and name


class CheckpointCopy:
    """Keeps one copy of a checkpoint in ``folder/copy``.

    Attributes:
        step: The step of the copy, or 0 if there is none.
        saved_at: When that step was saved, by ``time.time``.
        pace: Says when the next copy may begin.
        shard_root: The folder of this machine's own shards.
        copy_dir: The folder of the copy's shards.
    """

    def __init__(self, folder: Path, config: Config) -> None:
        self.shard_root = folder
        self._ranks = config.get_ranks
        self._references = config.checkpoint.copy_references
        self._replica_size = config.processes // config.parallel.data
        self.copy_dir = folder / checkpoint_part.COPY
        self._staging = folder / ".copy"  # It replaces the last copy only once it is complete.
        self.step = max(checkpoint_part.step_folders(self.copy_dir / "rank-0"), default=0)
        self.saved_at = self._read_save_time()
        self.pace = TransferPace(config.checkpoint.minutes)

    def _read_save_time(self) -> float:
        """Return the time of this machine's weights in the copy, which a hard link has kept."""
        files = self.copy_dir.glob(f"rank-0/step-*/{MODEL_FILE}")
        return max((path.stat().st_mtime for path in files), default=time.time())

    async def refresh(
        self,
        step: int,
        machines: Sequence[RpcEndpoint],
        foreground: bool = False,
        is_result: bool = False,
    ) -> None:
        """Copy a checkpoint unless it has been deleted.

        Args:
            step: The step of the checkpoint.
            machines: All machines in the order of their ranks, this one first.
            foreground: Whether training is over, so the copy takes the whole link and shows a bar.
            is_result: Whether the run is complete, so that the weights of one replica suffice.

        Raises:
            OSError: If a file can't be fetched or written.
            DamagedError: If a manifest is damaged.
        """
        try:
            shutil.rmtree(self._staging, ignore_errors=True)
            with self.pace.measure(lambda: sum(m.link.received_bytes for m in machines[1:])):
                if not await self._fill_staging(step, machines, foreground, is_result):
                    return
            shutil.rmtree(self.copy_dir, ignore_errors=True)
            patiently(self._staging.rename, self.copy_dir)
            self.step = step
            self.saved_at = self._read_save_time()
        finally:
            for machine in machines:
                machine.send("release")
            shutil.rmtree(self._staging, ignore_errors=True)

    async def _fill_staging(
        self, step: int, machines: Sequence[RpcEndpoint], foreground: bool, is_result: bool
    ) -> bool:
        """Gather the next copy; returns False if a machine has deleted that checkpoint."""
        requests = (
            machine.request("files", step=step, ranks=[*self._ranks(slot)])
            for slot, machine in enumerate(machines)
        )
        answers = await asyncio.gather(*requests)
        if not all(answers):
            return False
        sizes = dict(zip(machines, map(_validate_sizes, answers), strict=True))
        local = machines[0]
        self._link_local_files(sizes[local])
        contents = await self._choose_contents(sizes, local, is_result, foreground)
        await self._fetch_missing(_select_files(sizes, contents), foreground)
        self._trim_shards(contents)
        return True

    def _link_local_files(self, sizes: dict[str, int]) -> None:
        """Add this machine's files to the next copy as hard links, and drop them from ``sizes``.

        References are not linked, because training changes them. They stay in ``sizes`` to be
        fetched, as do the files that the file system can't link.
        """
        for name in [*sizes]:
            if checkpoint_part.REFERENCES in name:
                continue
            path = safe_join(self._staging, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(OSError):
                path.hardlink_to(self.shard_root / name)
                del sizes[name]

    def _trim_shards(self, contents: Mapping[int, CopyLevel]) -> None:
        """Reduce each rank's shard in the next copy to the content that was chosen for it."""
        for rank, content in contents.items():
            folder = checkpoint_part.rank_folder(self._staging, rank)
            for shard in checkpoint_part.step_folders(folder).values():
                checkpoint_part.trim_copy(shard, content)
            if content < CopyLevel.WHOLE:
                shutil.rmtree(folder / checkpoint_part.REFERENCES, ignore_errors=True)

    async def _choose_contents(
        self, sizes: Sizes, local: RpcEndpoint, is_result: bool, foreground: bool
    ) -> dict[int, CopyLevel]:
        """Decide how much of each rank's shard is copied.

        Under ``auto`` this fetches the other machines' references, since their transfer is the
        measurement of the link.
        """
        ranks = range(self._ranks(len(sizes) - 1).stop)
        if self._references == "always":
            return dict.fromkeys(ranks, CopyLevel.WHOLE)
        if is_result:
            size = self._replica_size
            return {
                rank: CopyLevel.WEIGHTS if rank < size else CopyLevel.COUNTERS for rank in ranks
            }
        references = {
            m: _reference_file_sizes(files) for m, files in sizes.items() if m is not local
        }
        # Training needs the disk more, and its own references may still grow.
        nbytes = sum(sum(_reference_file_sizes(files).values()) for files in sizes.values())
        has_room = _DISK_FACTOR * nbytes <= shutil.disk_usage(self.shard_root).free
        is_auto = self._references == "auto" and has_room
        fetched = is_auto and await self._fetch_missing(references, foreground, timed=True)
        return dict.fromkeys(ranks, CopyLevel.WHOLE if fetched else CopyLevel.TRAINING)

    async def _fetch_missing(self, sizes: Sizes, foreground: bool, timed: bool = False) -> bool:
        """Fetch those files that are not here yet, and return whether all have come.

        A ``timed`` transfer is given up as soon as it falls behind a pace that ends in a minute.
        """
        missing = {machine: self._missing_files(files) for machine, files in sizes.items()}
        total = sum(file.size for files in missing.values() for file in files.values())
        check_disk_space(self.shard_root, total)
        began = time.monotonic()
        done = 0

        def count_bytes(count: int) -> None:
            nonlocal done
            done += count
            bar.advance(count)

        with Bar("fetching the others' checkpoint", total, console(True, not foreground)) as bar:
            fetches = [
                asyncio.create_task(machine.fetch(files, count_bytes, yields=not foreground))
                for machine, files in missing.items()
            ]
            try:
                pending = {*fetches}
                while pending:
                    allowance = (_REFERENCES_S - _GRACE_S) * min(1, done / max(1, total))
                    if timed and time.monotonic() > began + _GRACE_S + allowance:
                        return False
                    ended, pending = await asyncio.wait(pending, timeout=TICK_S)
                    await asyncio.gather(*ended)  # This raises the error of a failed fetch.
                return True
            finally:
                for fetch in fetches:
                    fetch.cancel()
                await asyncio.gather(*fetches, return_exceptions=True)

    def _missing_files(self, sizes: Mapping[str, int]) -> dict[str, FileRequest]:
        """Return those of a machine's files that the next copy does not have yet."""
        missing = {}
        for name, size in sizes.items():
            path = safe_join(self._staging, name)
            if not path.exists():
                missing[name] = FileRequest(path, size, self._previous_path(name))
        return missing

    def _previous_path(self, name: str) -> Path:
        """Return the file of the last copy that corresponds to one of the next."""
        return safe_join(self.copy_dir, re.sub(r"/step-\d+/", f"/step-{self.step:08d}/", name))

    def slot_files(self, slot: int) -> dict[str, Path]:
        """Return the files of a machine by name, in the order in which to send them."""
        paths = [
            path
            for rank in self._ranks(slot)
            for path in (self.copy_dir / f"rank-{rank}").rglob("*")
            if path.is_file()
        ]
        # Manifests come last, since a shard counts as complete once it has one.
        paths.sort(key=lambda path: path.name == checkpoint_part.MANIFEST)
        return {path.relative_to(self.copy_dir).as_posix(): path for path in paths}

    def move_into_place(self) -> None:
        """Put the copy among this machine's own shards, as a run on one machine has them."""
        for shard in [*self.copy_dir.glob("rank-*/*")]:
            target = self.shard_root / shard.relative_to(self.copy_dir)
            if (shard / checkpoint_part.MANIFEST).exists() and not _is_intact_shard(target, shard):
                shutil.rmtree(target, ignore_errors=True)
            if not target.exists():
                target.parent.mkdir(exist_ok=True)
                patiently(shard.rename, target)
        shutil.rmtree(self.copy_dir, ignore_errors=True)


def _is_intact_shard(folder: Path, copy: Path) -> bool:
    """Return whether ``folder`` has an intact shard of the same checkpoint as ``copy``."""
    try:
        shard = checkpoint_part.read_shard(folder)
        checkpoint_part.verify_files(shard)
        copied = checkpoint_part.read_shard(copy)
        return bool(shard.manifest["attempt"] == copied.manifest["attempt"])
    except checkpoint_part.DamagedError:
        return False


def _validate_sizes(sizes: Any) -> dict[str, int]:
    """Return the sizes of files that a machine has declared; raises OSError if they are none."""
    if not isinstance(sizes, dict) or not all(type(n) is int and n >= 0 for n in sizes.values()):
        raise OSError("a machine has not told the sizes of its files")
    return sizes


def _reference_file_sizes(files: Mapping[str, int]) -> dict[str, int]:
    """Return the sizes of those files that only a whole shard has."""
    return {
        name: n for name, n in files.items() if CopyLevel.from_file_name(name) is CopyLevel.WHOLE
    }


def _select_files(sizes: Sizes, contents: Mapping[int, CopyLevel]) -> Sizes:
    """Return the files that belong to the ``contents`` of their ranks."""
    return {
        machine: {
            name: size
            for rank, content in contents.items()
            for name, size in files.items()
            if name.startswith(f"rank-{rank}/") and CopyLevel.from_file_name(name) <= content
        }
        for machine, files in sizes.items()
    }
