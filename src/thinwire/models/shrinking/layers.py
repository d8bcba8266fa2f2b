"""Layers with fewer channels, or in two factors, and the layout that says so of a whole model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import is_transposed
from thinwire.models.shells import make_shell
from thinwire.utils._torch_internals import BatchNorm

LAYOUT = "thinwire_layout"  # its name in a config.json
#: The inputs, outputs and rank of each changed module. The rank is 0 if it is not decomposed.
LayerSizes = Mapping[str, Sequence[int]]
CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


def is_matrix(layer: Any) -> bool:
    """Return whether a module is a plain layer that multiplies by one matrix."""
    is_dense = type(layer) in CONVOLUTIONS and layer.groups == 1
    return is_dense or type(layer) is nn.Linear or is_transposed(layer)


def is_channelwise(layer: Any) -> bool:
    """Return whether a module with weights treats each channel by itself."""
    if type(layer) in CONVOLUTIONS:
        return bool(1 < layer.groups == layer.in_channels == layer.out_channels)
    return isinstance(layer, BatchNorm)


def get_weight(layer: Any) -> Tensor:
    """Return the weight as [outputs, inputs, …]."""
    weight: Tensor = layer.weight.detach()
    return weight.T if is_transposed(layer) else weight


def get_sizes(layer: Any) -> list[int]:
    """Return the entry of a module in a layout."""
    if isinstance(layer, nn.Sequential):
        (inputs, rank, _), (_, outputs, _) = map(get_sizes, layer)
        return [inputs, outputs, rank]
    if is_channelwise(layer):
        return [getattr(layer, "num_features", 0) or layer.groups] * 2 + [0]
    return [*get_weight(layer).shape[1::-1], 0]


def narrow_layer(layer: Any, inputs: Any = slice(None), outputs: Any = slice(None)) -> nn.Module:
    """Return a copy of a layer with the channels that two indices select."""
    if is_matrix(layer):
        bias = None if layer.bias is None else layer.bias[outputs]
        return _build(layer, get_weight(layer)[outputs][:, inputs], bias)
    new = make_shell(layer)
    for name, tensor in layer.state_dict(keep_vars=True).items():
        if tensor.dim():
            part, is_learned = tensor.detach()[outputs].clone(), isinstance(tensor, nn.Parameter)
            setattr(new, name, nn.Parameter(part, tensor.requires_grad) if is_learned else part)
            for size in {"num_features", "in_channels", "out_channels", "groups"} & {*vars(new)}:
                setattr(new, size, len(part))
    return new


def factor_layer(layer: Any, first: Tensor, second: Tensor) -> nn.Sequential:
    """Return two layers that multiply by ``second @ first`` where ``layer`` has its weight."""
    _, inputs, *kernel = get_weight(layer).shape
    return nn.Sequential(
        _build(layer, first.reshape(-1, inputs, *kernel), None),
        _build(layer, second.reshape(*second.shape, *[1] * len(kernel)), layer.bias, slides=False),
    )


def _build(layer: Any, weight: Tensor, bias: Tensor | None, slides: bool = True) -> nn.Module:
    outputs, inputs, *kernel = weight.shape
    if kernel:
        names = ("stride", "padding", "dilation", "padding_mode") if slides else ()
        options = {name: getattr(layer, name) for name in names}
        new = type(layer)(inputs, outputs, tuple(kernel), bias=False, device="meta", **options)
    else:
        new = nn.Linear(inputs, outputs, bias=False, device="meta")
    for name, x in (("weight", weight), ("bias", bias)):
        if x is not None:
            value = x.detach().to(layer.weight).clone(memory_format=torch.contiguous_format)
            setattr(new, name, nn.Parameter(value, getattr(layer, name).requires_grad))
    return new.train(layer.training)  # type: ignore[no-any-return]


def apply_layout(model: nn.Module, layout: LayerSizes) -> None:
    """Reshape the layers of a model in place, so that it can load its shrunk copy's state dict.

    The new layers hold placeholder weights until the state dict is loaded.

    Args:
        model: A model with the original architecture.
        layout: The ``layout`` of the result of ``collaborative_compress``. It maps the name of each
            changed module to ``[inputs, outputs, rank]``, where a rank of 0 means that the module
            is not decomposed.

    Raises:
        ValueError: The layout belongs to another model.

    Example::

        shrunk = tw.collaborative_compress(model, 0.5, loader)
        tw.apply_layout(model, shrunk.layout)
        model.load_state_dict(shrunk.model.state_dict())
    """
    for name, entry in layout.items():
        try:
            inputs, outputs, rank = entry
            layer = narrow_layer(model.get_submodule(name), slice(inputs), slice(outputs))
            if rank:
                weight = get_weight(layer).flatten(1)
                layer = factor_layer(layer, weight[:rank], weight[:, :rank])
            if get_sizes(layer) != [*entry]:
                raise ValueError
        except (AttributeError, TypeError, ValueError, RuntimeError):
            raise ValueError(f"the layout of '{name}', {entry}, does not fit this model") from None
        model.set_submodule(name, layer)
