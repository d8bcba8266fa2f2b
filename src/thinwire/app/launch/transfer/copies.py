"""The starting machine's copy of a checkpoint, with which any machine can replace another."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.app.config.config import Config
from thinwire.app.launch.protocol.conversation import (
    TICK_S,
    FileRequest,
    RpcEndpoint,
    read_clock,
    safe_join,
)
from thinwire.app.launch.transfer.pace import TransferPace
from thinwire.app.launch.transfer.receiving import check_disk_space
from thinwire.app.runs.checkpoint import checkpoint_part, copied
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel
from thinwire.app.runs.checkpoint.latest import shards_per_replica
from thinwire.app.runs.checkpoint.weights import MODEL_FILE, OPTIMIZER_FILE
from thinwire.store.flush import flush
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.disk import make_private_folder

_REFERENCES_S = 60.0  # the longest that references may take under ``auto``
_DISK_FACTOR = 4  # the free space that they need then, in multiples of their size
_GRACE_S = 5.0  # for a transfer to get under way, before its pace is judged
#: Under ``auto``, more references than this would wear out the disk, even if none has to be sent.
_MAX_TWIN_BYTES = 1 << 30
_OTHER_ENDS = {"-sender": "-receiver", "-receiver": "-sender"}

Sizes = dict[RpcEndpoint, dict[str, int]]  # of files, by machine and name; this machine is first


class _Priority(enum.Enum):
    """How a transfer shares the link and the screen."""

    BACKGROUND = enum.auto()  # It yields to the training's packets.
    URGENT = enum.auto()  # It takes the whole link.
    FOREGROUND = enum.auto()  # It also shows a bar.


class _Offer(NamedTuple):
    """The files that the machines hold of one checkpoint, whose ``replica`` they have whole."""

    sizes: Sizes
    own_ranks: Sequence[int]
    ranks: Sequence[int]
    replica: range
    is_complete: bool


class CheckpointCopy:
    """Keeps one copy of a checkpoint in ``folder/copy``, and the weights of best models.

    Attributes:
        step: The step of the copy, or 0 if there is none.
        attempt: The attempt that has saved it.
        saved_at: When it was saved, in seconds since the epoch.
        pace: Says when the next copy may begin.
        shard_root: The folder of this machine's own shards.
        copy_dir: The folder of the copy's shards.
    """

    def __init__(self, folder: Path, config: Config) -> None:
        self.shard_root = folder
        self._references = config.checkpoint.copy_references
        self._keeps_best = config.train.keeps_best and not config.parallel.elastic
        self.copy_dir = folder / checkpoint_part.COPY
        self._staging = folder / ".copy"  # It replaces the last copy only once it is complete.
        self.best = copied.BestCopies(folder)
        self.pace = TransferPace(config.checkpoint.minutes)
        self._every = config.checkpoint.every
        self._read_copy()

    def _read_copy(self) -> None:
        step = max(checkpoint_part.step_folders(self.copy_dir / "rank-0"), default=0)
        shard = copied.find_first_shard(self.copy_dir, step)
        self.step = step if shard else 0
        self.attempt = shard.manifest["attempt"] if shard else ""
        self._best_step = copied.get_best_step(shard)
        # A hard link has kept the time of this machine's weights.
        files = self.copy_dir.glob(f"rank-0/step-*/{MODEL_FILE}")
        self.saved_at = max((path.stat().st_mtime for path in files), default=0.0)

    def has_model(self, step: int) -> bool:
        """Return whether the weights of ``step`` have been copied."""
        return step == self.step or step in self.best.folders

    def estimate_optional_bytes(self, step: int) -> int:
        """Return the bytes of the others' shards if only a validation has caused a checkpoint."""
        own = copied.find_first_shard(self.shard_root, step)
        is_scheduled = self._every is not None and step % self._every == 0
        if own is None or is_scheduled or "unvalidated" not in own.manifest["journal"]:
            return 0
        return own.nbytes * (int(own.manifest["world_size"]) - 1)

    async def fetch_model(self, step: int, machines: Sequence[RpcEndpoint]) -> None:
        """Fetch only the weights of ``step``, at full speed. Raises the errors of ``refresh``."""
        if not self.has_model(step):
            with self._clean_up_afterwards(machines):
                await self._add_best(step, await self._hold(step, machines), _Priority.URGENT)

    async def refresh(
        self,
        step: int,
        machines: Sequence[RpcEndpoint],
        foreground: bool = False,
        is_result: bool = False,
        best: int = 0,
    ) -> bool:
        """Copy a checkpoint after its best model, and return whether the machines still had it.

        Args:
            step: The step of the checkpoint, or 0 for the best model alone.
            machines: The machines that have its shards, this one first.
            foreground: Whether training is over, so the copy takes the whole link and shows a bar.
            is_result: Whether the run is complete, so that the weights of one replica suffice.
            best: The step of the newest best model, or 0.

        Raises:
            OSError: If a file can't be fetched or written.
            DamagedError: If a manifest is damaged.
        """
        # A checkpoint that was saved before its validation names the best model before that.
        bests = {best, copied.get_best_step(copied.find_first_shard(self.shard_root, step))}
        lacking = sorted(bests - {0, *self.best.folders}) if self._keeps_best else []
        pacing = self.pace.measure(lambda: sum(m.link.received_bytes for m in machines[1:]))
        priority = _Priority.FOREGROUND if foreground else _Priority.BACKGROUND
        with self._clean_up_afterwards(machines):
            with pacing if step else contextlib.nullcontext():
                # All are held first, since training deletes them in the course of a transfer.
                offer = await self._hold(step, machines)
                offers = {x: await self._hold(x, machines) for x in lacking if not is_result}
                added = [await self._add_best(x, offers[x], priority) for x in offers]
                # The next checkpoint has replaced that best model, and is copied instead.
                saved = checkpoint_part.step_folders(self.shard_root / "rank-0")
                is_outdated = not all(added) and step < max(saved, default=0)
                if offer is None or is_outdated or not (is_result or offer.is_complete):
                    return False
                await self._stage(offer, priority, is_result, is_best=False)
            copied.replace_copy(self.copy_dir, self._staging)
            self._read_copy()
            return True

    @contextlib.contextmanager
    def _clean_up_afterwards(self, machines: Sequence[RpcEndpoint]) -> Iterator[None]:
        try:
            yield
        finally:
            for machine in machines:
                machine.send("release")
            shutil.rmtree(self._staging, ignore_errors=True)
            # The run may still return to the copy, and then needs the best model of that time.
            self.best.keep_only([self._best_step, max(self.best.folders, default=0)])

    async def _hold(self, step: int, machines: Sequence[RpcEndpoint]) -> _Offer | None:
        """Let the machines keep their shards of a step; returns None if no replica is whole."""
        own = copied.find_first_shard(self.shard_root, step)
        if own is None:
            return None
        attempt = own.manifest["attempt"]
        requests = (machine.request("files", step=step, attempt=attempt) for machine in machines)
        answers = map(_validate_sizes, await asyncio.gather(*requests))
        ranks = range(own.manifest["world_size"])
        held: list[int] = []
        sizes: Sizes = {}
        for machine, files in zip(machines, answers, strict=True):
            # Two machines have the same shard if one was sent it, or if they share a disk.
            new = [rank for rank in ranks if rank not in held and _select_rank(files, rank)]
            sizes[machine] = {n: x for rank in new for n, x in _select_rank(files, rank).items()}
            held += new
        own_ranks = [rank for rank in held if _select_rank(sizes[machines[0]], rank)]
        size = shards_per_replica(own)
        for first in ranks[::size]:
            if {*ranks[first : first + size]} <= {*held}:
                replica = ranks[first : first + size]
                return _Offer(sizes, own_ranks, held, replica, len(held) == len(ranks))
        return None

    async def _add_best(self, step: int, offer: _Offer | None, priority: _Priority) -> bool:
        """Keep the weights of a best model, and return whether they were still to be had."""
        if step == self.step:
            shutil.rmtree(self._staging, ignore_errors=True)
            self.best.add_from_copy(step, self.copy_dir, self._staging)
        elif offer is not None:
            await self._stage(offer, priority, is_result=False, is_best=True)
            self.best.add(step, self._staging)
        return step in self.best.folders

    async def _stage(
        self, offer: _Offer, priority: _Priority, is_result: bool, is_best: bool
    ) -> None:
        """Gather the next copy, and flush it to the disk."""
        shutil.rmtree(self._staging, ignore_errors=True)
        make_private_folder(self._staging)
        self._link_local_files(next(iter(offer.sizes.values())))
        contents = dict.fromkeys(offer.replica, CopyLevel.WEIGHTS)
        if not is_best and self._references == "always":
            contents = dict.fromkeys(offer.ranks, CopyLevel.WHOLE)
        elif is_result:
            contents = dict.fromkeys(offer.ranks, CopyLevel.COUNTERS) | contents
        elif not is_best:
            contents = dict.fromkeys(offer.ranks, await self._try_references(offer, priority))
        await self._fetch_missing(offer, _select_files(offer.sizes, contents), priority)
        copied.trim_shards(self._staging, contents)
        for path in [*self._staging.rglob("*"), self._staging]:
            flush(path)
            await asyncio.sleep(0)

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

    async def _try_references(self, offer: _Offer, priority: _Priority) -> CopyLevel:
        """Return how much of each shard is copied during training.

        Under ``auto`` this fetches the other machines' references, since their transfer is the
        measurement of the link.
        """
        references = {m: _reference_file_sizes(files) for m, files in offer.sizes.items()}
        # Training needs the disk more, and its own references may still grow.
        nbytes = sum(sum(files.values()) for files in references.values())
        has_space = _DISK_FACTOR * nbytes <= shutil.disk_usage(self.shard_root).free
        remote = dict([*references.items()][1:])
        is_auto = self._references == "auto" and has_space
        fetched = is_auto and await self._fetch_missing(offer, remote, priority, timed=True)
        return CopyLevel.WHOLE if fetched else CopyLevel.TRAINING

    async def _fetch_missing(
        self, offer: _Offer, sizes: Sizes, priority: _Priority, timed: bool = False
    ) -> bool:
        """Fetch those files that are not here yet, and return whether all have come.

        A ``timed`` transfer is given up as soon as it falls behind a pace that ends in a minute.
        """
        missing = {machine: self._missing_files(offer, files) for machine, files in sizes.items()}
        total = sum(file.size for files in missing.values() for file in files.values())
        check_disk_space(self.shard_root, total)
        began = read_clock()
        done = 0

        def count_bytes(count: int) -> None:
            nonlocal done
            done += count
            bar.advance(count)

        yields = priority is _Priority.BACKGROUND
        screen = console(True, quiet=priority is not _Priority.FOREGROUND)
        with Bar("fetching the others' checkpoint", total, screen) as bar:
            fetches = [
                asyncio.create_task(machine.fetch(files, count_bytes, yields=yields))
                for machine, files in missing.items()
            ]
            try:
                pending = {*fetches}
                while pending:
                    allowance = (_REFERENCES_S - _GRACE_S) * min(1, done / max(1, total))
                    if timed and read_clock() > began + _GRACE_S + allowance:
                        return False
                    ended, pending = await asyncio.wait(pending, timeout=TICK_S)
                    await asyncio.gather(*ended)  # This raises the error of a failed fetch.
                return True
            finally:
                for fetch in fetches:
                    fetch.cancel()
                await asyncio.gather(*fetches, return_exceptions=True)

    def _missing_files(self, offer: _Offer, sizes: Mapping[str, int]) -> dict[str, FileRequest]:
        """Return those of a machine's files that the next copy does not have yet."""
        references = sum(_reference_file_sizes(sizes).values())
        has_twins = self._references == "always" or references <= _MAX_TWIN_BYTES
        missing = {}
        for name, size in sizes.items():
            path = safe_join(self._staging, name)
            if not path.exists():
                twins = _name_twins(name, offer) if has_twins else []
                missing[name] = FileRequest(path, size, self._previous_path(name, twins))
        return missing

    def _previous_path(self, name: str, twins: Sequence[str]) -> Path:
        """Return the file here that most likely has the blocks of one of the next copy."""
        same = [safe_join(folder, name) for folder in self.best.folders.values()]
        same += [safe_join(self.shard_root, twin) for twin in twins]
        last = safe_join(self.copy_dir, re.sub(r"/step-\d+/", f"/step-{self.step:08d}/", name))
        return next(filter(Path.exists, same), last)

    def list_files(self, ranks: Iterable[int]) -> dict[str, Path]:
        """Return the files of these ranks by name, in the order in which to send them."""
        folders = (checkpoint_part.rank_folder(self.copy_dir, rank) for rank in ranks)
        paths = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
        # Manifests come last, since a shard counts as complete once it has one.
        paths.sort(key=lambda path: path.name == checkpoint_part.MANIFEST)
        return {path.relative_to(self.copy_dir).as_posix(): path for path in paths}

    def move_into_place(self, step: int) -> None:
        """Put the copy of the result among this machine's own shards, and delete the others."""
        source = self.copy_dir if step == self.step else self.best.folders[step]
        copied.move_into_place(source, self.shard_root)
        self.step = step
        self.best.keep_only([])
        copied.delete_copy(self.copy_dir)


