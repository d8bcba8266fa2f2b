"""Lets the frozen layers of a stage compute with other weights, which pass a layer at a time."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models._transformers_internals import is_transposed
from thinwire.models.experts import QuantizedExperts
from thinwire.models.quantized import QuantizedLinear
from thinwire.models.shells import extend_class
from thinwire.models.stage import ModelStage
from thinwire.models.widening import autocast_input

_VALUES_AT_A_TIME = 1 << 22  # that are on the device, which is no more than a widened matrix


def list_quantized(stage: nn.Module) -> list[str]:
    """Return the names that the quantized tensors of a stage had as parameters."""
    names = []
    for path, module in stage.named_modules():
        if isinstance(module, QuantizedExperts):
            names.append(path)
        elif isinstance(module, QuantizedLinear) and path.rpartition(".")[0] not in names[-1:]:
            names.append(f"{path}.weight")
    return names


@contextlib.contextmanager
def substitute_weights(
    stage: ModelStage, names: Iterable[str], read: Callable[[str], Tensor]
) -> Iterator[None]:
    """Let a stage compute forward passes with other values for some of its weights.

    Args:
        stage: A stage with its weights, which stay where they are.
        names: The weights of linear layers of any class, and quantized projections of experts.
        read: Returns a weight by its name, on the host and in the model's own layout. It is called
            whenever the layer computes, and its result is not kept.
    """
    unloaded = stage.meta_stages[stage.stage_index]  # Its layers still have the model's layout.
    with contextlib.ExitStack() as stack:
        for name in names:
            path = name.removesuffix(".weight")
            layer: Any = stage.get_submodule(path)
            if isinstance(layer, QuantizedExperts):
                transposes = layer.is_transposed
            else:
                transposes = is_transposed(unloaded.get_submodule(path))
                stack.callback(setattr, layer, "__class__", type(layer))
                extend_class(layer, _SubstitutedLinear)
            layer.substitute = functools.partial(_read_matrices, read, name, transposes)
            stack.callback(delattr, layer, "substitute")
        yield


def _read_matrices(read: Callable[[str], Tensor], name: str, transposes: bool) -> Tensor:
    """Return a weight as [..., outputs, inputs]."""
    return read(name).mT if transposes else read(name)


class _SubstitutedLinear(nn.Module):
    """A linear layer of any class that reads its weight when it needs it."""

    substitute: Callable[[], Tensor]
    bias: Tensor | None

    @property
    def weight(self) -> Tensor:
        """The substitute in place of the layer's own weight, for models that read that."""
        is_quantized = isinstance(self, QuantizedLinear)
        own: Any = super().weight if is_quantized else self.__getattr__("weight")  # type: ignore[misc]
        return self.substitute().to(own)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, x: Tensor) -> Tensor:
        x = autocast_input(x)
        weight = self.substitute()
        slices = weight.split(max(1, _VALUES_AT_A_TIME // weight.shape[1]))
        y = torch.cat([functional.linear(x, rows.to(x)) for rows in slices], -1)
        return y if self.bias is None else y + self.bias.to(y.dtype)
