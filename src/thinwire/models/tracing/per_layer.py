"""Lets each stage compute the per-layer embeddings of its own blocks, instead of receiving them.

Before its first block, such a model computes a wide tensor from a table and from the embedding, and
gives each block a few of its columns. A trial without weights shows which block reads which. Later
stages then get the embedding and the token ids, and repeat the modules before the first block. Of
the frozen ones that compute columns, they hold only the weights for their own blocks.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models.columns import keep_columns, output_width
from thinwire.models.shells import make_shell
from thinwire.models.tracing.cut_search import Blueprint
from thinwire.models.tracing.hollow import (
    Crossing,
    Cut,
    EndOfStage,
    Form,
    Gate,
    Run,
    Section,
    alter_ghost,
)
from thinwire.models.tracing.inputs import ModelInputs
from thinwire.utils._torch_internals import (
    forget_forward_hooks,
    forward_hooks,
    get_children,
    tree_leaves,
    tree_map_only,
)


@dataclasses.dataclass(frozen=True)
class PerLayerEmbeddings:
    """The modules that a model calls before its first block, and who reads their columns.

    Attributes:
        embedding: The output of the input embedding, which crosses the cuts, in this ``form``.
        repeated: The other calls before the first block.
        table: The name of the per-layer table.
        columns: For the table and each layer like it, the columns that each later call reads.
    """

    embedding: Crossing
    form: Form
    repeated: frozenset[int]
    table: str
    columns: Mapping[str, Mapping[int, range]]

    def shorten(self, cut: Cut, positions: int) -> Cut:
        """Return ``cut`` with the embedding and the ids in place of what follows from them.

        ``positions`` is the number of tokens in the examples of the model.
        """
        forms = {c: form for c, form in cut.crossings.items() if c.call not in self.repeated}
        if len(forms) == len(cut.crossings):
            return cut
        forms[self.embedding] = self.form
        values = positions * sum(form.width for form in forms.values())
        return dataclasses.replace(
            cut, crossings=forms, values=values, inputs=(0,), repeated=self.repeated
        )

    def is_frozen(self, model: nn.Module, name: str) -> bool:
        """Return whether one of the layers in ``columns`` has a frozen weight."""
        layer = _unwrap(model.get_submodule(name))
        return output_width(layer) is not None and not layer.weight.requires_grad

    def _read_columns(self, name: str, calls: range) -> range:
        """Return the columns of a layer's output that some ``calls`` read."""
        parts = [part for call, part in self.columns[name].items() if call in calls]
        start = min((part.start for part in parts), default=0)
        return range(start, max((part.stop for part in parts), default=0))

    def count_parameters(self, model: nn.Module, calls: range) -> int:
        """Return the number of frozen parameters for the columns that some ``calls`` read."""
        count = 0
        for name in self.columns:
            if self.is_frozen(model, name):
                layer = _unwrap(model.get_submodule(name))
                per_column = layer.weight.numel() // output_width(layer)
                count += per_column * len(self._read_columns(name, calls))
        return count

    def trim_stage(self, stage: nn.Module, section: Section, calls: Sequence[str]) -> None:
        """Drop the frozen weights of other stages' columns, without changing the whole model."""
        if section.begin is not None and not section.begin.repeated:
            return
        own = range(section.first, len(calls) if section.end is None else section.end.call)
        for name in self.columns:
            if not self.is_frozen(stage, name):
                continue
            layer: Any = stage.get_submodule(name)  # Each stage has its own copy of a gated module.
            if hasattr(layer, "base_layer"):
                # Each stage keeps the whole adapter, whose gradients are summed like tied ones.
                get_children(layer)["base_layer"] = make_shell(layer.base_layer)
            keep_columns(_unwrap(layer), self._read_columns(name, own))
        if section.begin is None:
            _send_after_hooks(stage.get_submodule(calls[self.embedding.call]), self.embedding)


def _send_after_hooks(embedding: nn.Module, crossing: Crossing) -> None:
    """Let the embedding cross as its hooks leave it; they add noise and the rows of new tokens."""
    hooks = [*forward_hooks(embedding), functools.partial(_note_embedding, crossing)]
    forget_forward_hooks(embedding)  # The whole model shares them.
    for hook in hooks:
        embedding.register_forward_hook(hook)


def _note_embedding(crossing: Crossing, embedding: Any, inputs: Any, output: Tensor) -> None:
    # Activation checkpointing asks for the gradient of a frozen embedding, which is not sent.
    learns = any(p.requires_grad for p in embedding.parameters())
    embedding.forward.run.note(crossing, output if learns else output.detach())


def _unwrap(layer: nn.Module) -> Any:
    """Return the layer that PEFT has wrapped, or else ``layer``."""
    return getattr(layer, "base_layer", layer)


