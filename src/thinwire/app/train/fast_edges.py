"""NCCL groups for the edges that are ``off``, between ranks whose GPUs it can join."""

from __future__ import annotations

import datetime
import logging
import socket

import torch
import torch.distributed as dist

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.config.plans import build_plan
from thinwire.app.tasks.base import map_stage_owners
from thinwire.network.tls.group import SealedGroup

_BACKEND = "nccl"
_LOG = logging.getLogger(__name__)


def create_nccl_groups(
    config: Config, members: list[int], device: torch.device
) -> dict[int, dist.ProcessGroup]:
    """Create a group for each pair of ranks that needs one (collective on all ranks).

    Args:
        config: The run's settings. Encrypted runs get no groups, since NCCL does not encrypt.
        members: The ranks of this rank's pipeline.
        device: This rank's device.

    Returns:
        The groups of this rank by edge. The pipeline sends the other edges ``raw``.
    """
    plan = build_plan(config.plan)
    edges = [edge for edge in range(config.num_stages - 1) if plan.schemes(edge) is None]
    if not edges or dist.get_world_size() == 1 or isinstance(dist.group.WORLD, SealedGroup):
        return {}
    rank_of = {stage: members[owner] for stage, owner in map_stage_owners(config).items()}
    pairs = {edge: sorted((rank_of[edge], rank_of[edge + 1])) for edge in edges}
    gathered = ranks.gather_json([_unique_gpu_name(device), [*pairs.values()]])
    gpus, all_pairs = zip(*gathered, strict=True)
    timeout = datetime.timedelta(seconds=config.pipeline.first_deadline)
    # torch requires all ranks to create every group, and in the same order.
    groups = {
        (a, b): dist.new_group([a, b], timeout, _BACKEND)
        for a, b in sorted({tuple(pair) for rank_pairs in all_pairs for pair in rank_pairs})
        if gpus[a] and gpus[b] and gpus[a] != gpus[b]  # NCCL refuses two ranks on one GPU
    }
    joined = {edge: pair for edge, pair in pairs.items() if tuple(pair) in groups}
    if dist.get_rank() == 0:
        for edge in joined:
            _LOG.warning("edge %d is off: NCCL carries it", edge)
    return {edge: groups[a, b] for edge, (a, b) in joined.items() if dist.get_rank() in (a, b)}


def _unique_gpu_name(device: torch.device) -> str | None:
    """Return a name of the GPU that is unique among machines; None if NCCL cannot use it."""
    if device.type != "cuda" or not dist.is_nccl_available():
        return None
    return f"{socket.gethostname()} {torch.cuda.get_device_properties(device).uuid}"
