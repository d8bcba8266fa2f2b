"""Multiply tensors of half precision in float32, on CPUs without instructions for them.

torch's own loops take over ten times as long there. Weights, activations and what the backward pass
keeps stay in half precision; a matrix is wide only while it is multiplied.
"""

from __future__ import annotations

import contextlib
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import Config
from thinwire.utils._torch_internals import (
    CPU_ATTENTION,
    CPU_ATTENTION_BACKWARD,
    TorchDispatchMode,
    has_fast_cpu_products,
)

_ATEN = torch.ops.aten
_MATMUL_OPS = {
    _ATEN.mm.default,
    _ATEN.addmm.default,
    _ATEN.bmm.default,
    _ATEN.baddbmm.default,
    _ATEN.convolution.default,
    _ATEN.convolution_backward.default,
    CPU_ATTENTION,
    CPU_ATTENTION_BACKWARD,
}
_HALF_DTYPES = (torch.bfloat16, torch.float16)


def upcast_if_slow(config: Config) -> contextlib.AbstractContextManager[Any]:
    """Return a context that multiplies in float32 if the CPU is slow in half precision.

    The context does nothing under ``torch.compile``, which chooses its own kernels.
    """
    precision = config.train.precision
    has_bf16 = precision == "bf16" or config.model.dtype == "bfloat16"
    if not config.is_on_cpu or config.train.compile or not (has_bf16 or precision == "fp16"):
        return contextlib.nullcontext()
    is_fast = has_fast_cpu_products(torch.bfloat16 if has_bf16 else torch.float16)
    return contextlib.nullcontext() if is_fast else UpcastMode()  # type: ignore[no-untyped-call]


class UpcastMode(TorchDispatchMode):
    """Computes products in float32, those of the backward pass too, and rounds their results."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func not in _MATMUL_OPS or args[0].dtype not in _HALF_DTYPES:
            return func(*args, **kwargs)
        dtype = args[0].dtype
        wide_kwargs = {name: _upcast_half(x) for name, x in kwargs.items()}
        result = func(*map(_upcast_half, args), **wide_kwargs)
        if isinstance(result, Tensor):
            return result.to(dtype)
        if func is CPU_ATTENTION:  # its second result is always in float32
            return result[0].to(dtype), result[1]
        return tuple(None if x is None else x.to(dtype) for x in result)


def _upcast_half(x: Any) -> Any:
    return x.float() if isinstance(x, Tensor) and x.dtype in _HALF_DTYPES else x
