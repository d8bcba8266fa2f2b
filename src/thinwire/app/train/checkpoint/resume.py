"""Resume a run: restore the state of this rank from the newest checkpoint.

With the same processes and stages, each rank reads its own shard and continues exactly. Otherwise
weights and optimizer state are restored by name, from shards on this machine or from a rank that
has them, and the references of the links are dropped.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from rich.console import Console
from safetensors.torch import load_file

from thinwire import ranks
from thinwire.app.config.config import BY_REPLICAS, Config, ConfigError
from thinwire.app.config.plans import build_plan
from thinwire.app.planning.estimate import storage
from thinwire.app.planning.resolve import resuming
from thinwire.app.planning.resolve.budgets import add_bits
from thinwire.app.runs import migration, stored_settings
from thinwire.app.runs.checkpoint import checkpoint_part, weights
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel
from thinwire.app.runs.checkpoint.latest import (
    LatestCheckpoint,
    find_checkpoint,
)
from thinwire.app.runs.checkpoint.manifest import software_versions
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.checkpoint.best_model import score_best_again
from thinwire.app.train.checkpoint.checkpoints import PROGRESS_FILE
from thinwire.app.train.checkpoint.loading import (
    load_weights,
    read_saved_config,
    reraise_as_damaged,
)
from thinwire.data_parallel.exchanges import exchange
from thinwire.pipeline.state import fresh
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import say
from thinwire.utils.console.words import Status, counted
from thinwire.utils.devices import set_generator_states
from thinwire.utils.spec import respell_spec

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
    from thinwire.app.train.report.journal import Journal


@dataclasses.dataclass(frozen=True)
class ResumedProgress:
    """The progress of a resumed run: its last step, and the saved state of the journal."""

    step: int = 0
    journal_state: Mapping[str, Any] | None = None
    steps_ms: tuple[float, ...] = ()

    def restore_journal(self, journal: Journal) -> None:
        """Restore the journal."""
        if self.journal_state is not None:
            journal.load_state_dict(self.journal_state, self.steps_ms)


#: These fields of a manifest are large, and describe only its own shard.
_OWN_FIELDS = ("weights", "pipeline", "files", "exchange", "slices")


def resume_run(run: Run, run_folder: RunFolder, screen: Console) -> ResumedProgress:
    """Restore this rank from the run's newest complete checkpoint (collective).

    Raises ConfigError on all ranks if the run is complete, or its data or settings have changed.
    """
    place = run.place
    try:
        fits = functools.partial(_has_same_stages, run, run_folder)
        checkpoint, lines = find_checkpoint(run_folder, place.rank, place.world_size, fits)
    except ConfigError:
        if not place.is_follower:
            raise
        # One of this replica's machines is new, and the other replicas have the model.
        checkpoint = None
        lines = []
    for line in lines:
        _print_resume_line(screen, line)
    if checkpoint is None:
        if stored_settings.is_kept(run.config.model.path or "") and not place.is_follower:
            raise ConfigError(
                f"--resume {run_folder.folder}: there is no checkpoint, so the run begins again; "
                "name its base with --model.path"
            )
        unless = "" if place.coordinator is None else ", unless another replica has one"
        line = f"there is no complete checkpoint yet: the run starts from scratch{unless}"
        say(screen, Status(f"resume: {line}"))
        return ResumedProgress()
    metadata = _gather_metadata(checkpoint, run_folder, place.rank)
    before = read_saved_config(metadata, run_folder.folder, run.config)
    metadata["replicas"] = before.parallel.data
    _check_resumable(run, run_folder, metadata, before, checkpoint.key.step)
    for line in _describe_resume_changes(run, metadata):
        _print_resume_line(screen, line)

    progress, lines = _restore(run, run_folder, checkpoint, metadata, before)
    for line in lines:
        _print_resume_line(screen, line)

    # Machines of two kinds may round differently.
    if not all(ranks.gather_json(run.replicas.are_weights_in_sync())):
        load_weights(run, checkpoint)
        run.replicas.reset_exchange(progress.step)
        line = "the replicas' weights differ: all go on with those of the first one"
        _print_resume_line(screen, line)
    say(screen, Status(f"resume: goes on after step {progress.step} of {run.steps}"))
    return progress


def _restore(
    run: Run,
    run_folder: RunFolder,
    checkpoint: LatestCheckpoint,
    metadata: Mapping[str, Any],
    before: Config,
) -> tuple[ResumedProgress, list[str]]:
    """Restore as much as still fits the run, and return its progress and notes (collective)."""
    has_same_samples = _has_same_samples(run, metadata)
    # Later validations are compared with that of the best model, so it needs today's loss too.
    best = metadata["journal"].get("best", {})
    best_lines = []
    if best and (migration.has_other_rules(metadata) or not has_same_samples):
        best, line = score_best_again(run, run_folder, best)
        best_lines.append(line)

    is_alike = checkpoint.has_same_layout and _can_use_own_shards(before, run.config)
    if is_alike and _has_own_tensors(run, checkpoint):
        progress, lines = _restore_own_shard(run, run_folder, checkpoint, before, has_same_samples)
    else:
        progress, lines = _restore_by_name(run, run_folder, checkpoint, metadata)
    if not has_same_samples:
        lines = [_describe_migration(run, metadata, progress.step)]
    if best_lines:
        state = {**(progress.journal_state or {}), "best": best}
        progress = dataclasses.replace(progress, journal_state=state)
    return progress, lines + best_lines


def _has_same_samples(run: Run, metadata: Mapping[str, Any]) -> bool:
    """Return whether the run has the samples of its checkpoint, and in the same batches."""
    has_other_epoch = metadata["steps_per_epoch"] != run.steps_per_epoch
    if has_other_epoch and migration.has_other_rules(metadata):
        return False
    return bool(metadata["text"] == run.data.sha256)


def _has_same_stages(run: Run, run_folder: RunFolder, manifest: Mapping[str, Any]) -> bool:
    """Return whether a shard has the stages that this rank has now, cut at the same places."""
    if manifest["stages"] != [stage.stage_index for stage in run.stages]:
        return False
    saved_config = read_saved_config(manifest, run_folder.folder, run.config)
    return run.task.partition_key(saved_config) == run.task.partition_key(run.config)


def _print_resume_line(screen: Console, line: str) -> None:
    say(screen, f"resume: {line}")


def _gather_metadata(
    checkpoint: LatestCheckpoint, run_folder: RunFolder, rank: int
) -> dict[str, Any]:
    """Return the facts that all manifests share, from the first rank that has one (collective)."""
    has_summary = StoredRun(run_folder.folder).is_complete
    local: dict[str, Any] = {"complete": has_summary and rank == 0}
    if checkpoint.shards:
        manifest = checkpoint.shards[min(checkpoint.shards)].manifest
        local |= {name: value for name, value in manifest.items() if name not in _OWN_FIELDS}
        local["pipeline_step"] = manifest["pipeline"]["step"]
        local["were"] = [manifest["num_stages"], manifest["world_size"]]
    gathered = ranks.gather_json(local)
    shared: dict[str, Any] = next(fields for fields in gathered if "text" in fields)
    return shared | {"complete": gathered[0]["complete"]}


def _check_resumable(
    run: Run, run_folder: RunFolder, metadata: Mapping[str, Any], old_config: Config, step: int
) -> None:
    """Raise ConfigError if the data or settings have changed, or no steps are left."""
    prefix = f"--resume {run_folder.folder}"
    migrates = not _has_same_samples(run, metadata)
    has_same_data = metadata["text"] in (run.data.sha256, *run.config.data.earlier_digests)
    # A replica that follows others gets their weights, whatever its own were trained on.
    if not (has_same_data or run.place.is_follower):
        raise ConfigError(f"{prefix}: {run.task.mismatch_message}")
    for entry in resuming.iter_forbidden_changes(old_config, run.config):
        raise ConfigError(f"{prefix}: {entry.name} is not what the run was trained with")
    # Of large data, a run of more steps has more samples.
    has_other_samples = migrates or run.samples.training.is_shuffled
    if metadata["steps_per_epoch"] != run.steps_per_epoch and not has_other_samples:
        raise ConfigError(
            f"{prefix}: with {run.config.pipeline.microbatches} micro-batches and "
            f"parallel.data {run.config.parallel.data} an epoch has {run.steps_per_epoch} steps, "
            f"it had {metadata['steps_per_epoch']}; leave both as they were"
        )
    if run.place.is_follower:
        return
    # After a migration, the same epochs may have some steps more or fewer.
    train = run.config.train
    is_as_long = (train.epochs, train.steps) == (old_config.train.epochs, old_config.train.steps)
    least = step if migrates and is_as_long else metadata["steps"]
    if metadata["complete"] and step == metadata["steps"] and (is_as_long or step == run.steps):
        raise RunCompleteError(
            f"{prefix} is complete: all {step} steps are done; raise --train.epochs or "
            "--train.steps to train longer"
        )
    if run.steps < least and migrates and is_as_long:
        raise ConfigError(
            f"{prefix}: its samples have changed, and now give only {run.steps} steps, while it "
            f"has taken {step}; to go on, add --train.steps {max(metadata['steps'], step + 1)}"
        )
    if run.steps < least:
        raise ConfigError(
            f"{prefix}: {run.steps} steps are fewer than its {least}; a resumed run can only train "
            "longer"
        )
    stale = metadata["journal"].get("best", {}).get("stale", 0)
    if metadata["complete"] and stale >= (run.config.train.early_stopping_patience or math.inf):
        raise RunCompleteError(
            f"{prefix} has stopped early, after step {step}; raise "
            f"--train.early-stopping-patience above {stale} to train longer"
        )


def _describe_migration(run: Run, metadata: Mapping[str, Any], step: int) -> str:
    """Say what a run keeps whose files now give other samples, and what that may cost."""
    epoch, done = divmod(step, run.steps_per_epoch)
    effect = "the next epoch is the first with the new samples"
    if done:
        effect = (
            f"the rest of epoch {epoch + 1} may repeat samples of its first "
            f"{counted(done, 'step')}, and skip as many others"
        )
    if metadata["steps_per_epoch"] != run.steps_per_epoch:
        effect += (
            f"; an epoch has {run.steps_per_epoch} steps instead of {metadata['steps_per_epoch']}"
        )
    cause = "since thinwire now reads the same files better"
    kept = "its weights, optimizer, step and held-out records"
    if metadata["text"] != run.data.sha256 and not migration.has_recorded_data(metadata):
        cause += ", unless you have edited them, which this run can't verify"
        kept = (
            "its weights, optimizer and step, draws its held-out records again by their content, "
            "which misses any that are now converted otherwise"
        )
    return (
        f"the samples have changed, {cause}. The run keeps {kept}, and drops its references; "
        f"{effect}"
    )


def _describe_resume_changes(run: Run, metadata: Mapping[str, Any]) -> list[str]:
    """Return notes on changes that make the results differ from those of an uninterrupted run."""
    lines = []
    if run.steps > metadata["steps"]:
        lines.append(
            f"note: {run.steps} steps instead of {metadata['steps']}: from here on the learning "
            "rate follows the longer schedule"
        )
    threads = torch.get_num_threads()
    if threads != metadata["threads"]:
        lines.append(
            f"note: {threads} torch threads instead of {metadata['threads']}: losses may differ in "
            "their last digits"
        )
    for name, version in software_versions().items():
        if version != metadata["versions"][name]:
            lines.append(f"note: {name} {version} instead of {metadata['versions'][name]}")
    return lines


def _restore_own_shard(
    run: Run,
    run_folder: RunFolder,
    checkpoint: LatestCheckpoint,
    old_config: Config,
    has_same_samples: bool,
) -> tuple[ResumedProgress, list[str]]:
    """Restore everything from this rank's own shard; ``old_config``: the settings that wrote it."""
    shard = checkpoint.shards[run.place.rank]
    tensors = run.named_tensors()
    with reraise_as_damaged(shard):
        run.load_state(weights.read_entries(shard.folder, shard.manifest["weights"], tensors))
        if run.tensor_shards is not None:
            run.tensor_shards.load_counters(shard.manifest["slices"])
        progress = {"loss_scale": run.scale.to_tensor()} | load_file(shard.folder / PROGRESS_FILE)
        set_generator_states(progress, run.place.device)
        steps_ms = tuple(map(float, progress["steps_ms"].tolist()))
        run.scale.load_state(progress["loss_scale"])
        if progress.get("has_left_float16"):
            run.fallback.leave_float16("the run has overflowed before")
        is_same_exchange = _exchange_settings(old_config) == _exchange_settings(run.config)
        if is_same_exchange:
            run.replicas.load(shard.folder, shard.manifest)
    rank_folder = checkpoint_part.rank_folder(run_folder.shard_root, run.place.rank)
    _copy_references(shard.folder.parent, rank_folder)
    links = shard.manifest["pipeline"]
    if not has_same_samples:
        links = links | {"references": [], "plugins": []}
    if old_config.train.precision != run.config.train.precision or not has_same_samples:
        # Frozen stages run again, or the links would keep their outputs in the old precision.
        links = links | {"frozen": links["frozen"] | {"inputs": 0}}
    # The links' counters and predictions were saved under their schemes with the added bits.
    if added_bits := shard.manifest["journal"].get("link_harm", {}).get("added_bits"):
        run.pipeline.recode(build_plan(add_bits(run.config.plan, added_bits)))
    lines = run.pipeline.restore(shard.folder, links)
    if any(ranks.gather_json(shard.content < CopyLevel.WHOLE)):
        lines.append(
            "note: a copy without references stands in for a lost checkpoint, so the run no longer "
            "equals an undisturbed one to the bit; --checkpoint.copy-references always avoids that"
        )
    if not is_same_exchange:
        run.replicas.reset_exchange(checkpoint.key.step)
        lines.append("the exchange between replicas has changed, so its state is reset")
    _pin_checkpoint_references(run, run_folder, shard.folder if has_same_samples else None)
    state = dict(shard.manifest["journal"])
    was_stopped = shard.manifest["attempt"] != run_folder.attempt  # else the same process continues
    has_steps_left = checkpoint.key.step < run.steps
    is_same_timing = _timing_settings(old_config) == _timing_settings(run.config)
    if was_stopped and has_steps_left and not is_same_timing:
        # An average of the times with both settings would describe neither.
        state["clock"] = {}
        steps_ms = ()
    return ResumedProgress(checkpoint.key.step, state, steps_ms), lines


