"""Resume a run: restore the state of this rank from the newest checkpoint.

With the same processes and stages, each rank reads its own shard and continues exactly. Otherwise
weights and optimizer state are restored by name, from shards on this machine or from a rank that
has them, and the references of the links are dropped.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import math
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from rich.console import Console
from safetensors import SafetensorError
from safetensors.torch import load_file

from thinwire import ranks
from thinwire.config import by_name, resumed_settings, spelling
from thinwire.config.config import BY_REPLICAS, Config, ConfigError
from thinwire.data_parallel.exchanges import exchange
from thinwire.models.files import open_any_size
from thinwire.pipeline.expectations import DroppedPredictions
from thinwire.pipeline.state import DroppedReferences, fresh
from thinwire.planning.estimate import storage
from thinwire.planning.resolve.replication import expanded
from thinwire.train.checkpoint import checkpoint_part, metrics, weights
from thinwire.train.checkpoint.checkpoint_part import Content
from thinwire.train.checkpoint.checkpoints import PROGRESS_FILE
from thinwire.train.checkpoint.latest import LatestCheckpoint, choose, replica_size
from thinwire.train.checkpoint.manifest import versions
from thinwire.train.checkpoint.run_folder import RunFolder
from thinwire.utils.console.errors import RunCompleteError
from thinwire.utils.console.screen import _log, say
from thinwire.utils.console.words import counted
from thinwire.utils.devices import set_generator_states
from thinwire.utils.spec import _respelled

if TYPE_CHECKING:
    from thinwire.train.build import Run
    from thinwire.train.report.journal import Journal


@dataclasses.dataclass(frozen=True)
class ResumedProgress:
    """The progress of a resumed run: its last step, and the saved state of the journal."""

    step: int = 0
    noted: Mapping[str, Any] | None = None
    steps_ms: tuple[float, ...] = ()

    def restore(self, journal: Journal) -> None:
        """Restore the journal."""
        if self.noted is not None:
            journal.restore(self.noted, self.steps_ms)


_SHARED = ("text", "config", "steps", "steps_per_epoch", "threads", "versions", "journal")


def resume(run: Run, run_folder: RunFolder, screen: Console) -> ResumedProgress:
    """Restore this rank from the run's newest complete checkpoint (collective).

    Raises ConfigError on all ranks if the run is complete, or its data or settings have changed.
    """
    place = run.place
    try:
        fits = functools.partial(_has_our_stages, run, run_folder)
        choice, lines = choose(run_folder, place.rank, place.world_size, fits)
    except ConfigError:
        if not place.follows:
            raise
        # One of this replica's machines is new, and the other replicas have the model.
        choice = None
        lines = []
    for line in lines:
        _say(screen, line)
    if choice is None:
        unless = "" if place.hub is None else ", unless another replica has one"
        line = f"there is no complete checkpoint yet: the run starts from scratch{unless}"
        _log(screen, f"resume: {line}")
        return ResumedProgress()
    facts = _facts(choice, run_folder, place.rank)
    before = settings_of(facts, run_folder.folder)
    # Earlier releases stored local steps as they were typed. If the stored exchange is unknown
    # today, the run has been given another one, and the comparison below resets its state.
    with contextlib.suppress(ConfigError):
        before = expanded(before)
    facts["replicas"] = before.parallel.data
    _check(run, run_folder, facts, before, choice.key.step)
    for line in _notes(run, facts):
        _say(screen, line)
    if choice.same and _can_use_own_shards(before, run.config):
        progress, lines = _restore_own_shard(run, run_folder, choice, before)
    else:
        progress, lines = _restore_by_name(run, run_folder, choice, facts)
    for line in lines:
        _say(screen, line)
    # Machines of two kinds may round differently.
    if not all(ranks.gather_json(run.replicas.compare())):
        fetch_weights(run, run_folder, choice)
        run.replicas.restart(progress.step)
        _say(screen, "the replicas' weights differ: all go on with those of the first one")
    _log(screen, f"resume: goes on after step {progress.step} of {run.steps}")
    return progress


def settings_of(manifest: Mapping[str, Any], folder: Path) -> Config:
    """Return the settings with which a shard was written."""
    return by_name.build(resumed_settings.begun(spelling.from_toml(manifest["config"], folder)))


def _has_our_stages(run: Run, run_folder: RunFolder, manifest: Mapping[str, Any]) -> bool:
    """Return whether a shard has the stages that this rank has now, cut at the same places."""
    if manifest["stages"] != [stage.stage_index for stage in run.stages]:
        return False
    return run.task.cut_at(settings_of(manifest, run_folder.folder)) == run.task.cut_at(run.config)


def _say(screen: Console, line: str) -> None:
    say(screen, f"resume: {line}")


def _facts(choice: LatestCheckpoint, run_folder: RunFolder, rank: int) -> dict[str, Any]:
    """Return the facts that all manifests share, from the first rank that has one (collective)."""
    facts_of_rank: dict[str, Any] = {
        "complete": (run_folder.folder / metrics.SUMMARY).exists() and rank == 0
    }
    if choice.parts:
        manifest = choice.parts[min(choice.parts)].manifest
        facts_of_rank |= {name: manifest[name] for name in _SHARED}
        facts_of_rank["pipeline_step"] = manifest["pipeline"]["step"]
        facts_of_rank["were"] = [manifest["num_stages"], manifest["world_size"]]
    all_facts = ranks.gather_json(facts_of_rank)
    shared: dict[str, Any] = next(facts for facts in all_facts if "text" in facts)
    return shared | {"complete": all_facts[0]["complete"]}


def _check(
    run: Run, run_folder: RunFolder, facts: Mapping[str, Any], before: Config, step: int
) -> None:
    """Raise ConfigError if the data or settings have changed, or no steps are left."""
    prefix = f"--resume {run_folder.folder}"
    if facts["text"] != run.data.sha256:
        raise ConfigError(f"{prefix}: {run.task.other_data}")
    for entry in resumed_settings.changed(before, run.config):
        raise ConfigError(f"{prefix}: {entry.name} is not what the run was trained with")
    if facts["steps_per_epoch"] != run.steps_per_epoch:
        raise ConfigError(
            f"{prefix}: with {run.config.pipeline.microbatches} micro-batches and "
            f"parallel.data {run.config.parallel.data} an epoch has {run.steps_per_epoch} steps, "
            f"it had {facts['steps_per_epoch']}; leave both as they were"
        )
    if run.place.follows:
        return
    if run.steps < facts["steps"]:
        raise ConfigError(
            f"{prefix}: {run.steps} steps are fewer than its {facts['steps']}; a resumed run can "
            "only train longer"
        )
    if facts["complete"] and step == run.steps:
        raise RunCompleteError(
            f"{prefix} is complete: all {step} steps are done; raise --train.epochs or "
            "--train.steps to train longer"
        )
    stale = facts["journal"].get("best", {}).get("stale", 0)
    if facts["complete"] and stale >= (run.config.train.early_stopping_patience or math.inf):
        raise RunCompleteError(
            f"{prefix} has stopped early, after step {step}; raise "
            f"--train.early-stopping-patience above {stale} to train longer"
        )


def _notes(run: Run, facts: Mapping[str, Any]) -> list[str]:
    """Return notes on changes that make the results differ from those of an uninterrupted run."""
    lines = []
    if run.steps > facts["steps"]:
        lines.append(
            f"note: {run.steps} steps instead of {facts['steps']}: from here on the learning rate "
            "follows the longer schedule"
        )
    threads = torch.get_num_threads()
    if threads != facts["threads"]:
        lines.append(
            f"note: {threads} torch threads instead of {facts['threads']}: losses may differ in "
            "their last digits"
        )
    for name, version in versions().items():
        if version != facts["versions"][name]:
            lines.append(f"note: {name} {version} instead of {facts['versions'][name]}")
    return lines


def _restore_own_shard(
    run: Run, run_folder: RunFolder, choice: LatestCheckpoint, before: Config
) -> tuple[ResumedProgress, list[str]]:
    """Restore everything from this rank's own shard; ``before``: the settings that wrote it."""
    part = choice.parts[run.place.rank]
    tensors = run.model.named_tensors(run.stages)
    with _reporting_damage(part):
        run.adopt(weights.read(part.folder, part.manifest["weights"], tensors))
        if run.slices is not None:
            run.slices.load(part.manifest["slices"])
        progress = load_file(part.folder / PROGRESS_FILE)
        set_generator_states(progress, run.place.device)
        steps_ms = tuple(map(float, progress["steps_ms"].tolist()))
        if "loss_scale" in progress:  # absent in checkpoints of earlier versions
            run.scale.load(progress["loss_scale"])
        is_same_exchange = _exchange_settings(before) == _exchange_settings(run.config)
        if is_same_exchange:
            run.replicas.load(part.folder, part.manifest)
    rank_folder = checkpoint_part.rank_folder(run_folder.parts, run.place.rank)
    _copy_references(part.folder.parent, rank_folder)
    links = part.manifest["pipeline"]
    if before.train.precision != run.config.train.precision:
        # Frozen stages run again, or the links would keep their outputs in the old precision.
        links = links | {"frozen": links["frozen"] | {"inputs": 0}}
    lines = run.pipeline.restore(part.folder, links)
    if any(ranks.gather_json(part.content < Content.WHOLE)):
        lines.append(
            "note: a copy without references stands in for a lost checkpoint, so the run no longer "
            "equals an undisturbed one to the bit; --checkpoint.copy-references always avoids that"
        )
    if not is_same_exchange:
        run.replicas.restart(choice.key.step)
        lines.append("the exchange between replicas has changed, so its state is reset")
    _protect_checkpoints(run, run_folder, part.folder)
    noted = dict(part.manifest["journal"])
    was_stopped = part.manifest["attempt"] != run_folder.attempt  # else the same process continues
    has_steps_left = choice.key.step < run.steps
    if was_stopped and has_steps_left and _timing_settings(before) != _timing_settings(run.config):
        # An average of the times with both settings would describe neither.
        noted["clock"] = {}
        steps_ms = ()
    return ResumedProgress(choice.key.step, noted, steps_ms), lines


