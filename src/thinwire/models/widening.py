"""Widens whole quantized matrices on an accelerator, straight to the dtype of the product.

The values are those of the CPU's float32, rounded once. Only the subnormal values of NF4 in float16
are rounded twice. A kernel has to give the same bits; see ``kernel_choice``.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Sequence
from statistics import NormalDist
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.native import nibbles
from thinwire.utils import devices
from thinwire.utils.weight_formats import COLUMNS_AN_OUTLIER, FORMATS, MXFP4

_OUTERMOST = 1 - (1 / 30 + 1 / 32) / 2  # the quantile of the largest level
_MANTISSA = 0x7F  # these bits of a bfloat16
_FORMS = {layout.group * layout.width // 8: name for name, layout in FORMATS.items()}  # by bytes
Levels = Callable[[], Tensor]  # returns the values of the 16 codes of four bits


class Parts(NamedTuple):
    """The buffers of a ``QuantizedLinear``, or the stacked buffers of several."""

    codes: Tensor
    scales: Tensor
    columns: Tensor
    outliers: Tensor

    def select(self, chosen: Tensor | None) -> Parts:
        """Return a copy of the chosen matrices of a stack, or without a choice these buffers."""
        return self if chosen is None else Parts(*(x.index_select(0, chosen) for x in self))


def empty_parts(shape: Sequence[int], form: str, device: str = "meta") -> dict[str, Tensor]:
    """Return the buffers for matrices of ``shape``, [..., outputs, inputs], without values."""
    *stack, outputs, inputs = shape
    layout = FORMATS["nf4" if form == MXFP4 else form]
    groups = -(-inputs // layout.group)
    columns = 0 if form == MXFP4 else inputs // COLUMNS_AN_OUTLIER  # MXFP4 rounds nothing.
    dtype = torch.int8 if layout.width == 8 else torch.uint8
    empty = functools.partial(torch.empty, *stack, device=device)
    return {
        "codes": empty(outputs, groups, layout.group * layout.width // 8, dtype=dtype),
        "scales": empty(outputs, groups, 1, dtype=torch.uint8 if form == MXFP4 else torch.bfloat16),
        "columns": empty(columns, dtype=torch.int64),
        "outliers": empty(outputs, columns, dtype=torch.bfloat16),
    }


def find_form(parts: Parts) -> str:
    """Return the name of the format that some buffers have."""
    return MXFP4 if parts.scales.dtype == torch.uint8 else _FORMS[parts.codes.shape[-1]]


@functools.cache
def nf4_levels() -> Tensor:
    """Return the 16 levels from -1 to 1: quantiles of a normal distribution, 0 among them."""
    steps = [k / 7 for k in range(-7, 0)] + [k / 8 for k in range(9)]
    levels = [NormalDist().inv_cdf(0.5 + (_OUTERMOST - 0.5) * step) for step in steps]
    return torch.tensor([level / levels[-1] for level in levels], dtype=torch.float32)


def mxfp4_levels() -> Tensor:
    """Return the 16 values of a float with a sign, two bits of exponent and one of mantissa."""
    magnitudes = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6], dtype=torch.float32)
    return torch.cat([magnitudes, -magnitudes])


def read_scales(scales: Tensor) -> tuple[Levels, Tensor]:
    """Return the levels that belong to the scales of codes of four bits, and these as floats."""
    if scales.dtype != torch.uint8:
        return nf4_levels, scales
    # A scale of MXFP4 is the exponent of a bfloat16.
    return mxfp4_levels, (scales.short() * (_MANTISSA + 1)).view(torch.bfloat16)


def get_group(codes: Tensor) -> int:
    """Return how many values the last dimension of a layer's codes holds."""
    return codes.shape[-1] if codes.dtype == torch.int8 else nibbles.GROUP