def _exchange_settings(config: Config) -> tuple[str, bool] | None:
    """Return the settings on which the saved state of the replicas' exchange depends; None for a
    single replica."""
    if config.parallel.data == 1:
        return None
    return respell_spec(config.plan.gradients, exchange), config.parallel.sync_every is None


def _can_use_own_shards(old_config: Config, config: Config) -> bool:
    """Return whether each replica can continue from its own shard: after local steps, or an
    exchange without agreement, their optimizers differ."""
    if old_config.parallel.tensor != config.parallel.tensor:
        return False
    return not _has_own_optimizers(old_config) or _has_own_optimizers(config)


def _has_own_tensors(run: Run, checkpoint: LatestCheckpoint) -> bool:
    """Return whether each rank has saved all tensors that it has now, so named (collective).

    One that borrowed the rows of an embedding has not, and ``plan.tied`` may have changed since.

    Raises:
        ConfigError: The checkpoint has a tensor that the model lacks.
    """
    names = sorted(run.named_tensors())
    saved = checkpoint.shards[run.place.rank].manifest["weights"]["names"]
    reports = ranks.gather_json([names, saved])
    if not all({*own_names} <= {*own_saved} for own_names, own_saved in reports):
        return False
    stored = {name for _, own_saved in reports for name in own_saved}
    weights.check_all_used(stored, {name for own_names, _ in reports for name in own_names})
    return True


