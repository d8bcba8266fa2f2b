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
from thinwire.app.config.config import KINDS, PRETRAINED
from thinwire.app.config.spelling import to_toml
from thinwire.app.planning.estimate import storage
from thinwire.app.runs import migration
from thinwire.app.runs.checkpoint import checkpoint_part, weights
from thinwire.app.runs.checkpoint.checkpoint_part import Key, checkpoint_key
from thinwire.app.runs.checkpoint.manifest import software_versions
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.train.checkpoint.interval import SaveTimer
from thinwire.pipeline.references import name_rows
from thinwire.utils.background import Background
from thinwire.utils.console.bar import expected
from thinwire.utils.devices import generator_states
from thinwire.utils.lock import FolderInUseError, FolderLock
from thinwire.utils.ram import resident_memory

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
    from thinwire.app.train.report.journal import Journal
PROGRESS_FILE = "progress.safetensors"
_SECONDS_A_PARAMETER = 12 / 200e6  # with Adam's moments, on an ordinary disk
_LAG = 10  # steps that are taken while a checkpoint goes to the disk
NUM_KEPT = 2  # the last one may turn out damaged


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
    work: Background[checkpoint_part.Shard] | Exception


class Checkpoints:
    """Writes this rank's shards of a run's checkpoints; ``done``: the last saved step."""

    def __init__(self, run: Run, run_folder: RunFolder, journal: Journal, done: int) -> None:
        self._run = run
        self._run_folder = run_folder
        self._journal = journal
        self._rank_folder = checkpoint_part.rank_folder(run_folder.shard_root, run.place.rank)
        self._saved_step = done
        # The lag is a whole number of rounds, since replicas with local steps meet no more often.
        round_steps = run.config.parallel.sync_every or 1
        self._lag = math.ceil(_LAG / round_steps) * round_steps
        self._pending: _Pending | None = None
        self._round_steps = round_steps
        self._timer = _create_save_timer(run, done)
        self._has_validated = False

    def end_step(self, step: int, is_last: bool, is_stopped: bool) -> None:
        """Save the checkpoint that is due after ``step``, if there is one (collective)."""
        every = self._run.config.checkpoint.every
        self.commit_pending(step)
        if is_stopped or is_last:  # A complete run needs references only if it is made longer.
            self.save(step, references=is_stopped or self._run.config.checkpoint.keeps_references)
            return
        if (every and self._run.is_due(step, every)) or self._journal.best.step == step:
            self.save_async(step)
        if self._timer and step % self._round_steps == 0 and self._timer.should_poll(step):
            # Where steps are slow, a checkpoint must not wait for ten more to be committed.
            if self._pending is not None and self._pending.step < step:
                self.commit_pending()
            if self._timer.poll_due(step):
                self.save(step, references=every is not None or self._has_disk_space())

    def _has_disk_space(self) -> bool:
        """Return whether each rank's disk surely holds the references in its RAM (collective).

        A run that saves by steps, or whose disk bounds its cache, has checked that at its start.
        """
        run = self._run
        # Two checkpoints are kept while a third one is written.
        needed = 3 * run.place.local_world_size * resident_memory()[0] if run.cache_summary else 0
        if run.cached_share < 1 and storage.parse_limits(run.config)[1] != 0:
            needed = 0
        saved = checkpoint_part.count_saved_bytes(self._run_folder.shard_root)
        return all(ranks.gather_json(shutil.disk_usage(self._rank_folder).free + saved >= needed))

    def save_before_validation(self, step: int, is_stopped: bool) -> None:
        """Save a pretrained model, so that a validation that fails loses no step (collective).

        A run that resumes from this checkpoint begins with that validation.
        """
        run = self._run
        train = run.config.train
        best = self._journal.best
        is_first = not self._has_validated
        self._has_validated = True
        # A run that keeps no best model would save only for this, and the first one is the risk.
        if KINDS[run.config.model.kind] not in PRETRAINED or not (is_first or train.tracks_best):
            return
        # Validating first averages replicas that differ, and an early stop has to be in the
        # checkpoint that ends the run.
        may_stop = best.step and best.stale + 1 >= (train.early_stopping_patience or math.inf)
        has_learned = self._journal.health.applied > 0
        if may_stop or not has_learned or not run.replicas.are_equal:
            return
        is_continued = is_stopped or step < run.steps or run.config.checkpoint.keeps_references
        self._journal.is_unvalidated = True
        self.save(step, references=is_continued)

    def record_best_if_saved(self, step: int) -> None:
        """Note the best model, if it is the one that was saved before its validation."""
        is_best = self._run.config.train.keeps_best and self._journal.best.step == step
        if self._journal.is_unvalidated and is_best:
            self._run_folder.update_info(best=step)
        self._journal.is_unvalidated = False

    def save(self, step: int, references: bool) -> None:
        """Save the state after ``step`` steps, with the links' ``references`` if set (collective).

        Raises OSError on a rank that can't write, and LinkError on the others.
        """
        with self._show_progress():
            self._begin_save(step, references)
            self.commit_pending()

    def save_async(self, step: int) -> None:
        """Like ``save``, but if checkpoints are rare, write until ``commit_pending`` is called."""
        if 2 * self._lag > (self._run.config.checkpoint.every or 0):
            self.save(step, references=True)
            return
        with self._show_progress():
            self._begin_save(step, references=True)

    def rewrite(self, step: int) -> None:
        """Write the present weights as those of an earlier ``step``, in the present arrangement.

        Raises OSError or SafetensorError if this rank can't write.
        """
        write = functools.partial(self._write_files, self._run.collect_state(), False)
        checkpoint_part.begin_write(self._rank_folder, step, write)()

    def _show_progress(self) -> contextlib.AbstractContextManager[None]:
        earlier = self._journal.checkpoints
        run = self._run
        estimate = _SECONDS_A_PARAMETER * run.model.num_trainable / run.config.ranks
        return expected("saving", earlier.seconds / earlier.count if earlier.count else estimate)

    def _begin_save(self, step: int, references: bool) -> None:
        self.commit_pending()
        if step == self._saved_step:
            return
        start = time.perf_counter()
        if self._timer is not None:
            self._timer.restart()
        if self._run.config.parallel.keep_going:
            ranks.gather_json(None)  # so that the manifests name all replicas that are lost
        work: Background[checkpoint_part.Shard] | Exception
        try:
            self._journal.flush()
            with self._run.replicas.use_mean_model():
                write = functools.partial(self._write_files, self._run.collect_state(), references)
                work = Background(checkpoint_part.begin_write(self._rank_folder, step, write))
        except (OSError, SafetensorError) as error:
            work = error
        self._pending = _Pending(step, self._journal.best.step, time.perf_counter() - start, work)

    def commit_pending(self, current_step: float = math.inf) -> None:
        """Complete the pending checkpoint, if that is due after ``current_step`` (collective)."""
        if self._pending is None or current_step < self._pending.step + self._lag:
            return
        step, best, spent, work = self._pending
        self._pending = None
        start = time.perf_counter() - spent

        # Phase 1: this rank completes its shard, and all ranks tell each other how that went.
        problem = None
        cause = None
        nbytes = 0
        try:
            if isinstance(work, Exception):
                raise work
            nbytes = work.result().nbytes
        except (OSError, SafetensorError) as error:
            problem = f"can't write the checkpoint of step {step} to {self._rank_folder}: {error}"
            cause = error
        folders = self._managed_folders()
        intact = (shard for folder in folders for shard in checkpoint_part.iter_shards(folder))
        shards = [shard for shard in intact if shard.manifest["run"] == self._run_folder.run_id]
        keys = [(shard.manifest["rank"], checkpoint_key(shard)) for shard in shards]
        reports = ranks.gather_json({"problem": problem, "bytes": nbytes, "held": keys})
        if problem is not None:
            raise OSError(problem) from cause
        for rank, report in enumerate(reports):
            if report["problem"] is not None:
                raise tw.LinkError(f"rank {rank}: {report['problem']}")

        # Phase 2: every shard is on a disk, so the step is committed and older ones are deleted.
        if best and self._run.config.train.keeps_best:
            self._run_folder.update_info(committed=step, best=best)
        else:
            self._run_folder.update_info(committed=step)
        all_keys = [(rank, Key(*key)) for report in reports for rank, key in report["held"]]
        # Shards of this or a later step from an earlier attempt were skipped on resume as damaged.
        attempt = self._run_folder.attempt
        complete = _find_complete_keys(
            (rank, key) for rank, key in all_keys if key.step < step or key.attempt == attempt
        )
        self._delete_old_shards(shards, complete, best)
        migration.delete_earlier_files(self._run_folder.folder)
        self._saved_step = step
        seconds = time.perf_counter() - start
        self._journal.record_checkpoint(step, sum(report["bytes"] for report in reports), seconds)

    def _managed_folders(self) -> Iterator[Path]:
        """Yield the folders that this rank manages: its own, including those of earlier attempts,
        and on the first rank of a machine those of ranks that no longer exist, or have moved."""
        place = self._run.place
        config = self._run.config
        for root in self._run_folder.all_shard_roots():
            for rank, folder in checkpoint_part.rank_folders(root).items():
                # Machines may share a ``checkpoint.dir``, but never a run folder of ``start``.
                is_private = config.is_rearranged and root == self._run_folder.folder
                has_moved = is_private and config.get_machine(rank) != config.get_machine(
                    place.rank
                )
                is_gone = rank >= place.world_size or has_moved
                is_orphaned = is_gone and self._run_folder.local_rank == 0
                if rank == place.rank or is_orphaned:
                    yield folder

    def _delete_old_shards(
        self, shards: Sequence[checkpoint_part.Shard], complete: Iterable[Key], best_step: int
    ) -> None:
        """Delete all ``shards`` except those of the last two complete checkpoints, of the best
        one, and of the last one before the loss began to diverge."""
        keys = sorted(complete)
        sound = [key for key in keys if key.step <= self._journal.health.sound][-1:]
        kept_keys = keys[-NUM_KEPT:]
        for key in map(checkpoint_key, shards):
            is_being_copied = (self._rank_folder / checkpoint_part.HELD.format(key.step)).exists()
            # The run has gone back from a later step, whose best model is deleted here.
            is_abandoned = bool(keys) and key.step > keys[-1].step
            if is_being_copied and not is_abandoned:
                kept_keys.append(key)
        kept_folders = {shard.folder for shard in shards if checkpoint_key(shard) in kept_keys}
        all_folders = {shard.folder for shard in shards}
        all_folders.update(checkpoint_part.step_folders(self._rank_folder).values())
        key_of = {shard.folder: checkpoint_key(shard) for shard in shards}
        best = {folder for folder, key in key_of.items() if key.step == best_step or key in sound}
        for folder in sorted(all_folders - kept_folders):
            self._run.pipeline.release(folder)
            if folder in best:  # kept for its weights, without its references
                continue
            with contextlib.suppress(FileNotFoundError):  # another machine may share this disk
                checkpoint_part.delete_shard(folder)
        for folder in self._managed_folders():
            if folder != self._rank_folder and not checkpoint_part.step_folders(folder):
                _delete_if_unlocked(folder)
        self._delete_unused_references([shard for shard in shards if shard.folder in kept_folders])

    def _delete_unused_references(self, kept_shards: Iterable[checkpoint_part.Shard]) -> None:
        """Delete stored references that none of the kept shards uses, left from other stages or
        another plan."""
        local = [shard for shard in kept_shards if shard.folder.parent == self._rank_folder]
        manifests = [shard.manifest["pipeline"] for shard in local]
        used_rows = {name_rows(store) for pipeline in manifests for store in pipeline["references"]}
        for file in storage.list_reference_files(self._rank_folder / checkpoint_part.REFERENCES):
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
            "loss_scale": run.scale.to_tensor(),
            "has_left_float16": torch.tensor(run.fallback.is_done),
        }
        save_file(progress, folder / PROGRESS_FILE)
        values = {
            "run": self._run_folder.run_id,
            "branch": self._run_folder.branch,
            "attempt": self._run_folder.attempt,
            "rank": place.rank,
            "world_size": place.world_size,
            "num_stages": config.num_stages,
            "stages": [stage.stage_index for stage in run.stages],
            "steps": run.steps,
            "steps_per_epoch": run.steps_per_epoch,
            "text": run.data.sha256,
            "threads": torch.get_num_threads(),
            "versions": software_versions(),
            "plan": dataclasses.asdict(self._journal.plan),
            "config": to_toml(config),
            "weights": weights.write_entries(entries, folder),
            "pipeline": run.pipeline.checkpoint(folder, references),
            "journal": self._journal.state_dict(),
            **run.replicas.save(folder),
        }
        if run.tensor_shards is not None:
            values["slices"] = run.tensor_shards.save_counters()
        return values


def _create_save_timer(run: Run, done: int) -> SaveTimer | None:
    """Return the timer of a run that saves by time."""
    minutes = run.config.checkpoint.minutes
    averages = run.replicas.averages
    # Each elastic replica goes by its own clock, which it can't if all must average to save.
    is_elastic = run.place.coordinator is not None
    needs_others = is_elastic and averages is not None and not averages.agrees
    return None if minutes is None or needs_others else SaveTimer(60 * minutes, done)


def _find_complete_keys(shards: Iterable[tuple[int, Key]]) -> list[Key]:
    """Return the complete checkpoints; ``shards``: rank and key of each shard."""
    writers: dict[Key, set[int]] = {}
    for writer, key in shards:
        writers.setdefault(key, set()).add(writer)
    return [key for key, holders in writers.items() if len(holders) == key.num_shards]


def _delete_if_unlocked(folder: Path) -> None:
    """Delete an unused folder of a rank, unless another run has locked it."""
    with contextlib.suppress(OSError, FolderInUseError):
        lock = FolderLock(folder)
        checkpoint_part.delete_rank_folder(folder)
        lock.release()
        if sys.platform == "win32":  # where the lock's file stays while it is open
            checkpoint_part.delete_if_unused(folder)
