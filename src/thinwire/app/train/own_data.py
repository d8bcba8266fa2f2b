"""Replicas that each train on their machine's own data, of which the others learn only sizes."""

from __future__ import annotations

import dataclasses
import hashlib
import socket
from collections.abc import Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from thinwire import ranks
from thinwire.app.config.config import ConfigError, ResolvedConfig
from thinwire.app.tasks.registry import task_of
from thinwire.utils.console.screen import console, say
from thinwire.utils.console.words import printable


def pool_data_sizes(config: ResolvedConfig, data: Any) -> tuple[ResolvedConfig, Any]:
    """Return the settings and data with which the replicas train as on one data set (collective).

    The settings gain the number of targets in each sample, by which losses are weighted, and shares
    of a batch in proportion to the replicas' samples. The digest becomes that of all their data.
    """
    split = task_of(config).build_splits(config, data)
    indices = torch.arange(len(split.training))[:, None]
    rotation = split.training.rotation
    local = {
        "host": socket.gethostname(),
        "digest": data.sha256,
        "earlier": config.data.earlier_digests,
        "count": split.training.epoch_size,
        "rotation": rotation and dataclasses.asdict(rotation),
        "targets": [*map(split.training.count_targets, indices)],
        "splits": [name for name, samples in split.eval_splits.items() if len(samples)],
    }
    gathered = ranks.gather_json(local)
    replicas = gathered[:: len(gathered) // config.parallel.data]  # the first rank of each
    for other in replicas:
        if other["splits"] != replicas[0]["splits"]:
            raise ConfigError(
                f"{other['host']} and {replicas[0]['host']} differ in whether they hold out "
                "samples to validate or test; give both enough data, with the same splits"
            )
    counts = [peer["count"] for peer in replicas]
    shares = config.parallel.shares or ",".join(
        map(str, _replica_batch_sizes(counts, config.train.batch))
    )
    pooled = dataclasses.replace(
        config.data,
        own_targets=[peer["targets"] for peer in replicas],
        own_rotations=[peer["rotation"] for peer in replicas],
        earlier_digests=sorted(set.intersection(*({*peer["earlier"]} for peer in replicas))),
    )
    parallel = dataclasses.replace(config.parallel, shares=shares)
    config = ResolvedConfig.freeze(config, data=pooled, parallel=parallel)
    for peer, count, share in zip(replicas, counts, config.shares, strict=True):
        if count < share:
            raise ConfigError(
                f"{peer['host']} has {count} samples, but {share} in a step; lower --train.batch"
            )
    if dist.get_rank() == 0:
        rows = zip(replicas, counts, config.shares, strict=True)
        lines = (f"{peer['host']} has {n:,} samples, {k} in a step" for peer, n, k in rows)
        say(console(config.json), printable(f"own data: {'; '.join(lines)}"))
    digest = _join_digests(peer["digest"] for peer in replicas)
    return config, dataclasses.replace(data, sha256=digest)


def _join_digests(digests: Iterable[str]) -> str:
    return hashlib.sha256("".join(digests).encode()).hexdigest()


def _replica_batch_sizes(counts: Sequence[int], batch_size: int) -> list[int]:
    """Divide a batch so that the replicas need about as many steps for their samples."""
    shares = [1] * len(counts)
    for _ in range(batch_size - len(counts)):
        slowest = max(range(len(counts)), key=lambda k: counts[k] / shares[k])
        shares[slowest] += 1
    return shares