def _has_own_optimizers(config: Config) -> bool:
    if config.parallel.data == 1 or config.plan.gradients == BY_REPLICAS:
        return False
    return config.parallel.sync_every is not None or not exchange(config.plan.gradients).agrees


def _timing_settings(config: Config) -> tuple[Any, ...]:
    """Return the settings that affect the time of a step and may change on a resume."""
    return (
        config.link,
        config.plan,
        config.traffic,
        config.pipeline,
        config.parallel,
        config.threads,
        config.train.precision,
    )


def _pin_checkpoint_references(
    run: Run, run_folder: RunFolder, except_folder: Path | None = None
) -> None:
    """Keep the references that this rank's other checkpoints need until those are deleted, since
    the run may still be resumed from one of them."""
    for root in run_folder.all_shard_roots():
        for shard in checkpoint_part.iter_shards(checkpoint_part.rank_folder(root, run.place.rank)):
            if shard.folder != except_folder and shard.manifest["run"] == run_folder.run_id:
                run.pipeline.hold(shard.folder, shard.manifest["pipeline"])


def _copy_references(old_folder: Path, rank_folder: Path) -> None:
    """Copy the stored references from ``old_folder``, if this rank's folder has moved."""
    source = old_folder / checkpoint_part.REFERENCES
    target = rank_folder / checkpoint_part.REFERENCES
    if old_folder.resolve() == rank_folder.resolve() or not source.is_dir():
        return
    target.mkdir(exist_ok=True)
    for rows in storage.list_reference_files(source):
        shutil.copyfile(rows, target / rows.name)


