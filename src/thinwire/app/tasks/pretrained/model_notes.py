"""Writes the notes about a pretrained model that a run prints before it begins."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.app.config.config import Config
from thinwire.app.tasks.base import Model, list_stages
from thinwire.app.tasks.pretrained.flattening import describe_obstacle
from thinwire.models.flattening.trial import Flattening
from thinwire.models.stage import ModelStage
from thinwire.utils.console.words import Detail
from thinwire.utils.units import bytes_text


def list_notes(
    model: Model,
    config: Config,
    first_stage: ModelStage,
    flattening: Flattening,
    towers: Sequence[str],
) -> list[str]:
    """Return the ``notes`` of a pretrained ``model``."""
    notes = []
    if obstacle := describe_obstacle(flattening, config):
        notes.append(obstacle)
    if towers:
        notes.append("only the language model is trained; an export keeps the vision tower")
    if routers := first_stage.routers:
        note = (
            f"the routers' load-balancing loss is added with a weight of "
            f"{routers.coefficient:g}, and logged separately as aux_loss"
        )
        notes.append(Detail(note))
    if config.train.offload_embeddings:
        notes.append(_describe_tables_in_ram(model, config))
    return notes


def _describe_tables_in_ram(model: Model, config: Config) -> str:
    if config.is_on_cpu:
        return "--train.offload-embeddings has no effect on a CPU, which has all weights in RAM"
    size = 0
    for rank in range(config.ranks):
        size += model.estimate_table_size(list_stages(config, rank))
    if size:
        return f"frozen embeddings of {bytes_text(size)} stay in RAM, to save GPU memory"
    return (
        "--train.offload-embeddings has no effect, since the embedding is trained, or is also "
        "the head of its process"
    )
