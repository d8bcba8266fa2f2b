"""Lets the layers of PEFT compute in the dtype of the base, while they are trained in float32.

PEFT casts the input of each adapter to the dtype of its float32 matrices, and keeps that copy for
the backward pass. Here the small matrices are cast instead, and the product is scaled and added in
one operator. The parameters and their gradients stay in float32.
"""

from __future__ import annotations

import functools
from typing import Any, cast

import torch
from peft.tuners import lora
from peft.utils import ModulesToSaveWrapper
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models.bound_layers import Forward, bind_product, cast_weight, get_bound, hold_cast
from thinwire.models.quantized import QuantizedLinear
from thinwire.models.widening import autocast_dtype
from thinwire.utils._torch_internals import has_forward_hooks, own_parameters


class Linear(lora.Linear):
    """PEFT's layer with one plain adapter; in any other state it runs PEFT's own forward pass."""

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if self.disable_adapters or self.merged or args or kwargs:
            return super().forward(x, *args, **kwargs)
        if bound := get_bound(self, x, _bind_adapter):
            return bound(x)
        (name,) = self.active_adapters
        rows = x.flatten(0, -2)
        if _can_round_once(self.base_layer, rows):
            summed = self._forward_rounding_once(rows, name)
            return summed.view(*x.shape[:-1], summed.shape[-1])
        result: Tensor = self.base_layer(rows)
        down = cast_weight(self.lora_A[name].weight, result.dtype)
        up = cast_weight(self.lora_B[name].weight, result.dtype)
        low = functional.linear(self.lora_dropout[name](rows).to(result.dtype), down)
        # A linear layer does not keep its result for the backward pass, so it can be overwritten.
        result.addmm_(low, up.T, alpha=self.scaling[name])
        return result.view(*x.shape[:-1], len(up))

    def _forward_rounding_once(self, rows: Tensor, name: str) -> Tensor:
        """Let the base's product be added to the adapter's.

        Added to a result that is rounded already, any change below half its spacing would be lost.
        In bfloat16, that is half of the effect of a run's first step.
        """
        base: Any = self.base_layer
        is_quantized = isinstance(base, QuantizedLinear)
        dtype = autocast_dtype(rows) if is_quantized else base.weight.dtype
        down = cast_weight(self.lora_A[name].weight, dtype)
        up = cast_weight(self.lora_B[name].weight, dtype)
        low = functional.linear(self.lora_dropout[name](rows).to(dtype), down) * self.scaling[name]
        if is_quantized:
            return cast(Tensor, base(rows, addend=low @ up.T))
        addend = low @ up.T if base.bias is None else torch.addmm(base.bias, low, up.T)
        # On a Mac, the backward pass of ``linear`` expects a bias of one dimension.
        return torch.addmm(addend, rows, base.weight.T)


def _bind_adapter(layer: Any, x: Tensor) -> Forward | None:
    """Return the forward pass for inputs like ``x`` as three products, the base's being last."""
    base = layer.base_layer
    if layer.training or _is_wrapped(base):
        return None
    (name,) = layer.active_adapters
    dtype = autocast_dtype(x)
    width = x.shape[-1]
    add_product = bind_product(base, x.reshape(-1, width).to(dtype))
    down = hold_cast(layer.lora_A[name].weight, dtype)
    up = hold_cast(layer.lora_B[name].weight, dtype)
    if add_product is None or down is None or up is None:
        return None
    shape = *x.shape[:-1], len(up)
    bias = up.new_zeros(()) if base.bias is None else base.bias.to(dtype)
    factors = {"alpha": layer.scaling[name], "beta": int(base.bias is not None)}
    down_t = down.T
    up_t = up.T

    def forward(x: Tensor) -> Tensor:
        rows = x.reshape(-1, width)
        if rows.dtype is not dtype:  # Even a cast that does nothing takes microseconds.
            rows = rows.to(dtype)
        addend = torch.addmm(bias, torch.mm(rows, down_t), up_t, **factors)
        return add_product(addend, rows).view(shape)

    return forward


def _is_wrapped(layer: nn.Module) -> bool:
    """Return whether a call of a layer does more than the forward pass of its class."""
    return "forward" in vars(layer) or has_forward_hooks(layer)


def _can_round_once(layer: nn.Module, x: Tensor) -> bool:
    """Return whether a call of ``layer`` is only a product in 16 bits."""
    if _is_wrapped(layer):
        return False
    if type(layer) is QuantizedLinear:
        return autocast_dtype(x).itemsize == 2
    return type(layer) is nn.Linear and layer.weight.itemsize == 2


def cast_small_matrices(model: nn.Module) -> None:
    """Give the linear LoRA layers of a model the lean forward pass, in place."""
    for module in model.modules():
        if type(module) is lora.Linear:
            module.__class__ = Linear


def keep_masters(model: nn.Module) -> None:
    """Give the layers of ``modules_to_save`` float32 master weights, in place.

    PEFT copies them in the dtype of the base, where a step below half the spacing of bfloat16 is
    lost. Their inputs and outputs keep that dtype.
    """
    wrappers = [module for module in model.modules() if isinstance(module, ModulesToSaveWrapper)]
    # The dtypes are read first, since two layers may share a parameter.
    layers = [
        (layer, parameter.dtype)
        for wrapper in wrappers
        for layer in wrapper.modules_to_save.values()
        if (parameter := next(layer.parameters(), None)) is not None
        and parameter.dtype != torch.float32
    ]
    for layer, dtype in layers:
        for parameter in layer.parameters():
            parameter.data = parameter.data.float()
        if isinstance(layer, nn.Embedding):  # A few rows are cheaper to cast than the table.
            layer.register_forward_hook(functools.partial(_cast_output, dtype))
        else:
            layer.register_forward_pre_hook(functools.partial(_use_casts, dtype))
            layer.register_forward_hook(_use_masters, always_call=True)


def _cast_output(dtype: torch.dtype, layer: nn.Module, inputs: Any, output: Tensor) -> Tensor:
    return output.to(getattr(layer, "compute_dtype", dtype))


def _use_casts(dtype: torch.dtype, layer: nn.Module, inputs: Any) -> None:
    """Replace the parameters for one call, as ``torch.func.functional_call`` does.

    Unlike that function, a hook also runs when activation checkpointing repeats the call.
    """
    dtype = getattr(layer, "compute_dtype", dtype)  # The stage may have been converted.
    for module in layer.modules():
        parameters = own_parameters(module)
        vars(module)["_masters"] = dict(parameters)
        casts = {n: cast_weight(p, dtype) for n, p in parameters.items() if p is not None}
        parameters.update(casts)


def _use_masters(layer: nn.Module, inputs: Any, output: Any) -> None:
    for module in layer.modules():
        own_parameters(module).update(vars(module).pop("_masters", {}))
