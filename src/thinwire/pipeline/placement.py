"""Decide from the devices of the ranks which backend carries an edge, and where it is encoded."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from thinwire import reference_hashes
from thinwire.pipeline import engine, torch_internals
from thinwire.pipeline.plan import Plan
from thinwire.pipeline.stage import PipelineStage
from thinwire.schemes import Scheme
from thinwire.utils import devices

HOST, DEVICE = "host", "device"
#: The backends of torch that send an accelerator's tensors as they are.
_DIRECT = ("cuda:nccl", "xpu:xccl")
_LOG = logging.getLogger(__name__)


def check_coding(coding: str) -> None:
    """Raise ValueError if ``coding`` names no place for the codecs."""
    if coding not in (HOST, DEVICE):
        raise ValueError(f"coding={coding!r} is neither {HOST!r} nor {DEVICE!r}")


def sends_directly(group: dist.ProcessGroup | None, kind: str) -> bool:
    """Return whether a process group sends the tensors of a kind of accelerator as they are."""
    return any(f"{kind}:" in b and b in dist.get_backend_config(group) for b in _DIRECT)


def describe(stages: Sequence[PipelineStage]) -> dict[str, Any]:
    """Describe this rank for the ``Placement`` of the other ranks, as JSON values."""
    kind = stages[0].device.type
    return {
        "torch": torch.__version__.partition("+")[0],
        "device": kind,
        "carried": kind == "cpu" or sends_directly(stages[0].group, kind),
        "edges": sorted(edge for stage in stages for edge in stage.edge_groups),
    }


class Placement:
    """The devices of all ranks; ``ranks`` has the result of ``describe`` for each."""

    def __init__(self, ranks: Sequence[Mapping[str, Any]], rank_of: Mapping[int, int]) -> None:
        self._ranks, self._rank_of = ranks, rank_of

    def prepare(self, schedule: Any) -> None:
        """Leave out torch's messages before the first step, unless all ranks can exchange them."""
        kinds = {(rank["torch"], rank["device"]) for rank in self._ranks}
        works = len(kinds) == 1 and all(rank["carried"] for rank in self._ranks)
        if not works and not torch_internals.start_without_messages(schedule):
            engine.refuse("its schedules start in a way that accelerators on gloo cannot follow")

    def resolve_plan(self, plan: Plan, warn: bool = False) -> Plan:
        """Return ``plan`` with ``raw`` on those ``off`` edges that torch cannot carry."""
        edges = dict(plan.edges)
        for edge in range(len(self._rank_of) - 1):
            ends = [self._ranks[self._rank_of[stage]] for stage in (edge, edge + 1)]
            if plan.schemes(edge) is not None or self._is_carried(edge, ends):
                continue
            edges[edge] = ("raw", "raw")
            if warn:
                _LOG.warning(
                    "edge %d is sent raw instead of off: no NCCL group joins its %s and %s devices",
                    *(edge, ends[0]["device"], ends[1]["device"]),
                )
        return dataclasses.replace(plan, edges=edges)

    def _is_carried(self, edge: int, ends: Sequence[Mapping[str, Any]]) -> bool:
        if self._rank_of[edge] == self._rank_of[edge + 1]:
            return True
        is_alike = ends[0]["device"] == ends[1]["device"]
        return is_alike and (
            all(end["carried"] for end in ends) or all(edge in end["edges"] for end in ends)
        )


def coding_device(stage: PipelineStage, schemes: Sequence[Scheme], coding: str) -> torch.device:
    """Return where a stage codes an edge with these schemes; a fallback to the host is logged."""
    if coding == HOST or stage.device.type == "cpu":
        return devices.CPU
    if stage.device.type != "cuda":
        reason = "only CUDA devices have kernels"
    elif predicts := [one for one in schemes if one.sender().learned is not None]:
        reason = f"the tables of {predicts[0]} stay in host RAM"
    else:
        # a shared mask needs the other link, and has no arithmetic of its own
        specs = [str(one) for one in schemes if one.shared_mask is None]
        reason = next(
            filter(None, (reference_hashes.difference(s, stage.device) for s in specs)), ""
        )
    if reason:
        _LOG.warning("stage %d codes on the host: %s", stage.stage_index, reason)
    return devices.CPU if reason else stage.device