def _exchange_settings(config: Config) -> tuple[str, bool] | None:
    """Return the settings on which the saved state of the replicas' exchange depends; None for a
    single replica."""
    if config.parallel.data == 1:
        return None
    return _respelled(config.plan.gradients, exchange), config.parallel.sync_every is None


def _can_use_own_shards(before: Config, now: Config) -> bool:
    """Return whether each replica can continue from its own shard: after local steps, or an
    exchange without agreement, their optimizers differ."""
    if before.parallel.tensor != now.parallel.tensor:
        return False
    return not _has_own_optimizers(before) or _has_own_optimizers(now)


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


def _protect_checkpoints(
    run: Run, run_folder: RunFolder, except_folder: Path | None = None
) -> None:
    """Keep the references that this rank's other checkpoints need until those are deleted, since
    the run may still be resumed from one of them."""
    for parts in run_folder.all_parts():
        for part in checkpoint_part.parts(checkpoint_part.rank_folder(parts, run.place.rank)):
            if part.folder != except_folder and part.manifest["run"] == run_folder.run:
                run.pipeline.hold(part.folder, part.manifest["pipeline"])


def _copy_references(before: Path, rank_folder: Path) -> None:
    """Copy the stored references from ``before``, if this rank's folder has moved."""
    source = before / checkpoint_part.REFERENCES
    target = rank_folder / checkpoint_part.REFERENCES
    if before.resolve() == rank_folder.resolve() or not source.is_dir():
        return
    target.mkdir(exist_ok=True)
    for rows in storage.row_files(source):
        shutil.copyfile(rows, target / rows.name)


