"""Widens whole quantized matrices on an accelerator, straight to the dtype of the product.

The values are those of the CPU's float32, rounded once. There are two exceptions for NF4. In
float16, plain torch rounds the subnormal values twice. The levels of bitsandbytes differ from ours
in the seventh digit, which does not show in bfloat16.
"""

from __future__ import annotations

import functools
import importlib
import logging
from collections.abc import Callable
from statistics import NormalDist

import torch
from torch import Tensor

from thinwire.native import nibbles
from thinwire.utils import devices
from thinwire.utils.console.words import describe_error

_LOG = logging.getLogger(__name__)
_OUTERMOST = 1 - (1 / 30 + 1 / 32) / 2  # the quantile of the largest level
_MANTISSA = 0x7F  # these bits of a bfloat16
_LEVEL_ERROR = 1e-6  # relative; bitsandbytes has computed its levels in float32
Levels = Callable[[], Tensor]  # returns the values of the 16 codes of four bits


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


def widen(
    codes: Tensor, scales: Tensor, columns: Tensor, outliers: Tensor, dtype: torch.dtype
) -> Tensor:
    """Return the matrix of a ``QuantizedLinear``'s buffers, or the matrices of a stack of them.

    The result is [..., outputs, inputs], where the inputs are padded to whole groups.
    """
    if dtype == torch.float64:
        return widen(codes, scales, columns, outliers, torch.float32).double()
    if nibbles.has_planes(codes):
        codes = nibbles.join_planes(codes)
    if codes.dtype == torch.int8:
        # The kernel multiplies in float32, and rounds as it writes.
        wide = torch.mul(codes, scales.float(), out=torch.empty_like(codes, dtype=dtype))
    elif scales.is_floating_point() and _has_bitsandbytes(codes.device, dtype):  # only for NF4
        wide = _widen_by_bnb(codes, scales, dtype)
    else:
        wide = _widen_by_table(codes, *read_scales(scales), dtype)
    wide = wide.view(*codes.shape[:-2], -1)
    if not columns.numel():
        return wide
    if wide.dim() == 2:
        return wide.index_copy_(1, columns, outliers.to(dtype))
    # Each matrix of a stack has its own columns.
    row_starts = torch.arange(0, wide.numel(), wide.shape[-1], device=wide.device)
    places = row_starts.view(len(wide), -1, 1) + columns[:, None]
    wide.view(-1).index_copy_(0, places.flatten(), outliers.flatten().to(dtype))
    return wide


def _list_mantissas() -> Tensor:
    """Return all values of bfloat16 from 1 to below 2, as float32 [128, 1, 1]."""
    return 1 + torch.arange(_MANTISSA + 1, dtype=torch.float32).view(-1, 1, 1) / (_MANTISSA + 1)


def _get_products(levels: Levels = nf4_levels) -> Tensor:
    """Return the two levels of each byte times each mantissa, float32 [128, 256, 2]."""
    return _list_mantissas() * torch.cartesian_prod(levels(), levels())


@functools.cache
def _make_table(levels: Levels, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return the products with each pair as one integer, which one lookup fetches."""
    pair = torch.int64 if dtype == torch.float32 else torch.int32
    return devices.upload(_get_products(levels).to(dtype).view(pair).flatten(), device)


def _widen_by_table(codes: Tensor, levels: Levels, scales: Tensor, dtype: torch.dtype) -> Tensor:
    # Rounded levels times scales would be rounded twice, and float32 levels take a third more
    # traffic. So the table holds the products with a scale's mantissa, and its exponent is exact.
    bits = scales.bfloat16().view(torch.int16)
    places = torch.empty_like(codes, dtype=torch.int32)
    torch.add(codes, bits & _MANTISSA, alpha=256, out=places)
    pairs = _make_table(levels, codes.device, dtype).index_select(0, places.flatten())
    powers = (bits & ~_MANTISSA).view(torch.bfloat16)
    return pairs.view(dtype).view(*codes.shape[:-1], -1).mul_(powers)


def _widen_by_bnb(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    functional = importlib.import_module("bitsandbytes.functional")
    group = 2 * codes.shape[-1]
    state = functional.QuantState(
        absmax=scales.flatten().float(),
        shape=torch.Size([scales.numel(), group]),
        dtype=dtype,
        blocksize=group,
        quant_type="nf4",
    )
    wide: Tensor = functional.dequantize_4bit(codes.view(-1, 1), state)
    return wide


@functools.cache
def _has_bitsandbytes(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether bitsandbytes has a kernel for this device that gives our values."""
    if device.type != "cuda":
        return False  # For groups of 32 on MPS, it runs torch operators that are slower than ours.
    try:
        _check_bitsandbytes(device, dtype)
    except Exception as error:  # noqa: BLE001  A broken installation can raise anything.
        _LOG.warning(
            "note: NF4 is dequantized to %s on %s by torch operators; a working bitsandbytes would "
            "be faster (pip install 'bitsandbytes>=0.50'). %s",
            dtype,
            device,
            describe_error(error),
        )
        return False
    return True


def _check_bitsandbytes(device: torch.device, dtype: torch.dtype) -> None:
    """Raise ValueError unless bitsandbytes gives our values for each byte and each mantissa."""
    codes = torch.arange(256).to(torch.uint8).view(16, 16).repeat(_MANTISSA + 1, 1, 1)
    scales = _list_mantissas().expand(-1, 16, 1).bfloat16()
    found = _widen_by_bnb(codes.to(device), scales.to(device), dtype).cpu().view(-1)
    ends = [(_get_products().view(-1) * (1 + e)).to(dtype) for e in (-_LEVEL_ERROR, _LEVEL_ERROR)]
    is_within = (torch.minimum(*ends) <= found) & (found <= torch.maximum(*ends))
    if found.dtype != dtype or not is_within.all():
        raise ValueError("its dequantize_4bit gives other values than thinwire")
