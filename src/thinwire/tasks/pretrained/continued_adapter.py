"""Reads the weights of ``lora.adapter`` as the values with which a run begins."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.config.adapter_config import MERGE
from thinwire.config.config import Config, ConfigError
from thinwire.config.model_kind import configuration_of
from thinwire.models import token_rows
from thinwire.models.cutting import base_of
from thinwire.models.files import Files, opened
from thinwire.models.stored_weights import plain_name
from thinwire.tasks.pretrained import provenance
from thinwire.tasks.pretrained.model import Pretrained
from thinwire.tasks.pretrained.trained import _ADAPTER_FILE, _PREFIX, _ROWS
from thinwire.utils.console.words import one_line


def weights(config: Config, classes: Sequence[str]) -> dict[str, Tensor]:
    """Return the first value of each tensor that the run trains, by its name in a checkpoint.

    Raises:
        ConfigError: The adapter can't be read, or a part of it would be lost.
    """
    source = config.lora.adapter
    assert source is not None
    provenance.check_adapter(source, config.model.source)
    pipeline = dataclasses.replace(config.pipeline, stages=1, cuts=None)
    run = Pretrained(dataclasses.replace(config.draft(), pipeline=pipeline), 1, classes)
    try:
        stored = _read(source)
        changes = _changes_of_rows(run, stored, source)
        return _matched(run, changes | _renamed(run.whole, stored))
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigError(f"the adapter {source}: {one_line(error)}") from None


def _read(source: str) -> dict[str, Tensor]:
    path = Files(source).find(_ADAPTER_FILE)
    if path is None:
        raise ValueError(f"it has no {_ADAPTER_FILE}; save it again with PEFT's save_pretrained")
    with opened(path) as file:
        return {name: file.get_tensor(name) for name in [*file.keys()]}


def _changes_of_rows(run: Pretrained, stored: dict[str, Tensor], source: str) -> dict[str, Tensor]:
    """Take PEFT's rows of trainable tokens out of ``stored``, and return them as changes."""
    indices: Any = configuration_of(source, "adapter_config.json").get("trainable_token_indices")
    changes: dict[str, Tensor] = {}
    seen = set()
    for path, layer in token_rows.layers_of(base_of(run.whole)):
        if layer.token_changes in seen:  # PEFT stores the rows of tied layers with the embedding.
            continue
        seen.add(layer.token_changes)
        values = torch.zeros(layer.token_changes.shape)
        changes[f"{path}.{token_rows.CHANGES}"] = values
        rows = stored.pop(f"{_PREFIX}{path}{_ROWS}", None)
        if rows is None:
            continue
        ids = indices
        if isinstance(indices, dict):
            ids = next((own for name, own in indices.items() if path.endswith(name)), None)
        known = layer.token_ids.tolist()
        if not ids or not {*ids} <= {*known} or rows.shape != (len(ids), values.shape[1]):
            raise ValueError("its trainable tokens do not fit the model, or --lora.tokens")
        before = run.base_tensor(f"{path}.weight", layer.weight)[ids]
        values[[known.index(token) for token in ids]] = rows.float() - before.float()
    return changes


def _renamed(whole: Any, stored: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors under the names, and in the layout, in which PEFT would load them."""
    import peft

    found: dict[str, Tensor] = {}

    def take(module: Any, state: dict[str, Tensor], *others: Any) -> None:
        found.update(state)
        state.clear()  # The model has no memory for them.

    with whole.register_load_state_dict_pre_hook(take), warnings.catch_warnings(action="ignore"):
        try:
            peft.set_peft_model_state_dict(whole, stored)
        except KeyError as error:
            raise ValueError(f"it lacks {error.args[0]}") from None
    return {name.removeprefix(_PREFIX): tensor for name, tensor in found.items()}


def _matched(run: Pretrained, given: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that the run trains, after checking that the others change nothing."""
    tensors = base_of(run.whole).state_dict(keep_vars=True)
    trained = run.named_tensors([run.only_stage])
    name_of = {id(tensor): name for name, tensor in trained.items()}
    values = {}
    for name, value in given.items():
        like = tensors.get(name)
        if like is None:
            raise ValueError(f"it has {name}, which is not trained here; {MERGE}")
        if like.shape != value.shape:
            raise ValueError(
                f"its {plain_name(name)} has the shape {tuple(value.shape)}, but this base and "
                f"these data need {tuple(like.shape)}; check them, or {MERGE}"
            )
        if not value.isfinite().all():
            raise ValueError(f"its {name} has values that are not finite")
        if id(like) in name_of:
            values[name_of[id(like)]] = value
        elif not _changes_nothing(run, name, value):
            raise ValueError(f"it has changed {name}, which is frozen here; {MERGE}")
    if lacking := trained.keys() - values.keys():
        raise ValueError(f"it lacks {min(lacking)}")
    return values


def _changes_nothing(run: Pretrained, name: str, value: Tensor) -> bool:
    if ".lora_" in name:  # as in a vision tower that has seen no image
        return ".lora_A." in name or not value.any()
    # PEFT saves the whole matrix beside the adapter of an embedding.
    return torch.equal(run.base_tensor(name, value).to(value.dtype), value)
