"""Save a run: every rank writes its shard, and old checkpoints are deleted once all have done so.

This is a two-phase commit that needs no shared disk: each rank writes and syncs its shard, then all
exchange which shards they have. Older checkpoints are deleted only after that, and the last two
complete ones are kept, so a run that is killed at any point leaves a complete checkpoint.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import shutil
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import save_file

import thinwire as tw
from thinwire import ranks
from thinwire.config.config import KINDS, PRETRAINED
from thinwire.config.spelling import to_toml
from thinwire.pipeline.references import rows_of
from thinwire.planning.estimate import storage
from thinwire.store import FolderInUseError, FolderLock
from thinwire.train.checkpoint import checkpoint_part, weights
from thinwire.train.checkpoint.interval import Interval
from thinwire.train.checkpoint.manifest import versions
from thinwire.train.checkpoint.run_folder import RunFolder
from thinwire.utils.background import Background
from thinwire.utils.console.bar import expected
from thinwire.utils.devices import generator_states
from thinwire.utils.ram import resident_memory

if TYPE_CHECKING:
    from thinwire.train.build import Run
    from thinwire.train.report.journal import Journal
PROGRESS_FILE = "progress.safetensors"
_SECONDS_A_PARAMETER = 12 / 200e6  # with Adam's moments, on an ordinary disk
_LAG = 10  # steps that are taken while a checkpoint goes to the disk
KEPT = 2  # the last one may turn out damaged


class Key(NamedTuple):
    """Identifies a checkpoint by its step, attempt, world size and number of lost ranks."""

    step: int
    attempt: str
    world_size: int
    lost: int = 0

    @property
    def parts(self) -> int:
        """The number of shards of a complete checkpoint."""
        return self.world_size - self.lost


class _Pending(NamedTuple):
    """A checkpoint that is being written.

    Attributes:
        step: The step after which it was taken.
        best_step: The step of the best model at that time.
        seconds: The time for which it has paused the training so far.
        work: The thread that completes this rank's shard, or the error that has prevented it.
    """

    step: int
    best_step: int
    seconds: float
    work: Background[checkpoint_part.CheckpointPart] | Exception


def key_of(part: checkpoint_part.CheckpointPart) -> Key:
    """Return the key of the checkpoint that a shard belongs to."""
    manifest = part.manifest
    return Key(
        manifest["step"], manifest["attempt"], manifest["world_size"], len(manifest.get("lost", ()))
    )


class Checkpoints:
    """Writes this rank's shards of a run's checkpoints; ``done``: the last saved step."""

    def __init__(self, run: Run, run_folder: RunFolder, journal: Journal, done: int) -> None:
        self._run = run
        self._run_folder = run_folder
        self._journal = journal
        self._rank_folder = checkpoint_part.rank_folder(run_folder.parts, run.place.rank)
        self._saved = done
        # The lag is a whole number of rounds, since replicas with local steps meet no more often.
        round_steps = run.config.parallel.sync_every or 1
        self._lag = math.ceil(_LAG / round_steps) * round_steps
        self._pending: _Pending | None = None
        self._round_steps = round_steps
        self._interval = _interval_of(run, done)
        self._has_validated = False

    def end_step(self, step: int, is_last: bool, is_stopped: bool) -> None:
        """Save the checkpoint that is due after ``step``, if there is one (collective)."""
        every = self._run.config.checkpoint.every
        self.settle(step)
        if is_stopped or is_last:  # A complete run needs references only if it is made longer.
            self.save(step, references=is_stopped or every is not None)
            return
        if (every and self._run.is_due(step, every)) or self._journal.best.step == step:
            self.save_beside(step)
        if self._interval and step % self._round_steps == 0 and self._interval.is_read(step):
            # Where steps are slow, a checkpoint must not wait for ten more to be committed.
            if self._pending is not None and self._pending.step < step:
                self.settle()
            if self._interval.has_passed(step):
                self.save(step, references=every is not None or self._has_room())

    def _has_room(self) -> bool:
        """Return whether each rank's disk surely holds the references in its RAM (collective).

        Only a run that saves by steps has checked that at its start.
        """
        run = self._run
        # Two checkpoints are kept while a third one is written.
        most = 3 * run.place.local_world_size * resident_memory()[0] if run.remembered else 0
        return all(ranks.gather_json(shutil.disk_usage(self._rank_folder).free >= most))

    def before_validation(self, step: int, is_stopped: bool) -> None:
        """Save a pretrained model, so that a validation that fails loses no step (collective).

        A run that resumes from this checkpoint begins with that validation.
        """
        run = self._run
        train = run.config.train
        best = self._journal.best
        is_first = not self._has_validated
        self._has_validated = True
        # A run that keeps no best model would save only for this, and the first one is the risk.
        if KINDS[run.config.model.kind] not in PRETRAINED or not (is_first or train.keeps_best):
            return
        # Validating first averages replicas that differ, and an early stop has to be in the
        # checkpoint that ends the run.
        may_stop = best.step and best.stale + 1 >= (train.early_stopping_patience or math.inf)
        has_learned = self._journal._health.applied > 0
        if may_stop or not has_learned or not run.replicas._are_equal:
            return
        is_continued = is_stopped or step < run.steps or run.config.checkpoint.every is not None
        self._journal.is_unvalidated = True
        self.save(step, references=is_continued)

    def after_validation(self, step: int) -> None:
        """Note the best model, if it is the one that was saved before its validation."""
        if self._journal.is_unvalidated and self._journal.best.step == step:
            self._run_folder.note(best=step)
        self._journal.is_unvalidated = False

    def save(self, step: int, references: bool) -> None:
        """Save the state after ``step`` steps (collective); ``references``: those of links too.

        Raises OSError on a rank that can't write, and LinkError on the others.
        """
        with self._shown():
            self._begin(step, references)
            self.settle()

    def save_beside(self, step: int) -> None:
        """Like ``save``, but if checkpoints are rare, write asynchronously until ``settle``."""
        if 2 * self._lag > (self._run.config.checkpoint.every or 0):
            self.save(step, references=True)
            return
        with self._shown():
            self._begin(step, references=True)

    def _shown(self) -> contextlib.AbstractContextManager[None]:
        earlier = self._journal.checkpoints
        run = self._run
        at_first = _SECONDS_A_PARAMETER * run.model.trained / run.config.ranks
        return expected("saving", earlier.seconds / earlier.count if earlier.count else at_first)

    def _begin(self, step: int, references: bool) -> None:
        self.settle()
        if step == self._saved:
            return
        start = time.perf_counter()
        if self._interval is not None:
            self._interval.restart()
        if self._run.config.parallel.keep_going:
            ranks.gather_json(None)  # so that the manifests name all replicas that are lost
        work: Background[checkpoint_part.CheckpointPart] | Exception
        try:
            self._journal.sync()
            with self._run.replicas.united():
                write = functools.partial(self._write_files, self._run.entries(), references)
                work = Background(checkpoint_part.begin(self._rank_folder, step, write))
        except (OSError, SafetensorError) as error:
            work = error
        self._pending = _Pending(step, self._journal.best.step, time.perf_counter() - start, work)

    def settle(self, now: float = math.inf) -> None:
        """Complete the checkpoint that is under way, if it is due after step ``now``
        (collective)."""
        if self._pending is None or now < self._pending.step + self._lag:
            return
        step, best, spent, work = self._pending
        self._pending = None
        start = time.perf_counter() - spent

        # Phase 1: this rank completes its shard, and all ranks tell each other how that went.
        problem = None
        nbytes = 0
        try:
            if isinstance(work, Exception):
                raise work
            nbytes = work.result().nbytes
        except (OSError, SafetensorError) as error:
            problem = f"can't write the checkpoint of step {step} to {self._rank_folder}: {error}"
        intact = (part for folder in self._folders() for part in checkpoint_part.parts(folder))
        parts = [part for part in intact if part.manifest["run"] == self._run_folder.run]
        part_keys = [(part.manifest["rank"], key_of(part)) for part in parts]
        reports = ranks.gather_json({"problem": problem, "bytes": nbytes, "held": part_keys})
        if problem is not None:
            raise OSError(problem)
        for rank, report in enumerate(reports):
            if report["problem"] is not None:
                raise tw.LinkError(f"rank {rank}: {report['problem']}")

        # Phase 2: every shard is on a disk, so the step is committed and older ones are deleted.
        if best:
            self._run_folder.note(committed=step, best=best)
        else:
            self._run_folder.note(committed=step)
        saved_parts = [(rank, Key(*key)) for report in reports for rank, key in report["held"]]
        # Shards of this or a later step from an earlier attempt were skipped on resume as damaged.
        attempt = self._run_folder.attempt
        complete = _complete(
            (rank, key) for rank, key in saved_parts if key.step < step or key.attempt == attempt
        )
        self._prune(parts, complete, best)
        self._saved = step
        seconds = time.perf_counter() - start
        self._journal.end_checkpoint(step, sum(report["bytes"] for report in reports), seconds)

    def _folders(self) -> Iterator[Path]:
        """Yield the folders that this rank manages: its own, including those of earlier attempts,
        and on the first rank of a machine those of ranks that no longer exist."""
        place = self._run.place
        for parts in self._run_folder.all_parts():
            for rank, folder in checkpoint_part.rank_folders(parts).items():
                is_orphaned = rank >= place.world_size and self._run_folder.local_rank == 0
                if rank == place.rank or is_orphaned:
                    yield folder

    def _prune(
        self,
        parts: Sequence[checkpoint_part.CheckpointPart],
        complete: Iterable[Key],
        best_step: int,
    ) -> None:
        """Delete all ``parts`` except those of the last two complete checkpoints, of the best
        one, and of the last one before the loss began to diverge."""
        keys = sorted(complete)
        sound = [key for key in keys if key.step <= self._journal._health.sound][-1:]
        kept_keys = keys[-KEPT:]
        for key in map(key_of, parts):
            is_being_copied = (self._rank_folder / checkpoint_part.HELD.format(key.step)).exists()
            if is_being_copied:
                kept_keys.append(key)
        kept_folders = {part.folder for part in parts if key_of(part) in kept_keys}
        all_folders = {part.folder for part in parts}
        all_folders.update(checkpoint_part.step_folders(self._rank_folder).values())
        best = {p.folder for p in parts if key_of(p).step == best_step or key_of(p) in sound}
        for folder in sorted(all_folders - kept_folders):
            self._run.pipeline.release(folder)
            if folder in best:  # kept for its weights, without its references
                continue
            with contextlib.suppress(FileNotFoundError):  # another machine may share this disk
                checkpoint_part.delete(folder)
        for folder in self._folders():
            if folder != self._rank_folder and not checkpoint_part.step_folders(folder):
                _clear(folder)
        self._delete_unused_references([part for part in parts if part.folder in kept_folders])

    def _delete_unused_references(
        self, kept_parts: Iterable[checkpoint_part.CheckpointPart]
    ) -> None:
        """Delete stored references that none of the kept shards uses, left from other stages or
        another plan."""
        manifests = [
            part.manifest["pipeline"]
            for part in kept_parts
            if part.folder.parent == self._rank_folder
        ]
        used_rows = {rows_of(where) for pipeline in manifests for where in pipeline["references"]}
        for file in storage.row_files(self._rank_folder / checkpoint_part.REFERENCES):
            if file.stem.rpartition("-")[0] not in used_rows:
                file.unlink()

    def _write_files(
        self, entries: dict[str, weights.Entry], references: bool, folder: Path
    ) -> dict[str, Any]:
        """Write this rank's files into ``folder``; returns the values of the manifest."""
        run = self._run
        place = self._run.place
        config = self._run.config
        progress = {
            **generator_states(place.device),
            "steps_ms": self._journal.steps_ms,
            "loss_scale": run.scale.state(),
        }
        save_file(progress, folder / PROGRESS_FILE)
        values = {
            "run": self._run_folder.run,
            "attempt": self._run_folder.attempt,
            "rank": place.rank,
            "world_size": place.world_size,
            "num_stages": config.num_stages,
            "stages": [stage.stage_index for stage in run.stages],
            "steps": run.steps,
            "steps_per_epoch": run.steps_per_epoch,
            "text": run.data.sha256,
            "threads": torch.get_num_threads(),
            "versions": versions(),
            "plan": dataclasses.asdict(self._journal.plan),
            "config": to_toml(config),
            "weights": weights.write(entries, folder),
            "pipeline": run.pipeline.checkpoint(folder, references),
            "journal": self._journal.state(),
            **run.replicas.save(folder),
        }
        if run.slices is not None:
            values["slices"] = run.slices.state()
        return values


def _interval_of(run: Run, done: int) -> Interval | None:
    """Return the timer of a run that saves by time."""
    minutes = run.config.checkpoint.minutes
    averages = run.replicas.averages
    # Each elastic replica goes by its own clock, which it can't if all must average to save.
    needs_others = run.place.hub is not None and averages is not None and not averages.agrees
    return None if minutes is None or needs_others else Interval(60 * minutes, done)


def _complete(parts: Iterable[tuple[int, Key]]) -> list[Key]:
    """Return the complete checkpoints; ``parts``: rank and key of each shard."""
    writers: dict[Key, set[int]] = {}
    for writer, key in parts:
        writers.setdefault(key, set()).add(writer)
    return [key for key, ranks_with_part in writers.items() if len(ranks_with_part) == key.parts]


def _clear(folder: Path) -> None:
    """Delete an unused folder of a rank, unless another run has locked it."""
    with contextlib.suppress(OSError, FolderInUseError):
        lock = FolderLock(folder)
        shutil.rmtree(folder, ignore_errors=True)
        lock.release()
        if sys.platform == "win32":  # where the lock's file stays while it is open
            shutil.rmtree(folder)
