"""Finds the trained parameters that several stages of a pretrained model share."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.tasks.base import TiedParameter, filter_cross_rank_ties
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.stage import ModelStage
from thinwire.models.tables import only_looks_up


def find_ties(
    stages: Sequence[ModelStage], embedding_names: Collection[str]
) -> list[TiedParameter]:
    """Return the ties of all ``stages`` of a model, whose input embeddings have these names."""
    owners: dict[str, list[int]] = {}
    shapes: dict[str, tuple[int, ...]] = {}
    for stage in stages:
        for name, parameter in stage.tied.items():
            owners.setdefault(name, []).append(stage.stage_index)
            shapes[name] = tuple(parameter.shape)
    ties = []
    for name, indices in owners.items():
        is_looked_up = name in embedding_names and _is_looked_up(name, stages, indices)
        ties.append(TiedParameter(name, shapes[name], tuple(indices), is_looked_up))
    return ties


def _is_looked_up(name: str, stages: Sequence[ModelStage], indices: Sequence[int]) -> bool:
    """Return whether a tied parameter is a table of tokens in all its stages but the last."""
    if indices[0] != 0:
        return False
    return all(only_looks_up(stages[index], name) for index in indices[:-1])


def refuse_cross_rank_ties(ties: Sequence[TiedParameter], config: Config) -> None:
    """Refuse local steps if a weight that is trained has copies on several ranks."""
    if not filter_cross_rank_ties(config, ties):
        return
    setting = "--gradients" if config.parallel.sync_every is None else "--parallel.sync-every"
    which = ""
    if config.lora.tokens is not None:
        names = Tokenizer.from_config(config).hf.convert_ids_to_tokens(config.lora.token_ids)
        which = f" for {', '.join(map(str, names))}"
    raise ConfigError(
        f"{config.model.path} has weights{which} that are tied across pipeline ranks, and "
        f"local steps would make their copies diverge; leave out {setting}"
    )
