"""Loads weights, optimizer state and predictors from shards that may be on any machine."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError

import thinwire as tw
from thinwire import ranks
from thinwire.app.config import by_name
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.planning.resolve.replication import expand_local_steps
from thinwire.app.runs import migration
from thinwire.app.runs.checkpoint import checkpoint_part, weights
from thinwire.app.runs.checkpoint.checkpoint_part import CopyLevel
from thinwire.app.runs.checkpoint.latest import LatestCheckpoint, shards_per_replica
from thinwire.models.files import open_any_size

if TYPE_CHECKING:
    from thinwire.app.train.build import Run


def load_weights(run: Run, checkpoint: LatestCheckpoint) -> None:
    """Load this rank's weights and optimizer state from the first replica's shards (collective)."""
    shards = first_replica_shards(checkpoint)
    run.load_state(fetch_entries(run.config, run.named_tensors(), shards, run.place.rank))


def load_predictors(run: Run, checkpoint: LatestCheckpoint) -> list[str]:
    """Load the links' predictors, if any, and return notes on links without one (collective)."""
    scheme = tw.scheme(run.config.plan.forward)
    if scheme == scheme.stateless():
        return []
    cut = run.task.partition_key(run.config)
    states = {}
    for shard in first_replica_shards(checkpoint).values():
        saved_config = read_saved_config(shard.manifest, shard.folder, run.config)
        if run.task.partition_key(saved_config) == cut:
            states[shard.folder] = shard.manifest["pipeline"]
    lines = run.pipeline.expect(states)
    return [f"{line}, so a score with compression may differ from the run's" for line in lines]


def read_saved_config(manifest: Mapping[str, Any], folder: Path, present: Config) -> Config:
    """Return the settings with which a shard was written, to compare with the ``present`` ones."""
    config = by_name.build(migration.read_saved_settings(manifest, folder, present))
    # Local steps have two spellings. If the exchange was a plugin's that is gone, the run has been
    # given another one, and the comparison of the two resets its state.
    with contextlib.suppress(ConfigError):
        config = expand_local_steps(config)
    return config


def first_replica_shards(checkpoint: LatestCheckpoint) -> dict[int, checkpoint_part.Shard]:
    """Return the shards of a checkpoint's first replica that this rank can read."""
    return {
        writer: shard
        for writer, shard in checkpoint.shards.items()
        if 0 <= writer - checkpoint.first_rank < shards_per_replica(shard)
    }


def fetch_entries(
    config: Config,
    tensors: Mapping[str, torch.Tensor],
    shards: Mapping[int, checkpoint_part.Shard],
    rank: int,
    with_state: bool = True,
) -> dict[str, weights.Entry]:
    """Return the entries of ``tensors``, from local shards or from other ranks (collective).

    Each comes from the first rank that has it. All ranks send and receive in the same order, by
    receiver and name. ``with_state`` includes the state of the optimizer.

    Raises:
        ConfigError: The ranks together ask for other tensors than the checkpoint has.
    """
    rename = migration.find_renaming(config)
    local = {
        rename(stored): (shard, stored)
        for shard in shards.values()
        for stored in shard.manifest["weights"]["names"]
    }
    inventories = ranks.gather_json({"has": sorted(local), "needs": sorted(tensors)})
    owners: dict[str, int] = {}
    for holder, inventory in enumerate(inventories):
        for name in inventory["has"]:
            owners.setdefault(name, holder)
    needed = {name for inventory in inventories for name in inventory["needs"]}
    missing = needed - owners.keys()
    if missing:
        raise ConfigError(f"no shard of the checkpoint holds {min(missing)}")
    weights.check_all_used(owners, needed)

    entries: dict[str, weights.Entry] = {}
    for shard in shards.values():
        names = [stored for name, (x, stored) in local.items() if x is shard and name in tensors]
        read = _read_entries(shard, names, with_state)
        entries |= {rename(stored): entry for stored, entry in read.items()}
    for receiver, inventory in enumerate(inventories):
        for name in sorted({*inventory["needs"]} - {*inventory["has"]}):
            if rank == owners[name]:
                shard, stored = local[name]
                entry = _read_entries(shard, [stored], with_state)[stored]
                ranks.send_bytes(weights.serialize_entry(entry), receiver)
            elif rank == receiver:
                entries[name] = weights.deserialize_entry(ranks.receive_bytes(owners[name]))
    return entries


def _read_entries(
    shard: checkpoint_part.Shard, names: Iterable[str], with_state: bool
) -> dict[str, weights.Entry]:
    """Read entries from a shard, ``with_state`` of the optimizer if the shard has any."""
    with reraise_as_damaged(shard):
        if with_state and shard.content >= CopyLevel.TRAINING:
            return weights.read_entries(shard.folder, shard.manifest["weights"], names)
        with open_any_size(shard.folder / weights.MODEL_FILE) as file:
            return {name: weights.Entry(file.get_tensor(name), {}) for name in names}


@contextlib.contextmanager
def reraise_as_damaged(shard: checkpoint_part.Shard) -> Iterator[None]:
    """Raise errors inside as DamagedError with the name of the shard.

    Even files with correct digests may have unexpected content.
    """
    try:
        yield
    except (SafetensorError, LookupError, TypeError, ValueError, RuntimeError) as error:
        reason = " ".join(str(error).split())
        raise checkpoint_part.DamagedError(
            f"{shard.folder} is not a checkpoint shard of this run: {reason}"
        ) from error
