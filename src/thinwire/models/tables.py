"""Finds the frozen embedding tables of a model, and keeps them in RAM beside an accelerator.

A pass reads only one row of such a table for each token. The rows are looked up on the CPU and
uploaded. All arithmetic stays on the accelerator, so the results keep their bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from thinwire.models.columns import whole_name
from thinwire.models.registry import find_adapter
from thinwire.models.shells import extend_class
from thinwire.models.stage import ModelStage
from thinwire.models.tracing.watched import Watched
from thinwire.utils import devices
from thinwire.utils._torch_internals import own_parameters


def find_token_tables(model: Any) -> list[nn.Embedding]:
    """Return the input embedding of a model, followed by its other tables with a row for each
    token, such as per-layer embeddings and those of n-grams."""
    try:
        embedding = model.get_input_embeddings()
    except NotImplementedError:
        return []
    embedding = getattr(embedding, "base_layer", embedding)  # PEFT may have wrapped it.
    if not isinstance(embedding, nn.Embedding):
        return []
    others = {
        name: layer
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Embedding) and layer is not embedding
        # A table may lack the rows of special tokens.
        if 2 * layer.num_embeddings > embedding.num_embeddings
    }
    # The registered architectures have no other tables of tokens.
    adapter = find_adapter(model) if others else None
    if not isinstance(adapter, Watched):
        return [embedding]
    # A model reads the weight of a table that it never calls, instead of looking rows up.
    return [embedding, *(layer for name, layer in others.items() if adapter.is_called(name))]


def input_embedding_names(model: Any) -> set[str]:
    """Return the first names of the parameters in the input embedding, and in PEFT's copy of it."""
    try:
        own = set(map(id, model.get_input_embeddings().parameters()))
    except (NotImplementedError, AttributeError):  # The model reads no tokens.
        return set()
    return {name for name, parameter in model.named_parameters() if id(parameter) in own}


def only_looks_up(stage: ModelStage, name: str) -> bool:
    """Return whether a stage has the parameter ``name`` only as the weight of embedding layers."""
    for path, _ in stage.named_parameters(remove_duplicate=False):
        if stage.first_names.get(path, path) != name:
            continue
        parent, _, last = path.rpartition(".")
        layer = stage.get_submodule(parent)
        # With a max_norm, a lookup changes the rows.
        if not (isinstance(layer, nn.Embedding) and last == "weight" and layer.max_norm is None):
            return False
    return True


def table_weights(model: Any) -> set[str]:
    """Return the names of the frozen weights of token tables."""
    tables = find_token_tables(model)
    return {
        f"{name}.weight"
        for name, layer in model.named_modules(remove_duplicate=False)
        if layer in tables and not layer.weight.requires_grad
    }


def find_offloadable(stages: Sequence[ModelStage], tables: set[str]) -> set[str]:
    """Return the names in ``named_tensors`` of those ``tables`` that ``stages`` only look rows up
    in. A table that is also the head of one of these stages is needed on the device."""
    looked_up = set()
    multiplied = set()
    for stage in stages:
        for name in stage.state_dict():
            first = stage.first_names.get(name, name)
            if whole_name(name) in tables:
                looked_up.add(first)
            else:
                multiplied.add(first)
    return looked_up - multiplied


def keep_in_ram(stage: ModelStage, tables: set[str]) -> None:
    """Let a stage keep these offloadable tables on the CPU wherever it is moved.

    A table stays in the state dict, but is no longer among the parameters, since those tell other
    code on which device a stage computes.
    """
    for name, table in stage.state_dict(keep_vars=True).items():
        if stage.first_names.get(name, name) not in tables:
            continue
        path, _, last = name.rpartition(".")
        layer = stage.get_submodule(path)
        own_parameters(layer).pop(last, None)  # It is gone if another stage shares the layer.
        vars(layer).update({last: table, "table_name": last})
        layer.register_buffer("device_marker", torch.empty(0), persistent=False)
        if not isinstance(layer, _InRam):
            extend_class(layer, _InRam)


class _InRam(nn.Module):
    """An embedding of any class after ``keep_in_ram``."""

    device_marker: Tensor  # It has no values, and moves with the stage.
    table_name: str

    def state_dict(self, *args: Any, **named: Any) -> Any:
        state = super().state_dict(*args, **named)
        state[named.get("prefix", "") + self.table_name] = getattr(self, self.table_name)
        return state

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, *args: Any, **named: Any) -> Any:
        with _LookupInRam(self.weight, self.device_marker.device):
            return super().forward(*args, **named)


class _LookupInRam(TorchFunctionMode):
    """Moves only the lookup to the CPU, and not the scaling or the norm that some classes add."""

    def __init__(self, table: Any, device: torch.device) -> None:
        super().__init__()
        self._table = table
        self._device = device

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not functional.embedding or args[1] is not self._table:
            return func(*args, **(kwargs or {}))
        ids, *others = args
        return devices.upload(func(ids.cpu(), *others, **(kwargs or {})), self._device)
