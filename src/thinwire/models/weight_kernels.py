"""Launches the Triton programs for quantized weights, without a wait for the device.

``parts`` are the buffers of a ``QuantizedLinear``, or with ``chosen`` their stacks. Only the
matrices that ``chosen`` names are then read. Each launch writes only its argument ``out``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models.widening import Parts, empty_parts, get_group, mxfp4_levels, nf4_levels
from thinwire.native import triton_launch
from thinwire.utils import devices

# Four warps take 8 values a thread from each row. Several rows keep enough loads in flight, and
# share the token's values.
_WIDTH = 1024
_WIDENED_ROWS = 4
_MULTIPLIED_ROWS = 8
_ALIGNMENT = 16  # bytes
#: Takes a contiguous ``addend`` [tokens, outputs], which it may overwrite, and ``rows``
#: [tokens, inputs] of the same dtype. It returns the addend plus the rows' product with a weight.
AddProduct = Callable[[Tensor, Tensor], Tensor]


def widen(parts: Parts, dtype: torch.dtype, chosen: Tensor | None = None) -> Tensor:
    """Return the values of ``widening.widen_by_torch``, from one launch."""
    arguments = _describe_parts(parts, chosen)
    outputs = arguments["outputs"]
    inputs = arguments["groups"] * arguments["GROUP"]
    stack = () if chosen is None else chosen.shape
    out = parts.codes.new_empty((*stack, outputs, inputs), dtype=dtype)
    count = -(-outputs // _WIDENED_ROWS) * -(-inputs // _WIDTH) * (len(out) if stack else 1)
    with triton_launch.use_device(out.device):
        triton_launch.launch(
            "widen_weights", count, _WIDTH, out=out, ROWS=_WIDENED_ROWS, **arguments
        )
    return out


def multiply(
    x: Tensor, parts: Parts, addend: Tensor | None = None, chosen: Tensor | None = None
) -> Tensor:
    """Return ``addend`` plus the product of each row of ``x`` with its matrix, rounded once."""
    arguments = _describe_parts(parts, chosen)
    outputs = arguments["outputs"]
    if missing := -x.shape[-1] % arguments["GROUP"]:
        x = functional.pad(x, (0, missing))
    x = _align(x)
    out = x.new_empty((*x.shape[:-1], outputs))
    tokens = out.numel() // outputs
    with triton_launch.use_device(out.device):
        triton_launch.launch(
            "multiply_codes",
            tokens * -(-outputs // _MULTIPLIED_ROWS),
            _WIDTH,
            fuses=True,
            x=x,
            addend=_make_empty(x.device, x.dtype) if addend is None else addend.contiguous(),
            has_addend=int(addend is not None),
            out=out,
            tokens=tokens,
            ROWS=_MULTIPLIED_ROWS,
            **arguments,
        )
    return out


def bind(parts: Parts, like: Tensor) -> AddProduct | None:
    """Return ``multiply`` for rows ``like`` these, which runs on the current device.

    It is None if the rows would need padding.
    """
    arguments = _describe_parts(parts, None)
    if like.shape[-1] % arguments["GROUP"]:
        return None
    launch = triton_launch.bind(
        "multiply_codes",
        len(like) * -(-arguments["outputs"] // _MULTIPLIED_ROWS),
        _WIDTH,
        ("x", "addend", "out"),
        fuses=True,
        has_addend=1,
        tokens=len(like),
        ROWS=_MULTIPLIED_ROWS,
        **arguments,
    )

    def add_product(addend: Tensor, rows: Tensor) -> Tensor:
        out = torch.empty_like(addend)  # Several threads read each value of the addend.
        launch(_align(rows), addend, out)
        return out

    return add_product


def _align(x: Tensor) -> Tensor:
    if x.is_contiguous() and not x.data_ptr() % _ALIGNMENT:
        return x
    return x.clone(memory_format=torch.contiguous_format)


def wrap_unquantized(weight: Tensor) -> Parts:
    """Return a matrix in bfloat16 as int8 whose columns are all outliers, for ``multiply``."""
    no_groups = empty_parts((len(weight), 0), "int8", str(weight.device))
    columns = torch.arange(weight.shape[1], device=weight.device)
    return Parts(no_groups["codes"], no_groups["scales"], columns, weight)


def _describe_parts(parts: Parts, chosen: Tensor | None) -> dict[str, Any]:
    """Return the arguments that both programs have."""
    codes, scales, columns, outliers = (part.contiguous() for part in parts)
    group = get_group(codes)
    outputs, groups, nbytes = codes.shape[-3:]
    device = codes.device
    return {
        "codes": codes,
        "scales": scales,
        "columns": columns,
        "outliers": outliers,
        "levels": _upload_levels(device, scales.dtype),
        "chosen": _make_empty(device, torch.int64) if chosen is None else chosen.contiguous(),
        "is_stack": int(chosen is not None),
        "outputs": outputs,
        "groups": groups,
        "outlier_count": columns.shape[-1],
        "BITS": 8 * nbytes // group,
        "GROUP": group,
        "WIDTH": _WIDTH,
    }


@functools.cache
def _upload_levels(device: torch.device, scale_dtype: torch.dtype) -> Tensor:
    return devices.upload(mxfp4_levels() if scale_dtype == torch.uint8 else nf4_levels(), device)


@functools.cache
def _make_empty(device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return what replaces an absent tensor, since Triton would compile again for None."""
    return torch.empty(0, dtype=dtype, device=device)