def _name_twins(name: str, offer: _Offer) -> list[str]:
    """Return the files of this machine's ranks that may have the content of another rank's.

    Replicas have the same weights and optimizer state. Both ends of a link have the same references
    and predictors.
    """
    folder, _, file = name.partition("/")
    rank = int(folder.removeprefix("rank-"))
    size = len(offer.replica)
    if rank in offer.own_ranks:
        return []
    if file.endswith((MODEL_FILE, OPTIMIZER_FILE)):
        alike = [own for own in offer.own_ranks if own % size == rank % size]
        # The file itself is here if an earlier command has fetched it.
        return [name, *(f"rank-{own}/{file}" for own in alike)]
    other_end = re.sub("|".join(_OTHER_ENDS), lambda end: _OTHER_ENDS[end[0]], file)
    neighbours = [own for own in offer.own_ranks if own // size == rank // size]
    return [f"rank-{own}/{other_end}" for own in neighbours if other_end != file]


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


def _select_rank(files: Mapping[str, int], rank: int) -> dict[str, int]:
    return {name: size for name, size in files.items() if name.startswith(f"rank-{rank}/")}


def _select_files(sizes: Sizes, contents: Mapping[int, CopyLevel]) -> Sizes:
    """Return the files that belong to the ``contents`` of their ranks."""
    return {
        machine: {
            name: size
            for rank, content in contents.items()
            for name, size in _select_rank(files, rank).items()
            if CopyLevel.from_file_name(name) <= content
        }
        for machine, files in sizes.items()
    }
