"""Measure the stages and codecs of a run on its ranks, for ``doctor`` and ``auto``."""

from __future__ import annotations

from collections.abc import Iterator

import torch
import torch.distributed as dist

from thinwire.app.config.config import Config
from thinwire.app.planning.measure.coding import CodingCost, measure_coding
from thinwire.app.planning.measure.compute import time_stage
from thinwire.app.planning.simulation.costs import MessageCost
from thinwire.app.tasks.base import Model
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.app.train.build import build_stages
from thinwire.app.train.place import RankPlace
from thinwire.utils.training_modes import keep_training_modes


def time_stages(
    config: Config, model: Model, place: RankPlace, target_share: float = 1.0
) -> Iterator[tuple[BuiltInStage, tuple[float, float]]]:
    """Yield this rank's stages, each with its forward and backward seconds per micro-batch.

    ``target_share`` is the share of the positions that have a target.
    """
    for stage in build_stages(config, model, place):
        rows = config.microbatch_rows
        inputs, _ = model.meta_stage_io(stage.stage_index, config.num_stages, rows)
        zeros = [
            torch.zeros_like(x, device=place.device, requires_grad=x.requires_grad) for x in inputs
        ]
        with keep_training_modes(stage):
            stage.train()
            # Without a window, the number of passes does not depend on the machine's speed.
            seconds = time_stage(stage, zeros, target_share)
        stage.zero_grad(set_to_none=True)
        yield stage, seconds


def measure_edge_costs(
    config: Config, model: Model, plan: tuple[str, str], group: dist.ProcessGroup | None
) -> list[CodingCost]:
    """Return the cost of a forward and a backward scheme on each edge.

    Edges of the same shape are measured once. ``group`` is a process group of this rank alone.
    """
    by_shape: dict[tuple[int, ...], CodingCost] = {}
    costs = []
    for edge in range(config.num_stages - 1):
        shape = tuple(model.meta_boundary(edge, config.microbatch_rows).shape)
        if shape not in by_shape:
            by_shape[shape] = measure_coding(*plan, shape, config.pipeline.microbatches, group)
        costs.append(by_shape[shape])
    return costs


def measure_side_costs(
    config: Config, model: Model, forward: str, group: dist.ProcessGroup | None
) -> list[MessageCost]:
    """Return what the model's side tensor adds to a message in the scheme ``forward``, by edge."""
    assert model.side_tensor is not None
    plan = model.side_tensor.choose_spec(forward), "raw"
    return [
        cost.edge.forward if model.has_gradients(edge) else MessageCost(0.0)
        for edge, cost in enumerate(measure_edge_costs(config, model, plan, group))
    ]