@contextlib.contextmanager
def _reporting_damage(part: checkpoint_part.CheckpointPart) -> Iterator[None]:
    """Raise errors inside as DamagedError with the name of the shard: even files with correct
    digests may have unexpected content."""
    try:
        yield
    except (SafetensorError, LookupError, TypeError, ValueError, RuntimeError) as error:
        reason = " ".join(str(error).split())
        raise checkpoint_part.DamagedError(
            f"{part.folder} is not a checkpoint shard of this run: {reason}"
        ) from error


def _restore_by_name(
    run: Run, run_folder: RunFolder, choice: LatestCheckpoint, facts: Mapping[str, Any]
) -> tuple[ResumedProgress, list[str]]:
    """Restore weights and optimizer state by name; all state of the old processes is reset."""
    step = choice.key.step
    fetch_weights(run, run_folder, choice)
    run.replicas.restart(step)
    # The generators' states can't be carried over, so this seeds a stream that no new run uses.
    digest = hashlib.sha256(f"resumed:{run.config.train.seed}:{step}".encode()).digest()
    torch.manual_seed(int.from_bytes(digest[:7], "little"))
    stages, processes = facts["were"]
    effects = "the links' counters are reset"
    dropped = run.pipeline.restore(Path(), fresh(facts["pipeline_step"]))
    if any(isinstance(line, DroppedReferences) for line in dropped):
        effects += " and their references are dropped: samples are sent as first visits"
    if any(isinstance(line, DroppedPredictions) for line in dropped):
        effects += "; the links' predictors are trained from scratch"
    if run.replicas.several:
        effects += "; replicas drop their state from earlier gradients"
    _protect_checkpoints(run, run_folder)
    before = facts["replicas"]
    now = run.place.replicas
    replicas = "" if before == now else f", in {counted(now, 'replica')} instead of {before}"
    line = (
        f"written by {counted(stages, 'stage')} on {counted(processes, 'process')}, now "
        f"{run.config.num_stages} on {run.place.world_size}{replicas}: {effects}"
    )
    noted = dict(facts["journal"])
    if step < run.steps:  # its times were measured on other processes
        noted["clock"] = {}
    return ResumedProgress(step, noted), [line]