def find_per_layer_embeddings(
    model: Any, blueprint: Blueprint, inputs: ModelInputs
) -> PerLayerEmbeddings | None:
    """Return the per-layer embeddings of a model of the transformers library, if it has some."""
    calls = blueprint.calls
    crossings = {c: form for cut in blueprint.cuts for c, form in cut.crossings.items()}
    if inputs.are_texts != [True] or any(form.input != 0 for form in crossings.values()):
        return None
    first = next((call for call, name in enumerate(calls) if blueprint.blocks[name]), 0)
    modules = [model.get_submodule(name) for name in calls[:first]]
    tables = [call for call, x in enumerate(modules) if isinstance(_unwrap(x), nn.Embedding)]
    if len(tables) != 2 or len({*calls[:first]}) < first:
        return None
    embedding, table = tables
    is_sent = any(crossing.call == table for crossing in crossings)
    if not is_sent or modules[embedding] is not model.get_input_embeddings():
        return None
    widths = [output_width(_unwrap(module)) for module in modules]
    if widths[table] is None:
        return None
    repeated = frozenset(range(first)) - {embedding}
    alike = {call for call in repeated if widths[call] == widths[table]}
    trial = _ColumnTrial(calls, repeated, alike)
    try:
        with torch.inference_mode(False), torch.enable_grad():
            blueprint.run(trial, inputs.make_placeholders())
    except (RuntimeError, IndexError):  # A module can't compute with arbitrary weights.
        return None
    columns = {
        calls[call]: parts
        for call, parts in trial.columns.items()
        if _is_partition(parts, widths[table] or 0)
    }
    if calls[table] not in columns:
        return None
    form = Form((0, 1, 2), 0, (_unwrap(modules[embedding]).embedding_dim,))
    return PerLayerEmbeddings(Crossing(embedding, 0), form, repeated, calls[table], columns)


def _is_partition(parts: Mapping[int, range], width: int) -> bool:
    """Return whether several calls read all columns between them, and none the same as another."""
    ordered = sorted(parts.values(), key=lambda part: part.start)
    follow = all(left.stop == right.start for left, right in itertools.pairwise(ordered))
    return len(ordered) > 1 and follow and sum(map(len, ordered)) == width


class _ColumnTrial(Run):
    """A pass without weights that finds the columns of some layers which each later call reads.

    The ``repeated`` calls compute with arbitrary weights, and all others return noise. Those of the
    ``layers`` have one number for each column, whose gradient shows whether a call depends on it.
    """

    def __init__(self, calls: Sequence[str], repeated: frozenset[int], layers: set[int]) -> None:
        super().__init__(calls, Section(), is_hollow=True)
        self.columns: dict[int, dict[int, range]] = {call: {} for call in layers}
        self._computed = repeated
        self._last = len(calls) - 1
        self._markers: dict[int, Tensor] = {}
        self._random = torch.Generator().manual_seed(0)

    def on_return(self, gate: Gate, call: int, args: Any, named: Any) -> Any:
        if call in self.columns:
            return self._mark_columns(gate, call, args[0])
        if call in self._computed:
            return alter_ghost(gate.ghost, _make_ones)(*args, **named)
        self._note_columns(call, tree_leaves((args, named)))
        if call == self._last:  # The logits are not needed.
            raise EndOfStage
        return tree_map_only(Tensor, self._draw_like, super().on_return(gate, call, args, named))

    def _mark_columns(self, gate: Gate, call: int, x: Tensor) -> Tensor:
        layer: Any = alter_ghost(_unwrap(gate.ghost), _make_ones)
        marker = self._draw_like(torch.empty(output_width(layer) or 0, dtype=layer.weight.dtype))
        self._markers[call] = marker.requires_grad_()
        if not isinstance(layer, nn.Embedding):
            return marker.expand(*x.shape[:-1], -1).clone()
        # A table runs its own forward, which may mix columns, with the marker as its only row.
        vars(layer).update(weight=marker[None], padding_idx=None)
        output: Tensor = layer(torch.zeros_like(x))
        return output

    def _note_columns(self, call: int, arguments: Sequence[Any]) -> None:
        tensors = [x for x in arguments if isinstance(x, Tensor) and x.requires_grad]
        if not tensors or not self._markers:
            return
        gradients = torch.autograd.grad(
            tensors,
            [*self._markers.values()],
            [self._draw_like(x) for x in tensors],
            retain_graph=True,
            materialize_grads=True,
        )
        for layer, gradient in zip(self._markers, gradients, strict=True):
            read = gradient.nonzero().flatten().tolist()
            if read:
                self.columns[layer][call] = range(read[0], read[-1] + 1)

    def _draw_like(self, x: Tensor) -> Tensor:
        """Return positive noise, in which no sum of gradients cancels."""
        if not x.is_floating_point():
            return x
        return (1 + torch.rand(x.shape, generator=self._random)).to(x.dtype)


def _make_ones(x: Tensor) -> Tensor:
    """Return ones of the shape of ``x`` that take no memory."""
    return torch.ones((), dtype=x.dtype).expand(x.shape)
