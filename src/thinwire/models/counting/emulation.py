"""Lets the meta device keep the tensors that a real one keeps, with autocast and fused kernels."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

#: The functions that autocast runs in half precision, and those that it runs in float32 on an
#: accelerator. They are the ones of torch's "Autocast Op Reference" that transformers uses.
_IN_HALF = frozenset(
    (
        *("linear", "matmul", "__matmul__", "mm", "bmm", "addmm", "baddbmm", "einsum"),
        *("conv1d", "conv2d", "conv3d", "scaled_dot_product_attention"),
    )
)
_IN_FLOAT32 = frozenset(
    (
        *("pow", "__pow__", "exp", "expm1", "log", "log1p", "rsqrt", "reciprocal", "softplus"),
        *("layer_norm", "group_norm", "norm", "normalize"),
    )
)
#: These read half precision as it is, and only return float32.
_TO_FLOAT32 = frozenset(("softmax", "log_softmax", "sum", "prod", "cumsum", "cumprod"))


@contextlib.contextmanager
def autocast_on_meta(dtype: torch.dtype | None) -> Iterator[None]:
    """Let the CPU's autocast stand for that of the meta device, which torch does not know.

    It casts to ``dtype``, or not at all. A model may switch it off for its tensors' device.
    """
    kind: Any = torch.autocast
    initialize = kind.__init__

    def initialize_for_cpu(self: Any, device_type: str, *args: Any, **kwargs: Any) -> None:
        initialize(self, "cpu" if device_type == "meta" else device_type, *args, **kwargs)

    kind.__init__ = initialize_for_cpu
    try:
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            yield
    finally:
        kind.__init__ = initialize


class EmulatedDevice(TorchFunctionMode):
    """Gives tensors on the meta device the casts and the fused kernels of a real device.

    Tensors are cast within ``autocast_on_meta``.

    Args:
        is_cpu: Whether the device is a CPU, and not an accelerator.
        fuses_attention: Whether it has a fused attention kernel.
        shares_bias: Whether all layers share the bias that attention makes of a boolean mask. It
            is then left out.
    """

    def __init__(self, is_cpu: bool, fuses_attention: bool, shares_bias: bool) -> None:
        super().__init__()
        self._is_cpu = is_cpu
        self._fuses_attention = fuses_attention
        self._shares_bias = shares_bias

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.is_autocast_enabled("cpu"):
            args, kwargs = self._autocast(getattr(func, "__name__", ""), args, kwargs)
        if func is functional.scaled_dot_product_attention and self._fuses_attention:
            return self._attend(*args, **kwargs)
        if func is functional.dropout and not self._is_cpu:
            return _drop(*args, **kwargs)
        return func(*args, **kwargs)

    def _attend(
        self, query: Tensor, key: Tensor, value: Tensor, attn_mask: Any = None, *_: Any, **__: Any
    ) -> Tensor:
        """Stand in for ``scaled_dot_product_attention``."""
        bias = None if attn_mask is None or self._shares_bias else attn_mask.to(query.dtype)
        attend: Callable[..., Tensor] = _FusedAttention.apply
        return attend(query, key, value, bias)

    def _autocast(self, name: str, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Return the arguments of the function ``name`` as autocast passes them on."""
        if name in _IN_HALF:
            dtype = torch.get_autocast_dtype("cpu")
        elif name in _IN_FLOAT32 and not self._is_cpu:
            dtype = torch.float32
        elif name in _TO_FLOAT32 and not self._is_cpu and _is_float(args[0]):
            return args, kwargs | {"dtype": kwargs.get("dtype") or torch.float32}
        else:
            return args, kwargs

        def cast(x: Any) -> Any:
            return x.to(dtype) if _is_float(x) else x

        return [*map(cast, args)], {key: cast(x) for key, x in kwargs.items()}


def _is_float(x: Any) -> bool:
    return isinstance(x, Tensor) and x.is_floating_point()


def _drop(x: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """Apply the dropout of an accelerator, which keeps a mask of one byte for each value."""
    return torch.native_dropout(x, p, True)[0] if training and p else x


class _FusedAttention(torch.autograd.Function):
    """Allocates and saves the tensors of a fused kernel, which keeps no scores."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, bias: Tensor | None) -> Tensor:
        rows, heads, positions, _ = query.shape
        size = value.shape[3]
        # In memory, the heads follow the positions.
        strides = positions * heads * size, size, heads * size, 1
        output = query.new_empty_strided((rows, heads, positions, size), strides)
        log_sums = query.new_empty(rows, heads, positions, dtype=torch.float32)
        ctx.save_for_backward(query, key, value, bias, output, log_sums)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        pairs = zip(ctx.saved_tensors, ctx.needs_input_grad, strict=False)
        return tuple(torch.empty_like(x) if is_needed else None for x, is_needed in pairs)