def fetch_weights(run: Run, run_folder: RunFolder, choice: LatestCheckpoint) -> None:
    """Load the weights and optimizer state of this rank's stages from the checkpoint's first
    replica, whose shards may be on any machine (collective)."""
    tensors = run.model.named_tensors(run.stages)
    run.adopt(fetched(tensors, first_replica(choice), run.place.rank))


def first_replica(choice: LatestCheckpoint) -> dict[int, checkpoint_part.CheckpointPart]:
    """Return the shards of a checkpoint's first replica that this rank can read."""
    return {
        writer: part
        for writer, part in choice.parts.items()
        if 0 <= writer - choice.first < replica_size(part)
    }


def fetched(
    tensors: Mapping[str, torch.Tensor],
    parts: Mapping[int, checkpoint_part.CheckpointPart],
    rank: int,
) -> dict[str, weights.Entry]:
    """Return the entries of ``tensors``, read from local shards or received from the first rank
    that has them (collective). All ranks send and receive in the same order, by receiver and
    name."""
    has = {name: p for p in parts.values() for name in p.manifest["weights"]["names"]}
    lacking = sorted(set(tensors) - set(has))
    tensors_of_ranks = ranks.gather_json({"has": sorted(has), "lacking": lacking})
    owners: dict[str, int] = {}
    for holder, held in enumerate(tensors_of_ranks):
        for name in held["has"]:
            owners.setdefault(name, holder)
    entries: dict[str, weights.Entry] = {}
    for part in parts.values():
        names = [n for n in tensors if has.get(n) is part]
        entries |= _entries(part, names)
    for receiver, held in enumerate(tensors_of_ranks):
        for name in held["lacking"]:
            if name not in owners:
                raise ConfigError(f"--resume: no shard of the checkpoint holds {name}")
            if rank == owners[name]:
                ranks.send_bytes(weights.to_bytes(_entries(has[name], [name])[name]), receiver)
            elif rank == receiver:
                entries[name] = weights.from_bytes(ranks.receive_bytes(owners[name]))
    return entries


def _entries(
    part: checkpoint_part.CheckpointPart, names: Iterable[str]
) -> dict[str, weights.Entry]:
    """Read entries from a shard, with their optimizer state if the shard has any."""
    with _reporting_damage(part):
        if part.content >= Content.TRAINING:
            return weights.read(part.folder, part.manifest["weights"], names)
        with open_any_size(part.folder / weights.MODEL_FILE) as file:
            return {name: weights.Entry(file.get_tensor(name), {}) for name in names}
