"""Frozen embeddings and linear layers that hold only some columns of their output.

Such a layer returns zeros in the other columns. Its parameter is named after the part that it is of
the whole weight, as ``weight[:,0:256]``, so that no name stands for different values in two stages.
"""

from __future__ import annotations

import re
from typing import Any

from torch import Tensor, nn
from torch.nn import functional

from thinwire.models.shells import extend_class
from thinwire.utils._torch_internals import own_parameters

_PART = re.compile(r"\[(:,)?(\d+):(\d+)\]$")


def whole_name(name: str) -> str:
    """Return the name of the model's tensor that a stage's tensor is, or is a part of."""
    return _PART.sub("", name)


def take_part(name: str, whole: Tensor) -> Tensor:
    """Return a view of the values that a stage's tensor has of the model's ``whole`` tensor."""
    match = _PART.search(name)
    if match is None:
        return whole
    part = slice(int(match[2]), int(match[3]))
    return whole[:, part] if match[1] else whole[part]


def output_width(layer: Any) -> int | None:
    """Return the columns of a layer's output, or None if ``keep_columns`` can't take the layer."""
    if isinstance(layer, nn.Embedding) and layer.max_norm is None:
        return layer.embedding_dim
    is_plain = type(layer) is nn.Linear  # A subclass may do more than multiply.
    if is_plain and layer.bias is None:
        return int(layer.out_features)
    return None


def keep_columns(layer: Any, columns: range) -> None:
    """Let a frozen layer drop the weights of all but some ``columns`` of its output, in place."""
    rows = ":," if isinstance(layer, nn.Embedding) else ""
    name = f"weight[{rows}{columns.start}:{columns.stop}]"
    layer.part_name = name
    layer.margins = columns.start, (output_width(layer) or 0) - columns.stop
    whole: Any = own_parameters(layer).pop("weight")
    layer.register_parameter(name, nn.Parameter(take_part(name, whole), requires_grad=False))
    extend_class(layer, _SomeColumns)


class _SomeColumns(nn.Module):
    """A layer of any class after ``keep_columns``."""

    part_name: str
    margins: tuple[int, int]  # the columns that it lacks before and after its own

    @property
    def weight(self) -> Any:
        return getattr(self, self.part_name)

    def forward(self, *args: Any, **named: Any) -> Tensor:
        return functional.pad(super().forward(*args, **named), self.margins)