def _restore_by_name(
    run: Run, run_folder: RunFolder, checkpoint: LatestCheckpoint, metadata: Mapping[str, Any]
) -> tuple[ResumedProgress, list[str]]:
    """Restore weights and optimizer state by name; all state of the old processes is reset."""
    step = checkpoint.key.step
    load_weights(run, checkpoint)
    run.replicas.reset_exchange(step)
    # The generators' states can't be carried over, so this seeds a stream that no new run uses.
    digest = hashlib.sha256(f"resumed:{run.config.train.seed}:{step}".encode()).digest()
    torch.manual_seed(int.from_bytes(digest[:7], "little"))
    stages, processes = metadata["were"]
    effects = "the links' counters are reset"
    restoration = run.pipeline.restore_links(Path(), fresh(metadata["pipeline_step"]))
    if restoration.has_dropped_references:
        effects += " and their references are dropped: samples are sent as first visits"
    if restoration.has_dropped_predictions:
        effects += "; the links' predictors are trained from scratch"
    if run.replicas.has_peers:
        effects += "; replicas drop their state from earlier gradients"
    _pin_checkpoint_references(run, run_folder)
    before = metadata["replicas"]
    now = run.place.replicas
    replicas = "" if before == now else f", in {counted(now, 'replica')} instead of {before}"
    line = (
        f"the run had {counted(stages, 'stage')} on {counted(processes, 'process')}, and now has "
        f"{counted(run.config.num_stages, 'stage')} on {counted(run.place.world_size, 'process')}"
        f"{replicas}: {effects}"
    )
    state = dict(metadata["journal"])
    state["sent_before"] = state.get("sent", 0)  # The progress line goes on counting from there.
    if step < run.steps:  # its times were measured on other processes
        state["clock"] = {}
    return ResumedProgress(step, state), [line]
