"""Quantized weights of four to six bits as float32: the kernels, and their torch twins.

A group of 32 codes of five or six bits is int8 without its lowest bits, in two planes. The first 16
bytes have the highest four bits: those of value ``j`` in the low half of byte ``j``, and of value
``j + 16`` in its high half. The other ``n`` = 4 or 8 bytes have the next bits: those of value ``j``
in field ``j // n`` of byte ``j % n``, counted from the lowest bits. A weight is its int8 code
times the bfloat16 scale of its group.
"""

from __future__ import annotations

import ctypes
import functools

import torch
from torch import Tensor

from thinwire.native import library, tensors
from thinwire.utils import devices

GROUP = 32
_NIBBLE_WORDS = 4  # of int32 in the first plane
_EACH_BYTE = 0x01010101
_HIGH_HALVES = ~0x0F0F0F0F


def widen(codes: Tensor, scales: Tensor, pairs: Tensor, out: Tensor) -> None:
    """Write the levels of ``codes``, uint8 [groups, 16], times ``scales`` [groups, 1] into ``out``
    [groups, 32]. ``pairs``: int64 [256], the two float32 of each byte. All are contiguous."""
    if scales.dtype == torch.bfloat16 and tensors.usable(out):
        kernel = library.declare("tw_widen_nibbles", None, *[ctypes.c_void_p] * 4, ctypes.c_int64)
        kernel(*(x.data_ptr() for x in (codes, scales, pairs, out)), len(scales))
    else:
        torch.index_select(pairs, 0, codes.flatten().int(), out=out.view(-1).view(torch.int64))
        out.mul_(scales)


def has_planes(codes: Tensor) -> bool:
    """Return whether codes [..., bytes of a group] have five or six bits."""
    return codes.dtype == torch.uint8 and codes.shape[-1] > GROUP // 2


def split_planes(codes: Tensor, width: int) -> Tensor:
    """Return the highest ``width`` bits of int8 [..., 32] as uint8 [..., 4 * width]."""
    extra = width - 4
    codes = codes.view(torch.uint8)
    first, second = codes.chunk(2, -1)
    fields = ((codes & 0x0F) >> (4 - extra)).split(4 * extra, -1)
    rest = functools.reduce(torch.add, (x << (k * extra) for k, x in enumerate(fields)))
    return torch.cat([first >> 4 | second & 0xF0, rest], -1)


def join_planes(planes: Tensor) -> Tensor:
    """Return the int8 [..., 32] of ``split_planes``, on any device."""
    words = planes.view(torch.int32).unsqueeze(-2)  # Each operator handles four values at once.
    extra = words.shape[-1] - _NIBBLE_WORDS  # A bit of each value takes one word.
    halves, fields = _make_shifts(extra, planes.device)
    high = (words[..., :_NIBBLE_WORDS] << halves).bitwise_and_(_HIGH_HALVES)
    rest = (words[..., _NIBBLE_WORDS:] >> fields).bitwise_and_(_EACH_BYTE * (2**extra - 1))
    return high.flatten(-2).add_(rest.flatten(-2), alpha=2 ** (4 - extra)).view(torch.int8)


@functools.cache
def _make_shifts(extra: int, device: torch.device) -> tuple[Tensor, ...]:
    """Return the shifts of a byte's two halves and of its fields, each as a column."""
    shifts = torch.tensor([4, 0, *range(0, 8, extra)], dtype=torch.int32)
    return devices.upload(shifts, device)[:, None].tensor_split([2])


def widen_planes(planes: Tensor, scales: Tensor, out: Tensor) -> None:
    """Like ``widen``, for the uint8 [groups, 20 or 24] of ``split_planes``."""
    if scales.dtype == torch.bfloat16 and tensors.usable(out):
        types = *[ctypes.c_void_p] * 3, ctypes.c_int64, ctypes.c_int64
        kernel = library.declare("tw_widen_planes", None, *types)
        kernel(*(x.data_ptr() for x in (planes, scales, out)), *planes.shape)
    else:
        out.copy_(join_planes(planes)).mul_(scales.float())