def autocast_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype in which a linear layer would multiply ``x``."""
    # Autocast does not know the meta device, on which memory is counted under that of the CPU.
    kind = "cpu" if x.is_meta else x.device.type
    if torch.is_autocast_enabled(kind) and x.dtype != torch.float64:
        return torch.get_autocast_dtype(kind)
    return x.dtype


def autocast_input(x: Tensor) -> Tensor:
    """Return ``x`` in the dtype in which a linear layer would multiply it."""
    return x.to(autocast_dtype(x))


def widen_by_torch(parts: Parts, dtype: torch.dtype, chosen: Tensor | None = None) -> Tensor:
    """Return the matrix of some buffers, or the ``chosen`` matrices of a stack.

    The result is [..., outputs, inputs], where the inputs are padded to whole groups.
    """
    if dtype == torch.float64:
        return widen_by_torch(parts, torch.float32, chosen).double()
    codes, scales, columns, outliers = parts.select(chosen)
    if nibbles.has_planes(codes):
        codes = nibbles.join_planes(codes)
    if codes.dtype == torch.int8:
        # The kernel multiplies in float32, and rounds as it writes.
        wide = torch.mul(codes, scales.float(), out=torch.empty_like(codes, dtype=dtype))
    else:
        wide = _widen_by_table(codes, *read_scales(scales), dtype)
    return _put_outliers(wide.view(*codes.shape[:-2], -1), columns, outliers)


def _put_outliers(wide: Tensor, columns: Tensor, outliers: Tensor) -> Tensor:
    if not columns.numel():
        return wide
    if wide.dim() == 2:
        return wide.index_copy_(1, columns, outliers.to(wide.dtype))
    # Each matrix of a stack has its own columns.
    row_starts = torch.arange(0, wide.numel(), wide.shape[-1], device=wide.device)
    places = row_starts.view(len(wide), -1, 1) + columns[:, None]
    wide.view(-1).index_copy_(0, places.flatten(), outliers.flatten().to(wide.dtype))
    return wide


@functools.cache
def _make_table(levels: Levels, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return the two levels of each byte times each mantissa, each pair as one integer."""
    mantissas = 1 + torch.arange(_MANTISSA + 1, dtype=torch.float32) / (_MANTISSA + 1)
    products = mantissas.view(-1, 1, 1) * torch.cartesian_prod(levels(), levels())
    pair = torch.int64 if dtype == torch.float32 else torch.int32
    return devices.upload(products.to(dtype).view(pair).flatten(), device)


def _widen_by_table(codes: Tensor, levels: Levels, scales: Tensor, dtype: torch.dtype) -> Tensor:
    # Rounded levels times scales would be rounded twice, and float32 levels take a third more
    # traffic. So the table holds the products with a scale's mantissa, and its exponent is exact.
    bits = scales.bfloat16().view(torch.int16)
    places = torch.empty_like(codes, dtype=torch.int32)
    torch.add(codes, bits & _MANTISSA, alpha=256, out=places)
    pairs = _make_table(levels, codes.device, dtype).index_select(0, places.flatten())
    powers = (bits & ~_MANTISSA).view(torch.bfloat16)
    return pairs.view(dtype).view(*codes.shape[:-1], -1).mul_(powers)


def widen_by_bnb(parts: Parts, dtype: torch.dtype, chosen: Tensor | None = None) -> Tensor:
    """Widen NF4 with bitsandbytes, whose levels differ from ours in the seventh digit."""
    codes, scales, columns, outliers = parts.select(chosen)
    functional = importlib.import_module("bitsandbytes.functional")
    group = 2 * codes.shape[-1]
    state = functional.QuantState(
        absmax=scales.flatten().float(),
        shape=torch.Size([scales.numel(), group]),
        dtype=dtype,
        blocksize=group,
        quant_type="nf4",
    )
    wide = functional.dequantize_4bit(codes.view(-1, 1), state)
    return _put_outliers(wide.view(*codes.shape[:-2], -1), columns, outliers)
