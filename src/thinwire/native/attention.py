"""Self-attention of bfloat16 tensors on a CPU with AVX-512, as in ``csrc/attention.cpp``.

torch's kernel computes masked scores too, and multiplies bfloat16 slowly unless the CPU has AMX.
This one skips them, and computes in float32. It keeps the same tensors for the backward pass.
"""

from __future__ import annotations

import ctypes
import functools
from typing import Any

import torch
from torch import Tensor

from thinwire.native import library

_LANES = 16  # The features of a head must fill whole vectors.


class _Strided(ctypes.Structure):
    _fields_ = (("values", ctypes.c_void_p), ("strides", ctypes.c_int64 * 3))


class _Arguments(ctypes.Structure):
    """The structure ``Attention`` of ``csrc/attention_types.h``."""

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("rows", "heads", "groups", "positions", "features")),
        ("is_causal", ctypes.c_int64),
        ("scale", ctypes.c_double),
        *((name, _Strided) for name in ("mask", "query", "key", "value", "output")),
        ("log_sums", ctypes.c_void_p),
        *((name, _Strided) for name in ("of_output", "of_query", "of_key", "of_value")),
    )


def is_available() -> bool:
    """Return whether this CPU has the kernel."""
    if library.library() is None:
        return False
    return bool(library.declare("tw_has_attention", ctypes.c_int)())


def can_attend(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> bool:
    """Return whether the kernel takes these arguments of ``attend``. It trusts their shapes."""
    for x in (query, key, value):
        if not (type(x) is Tensor and x.is_cpu and x.dtype == torch.bfloat16):
            return False
        if x.dim() != 4 or x.stride(3) != 1 or not x.numel():
            return False
    rows, heads, positions, features = query.shape
    groups, rest = divmod(heads, key.shape[1])
    if rest or features % _LANES:
        return False
    if not key.shape == value.shape == (rows, heads // groups, positions, features):
        return False
    if mask is None:
        return True
    shapes = [(x, y, positions, positions) for x in (1, rows) for y in (1, heads)]
    return mask.is_cpu and mask.dtype == torch.bool and mask.shape in shapes and mask.stride(3) == 1


def attend(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, is_causal: bool, scale: float
) -> Tensor:
    """Return the result of torch's ``scaled_dot_product_attention``, if ``can_attend`` allows it.

    The tensors are [rows, heads, positions, features]. Several query heads may share a key head.
    """
    if mask is not None:
        mask = mask.expand(*query.shape[:3], -1)
    output: Tensor = _Attention.apply(query, key, value, mask, is_causal, scale)  # type: ignore[no-untyped-call]
    return output


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        mask: Tensor | None,
        is_causal: bool,
        scale: float,
    ) -> Tensor:
        output = _allocate_like(query)
        log_sums = query.new_empty(query.shape[:3], dtype=torch.float32)
        ctx.is_causal = is_causal
        ctx.scale = scale
        ctx.save_for_backward(log_sums, mask, query, key, value, output)
        _run_kernel(ctx, log_sums, mask, query, key, value, output)
        return output

    @staticmethod
    def backward(ctx: Any, of_output: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        _, _, query, key, _, _ = saved
        if of_output.stride(3) != 1:
            of_output = of_output.contiguous()
        of_query, of_key, of_value = (_allocate_like(query) for _ in range(3))
        _run_kernel(ctx, *saved, of_output, of_query, of_key, of_value)
        of_key, of_value = (_add_groups(x, key.shape[1]) for x in (of_key, of_value))
        return of_query, of_key, of_value, None, None, None


def _add_groups(gradient: Tensor, key_heads: int) -> Tensor:
    """Add up the gradients of the query heads that share a key head."""
    if gradient.shape[1] == key_heads:
        return gradient
    members = gradient.float().unflatten(1, (key_heads, -1)).unbind(2)
    total: Tensor = functools.reduce(torch.add, members)  # torch's sum takes thrice as long.
    return total.to(gradient.dtype)


def _allocate_like(query: Tensor) -> Tensor:
    """Return a tensor whose heads follow the positions in memory, as models want them."""
    _, heads, positions, features = query.shape
    strides = positions * heads * features, features, heads * features, 1
    return query.new_empty_strided(query.shape, strides)


def _run_kernel(
    ctx: Any,
    log_sums: Tensor,
    mask: Tensor | None,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    *gradients: Tensor,
) -> None:
    """Run the forward pass, or with ``gradients`` the backward pass."""

    def describe(x: Tensor | None) -> _Strided:
        return _Strided() if x is None else _Strided(x.data_ptr(), x.stride()[:3])

    rows, heads, positions, features = query.shape
    arguments = _Arguments(
        *(rows, heads, heads // key.shape[1], positions, features, ctx.is_causal, ctx.scale),
        *map(describe, (mask, query, key, value, output)),
        log_sums.data_ptr(),
        *map(describe, gradients),
    )
    kernel = library.declare("tw_attend", None, ctypes.c_void_p, ctypes.c_int, ctypes.c_int)
    kernel(ctypes.byref(arguments), bool(gradients), torch.get_num_threads())
