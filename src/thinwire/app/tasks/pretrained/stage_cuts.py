"""Cuts a pretrained model into the stages that a run's settings ask for."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from torch import nn

from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.app.tasks import cuts
from thinwire.app.tasks.base import is_averaging_weights
from thinwire.models import find_adapter, split
from thinwire.models.adapter import Adapter
from thinwire.models.cutting import Balance
from thinwire.models.shells import edit_copy
from thinwire.models.stage import ModelStage
from thinwire.models.tracing.watched import Watched
from thinwire.utils.console.errors import blame


def cut_stages(
    model: nn.Module, adapter: Adapter, towers: Sequence[str], config: Config
) -> list[ModelStage]:
    """Return the stages of ``model``, without the submodules that ``towers`` names."""
    if isinstance(adapter, Watched) and _splits_per_layer_embeddings(config):
        adapter = adapter.split_per_layer_embeddings(model)
    trained = edit_copy(model, dict.fromkeys(towers)) if towers else model
    with blame("--pipeline.stages", ValueError):
        balance = _blocks_per_stage(model, config)
        return split(trained, config.num_stages, balance, adapter=adapter)


def add_router_loss(stages: Sequence[ModelStage], config: Config) -> None:
    """Add the load-balancing loss of a mixture of experts."""
    if KINDS[config.model.kind] != CAUSAL:
        return
    try:
        for stage in stages:
            stage.balance_routers(config.train.router_loss)
    except ValueError as error:
        raise ConfigError(f"--train.router-loss: {error}; leave the setting out") from None
    if stages[0].routers and config.train.optimizer.startswith("halp"):
        raise ConfigError(
            "halp needs a loss that adds up over samples, which the load-balancing loss of a "
            "mixture of experts does not; set --train.router-loss 0"
        )


def _blocks_per_stage(model: nn.Module, config: Config) -> Balance:
    """Return the number of blocks in each stage if cuts were named, or else ``"params"``."""
    if config.pipeline.cuts is None:
        return "params"
    ends = cuts.stage_ends(config, find_adapter(model).pieces(model))
    return [stop - first for first, stop in itertools.pairwise((0, *ends))]


def _splits_per_layer_embeddings(config: Config) -> bool:
    """Return whether the stages of a run hold the per-layer embeddings of their own blocks."""
    # Without adapters, a checkpoint has the whole table under one name.
    is_possible = config.lora.rank is not None and config.num_stages > 1
    # Stages repeat the layers beside the table, whose adapters would diverge in local steps.
    return is_possible and not is_averaging_weights(config)
