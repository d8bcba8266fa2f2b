"""Lets a loaded stage whose frozen weights are in bfloat16 compute in float16 or in float32.

Its matrices keep two bytes a value either way. For float16 they are converted where they lie, and
for float32 each is wide only while it is multiplied.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models.experts import find_quantizable_experts
from thinwire.models.narrow import NarrowLinear, WidenedLinear
from thinwire.models.quantized import QuantizedLinear, find_quantizable
from thinwire.models.shells import extend_class
from thinwire.models.tracing.hollow import iter_gates
from thinwire.utils._torch_internals import tree_map_only

_HALF_DTYPES = (torch.bfloat16, torch.float16)
_VALUES_AT_A_TIME = 1 << 22


def fits_float16(stage: nn.Module) -> bool:
    """Return whether float16 holds all weights of a stage that are in bfloat16."""
    ends = [end for _, _, x in _iter_half_tensors(stage) if x.numel() for end in x.aminmax()]
    return not any(abs(float(end)) > torch.finfo(torch.float16).max for end in ends)


def convert_to_float16(stage: nn.Module) -> None:
    """Let a stage hold its weights in float16, in place. It has to run under that autocast."""
    for _, _, x in _iter_half_tensors(stage):
        _convert_in_place(x, torch.float16)
    _set_compute_dtype(stage, torch.float16)


def convert_to_float32(stage: nn.Module) -> None:
    """Let a stage with weights in bfloat16 or float16 compute in float32, in place."""
    in_blocks = find_quantizable(stage)
    experts = find_quantizable_experts(stage)
    for name, layer, x in _iter_half_tensors(stage):
        is_matrix = x.dim() == 2
        if name in experts:  # Their kernels take one dtype, and bfloat16 has the range of float32.
            _convert_in_place(x, torch.bfloat16)
            if not isinstance(layer, _Bfloat16Experts):
                extend_class(layer, _Bfloat16Experts)
        elif is_matrix and type(layer) is nn.Linear:
            layer.__class__ = WidenedLinear if name in in_blocks else NarrowLinear
        elif not (is_matrix and isinstance(layer, nn.Embedding | NarrowLinear | WidenedLinear)):
            x.data = x.data.float()
    _set_compute_dtype(stage, torch.float32)


def _iter_half_tensors(stage: nn.Module) -> Iterator[tuple[str, nn.Module, Tensor]]:
    """Yield the names, layers and tensors in half precision, without those of quantized layers."""
    for path, layer in stage.named_modules():
        if isinstance(layer, QuantizedLinear):
            tensors = [*layer.named_parameters(path)]
        else:
            tensors = [*layer.named_parameters(path, False), *layer.named_buffers(path, False)]
        yield from ((name, layer, x) for name, x in tensors if x.dtype in _HALF_DTYPES)


def _convert_in_place(x: Tensor, dtype: torch.dtype) -> None:
    """Give a tensor the other dtype of 16 bits; a copy of a head would take a gigabyte."""
    if x.dtype == dtype:
        return
    if x.is_contiguous():
        for values in x.data.view(-1).split(_VALUES_AT_A_TIME):
            values.view(dtype).copy_(values.to(dtype))
        x.data = x.data.view(dtype)
    else:
        x.data = x.data.to(dtype)


def _set_compute_dtype(stage: nn.Module, dtype: torch.dtype) -> None:
    """Tell the dtype to the layers whose results do not follow from their weights and inputs."""
    for layer in stage.modules():
        vars(layer)["compute_dtype"] = dtype
        if isinstance(layer, nn.Embedding) and not isinstance(layer, _ConvertedEmbedding):
            extend_class(layer, _ConvertedEmbedding)
    for gate in iter_gates(stage):
        gate.run.replace_bfloat16(dtype)


class _ConvertedEmbedding(nn.Module):
    """An embedding of any class, whose table may be in another dtype, or in RAM."""

    compute_dtype: torch.dtype

    def forward(self, *args: Any, **named: Any) -> Tensor:
        output: Tensor = super().forward(*args, **named)
        return output.to(self.compute_dtype)


class _Bfloat16Experts(nn.Module):
    """Fused experts of any class that compute in bfloat16 between layers in float32."""

    def forward(self, *args: Any, **named: Any) -> Any:
        args, named = cast_floats((args, named), torch.bfloat16)
        return cast_floats(super().forward(*args, **named), torch.float32)


def cast_floats(tree: Any, dtype: torch.dtype) -> Any:
    """Return a tree of tensors, with those of floating point in ``dtype``."""
    return tree_map_only(Tensor, functools.partial(_cast_float, dtype), tree)


def _cast_float(dtype: torch.dtype, x: Tensor) -> Tensor:
    if not x.is_floating_point():
        return x
    if dtype == torch.float16 and x.dim() == 4:  # A mask of attention must not become infinite.
        x = x.float().clamp(min=torch.finfo(dtype).min)
    return x.to(dtype)
