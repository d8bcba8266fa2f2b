"""Codes of four bits as float32, by a table of levels: the kernel, and its torch twin."""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

from thinwire.native import library, tensors


def widen(codes: Tensor, scales: Tensor, pairs: Tensor, out: Tensor) -> None:
    """Write the levels of ``codes``, uint8 [groups, 16], times ``scales`` [groups, 1] into ``out``
    [groups, 32]. ``pairs``: int64 [256], the two float32 of each byte. All are contiguous."""
    if scales.dtype == torch.bfloat16 and tensors.usable(out):
        kernel = library.declare("tw_widen_nibbles", None, *[ctypes.c_void_p] * 4, ctypes.c_int64)
        kernel(*(x.data_ptr() for x in (codes, scales, pairs, out)), len(scales))
    else:
        torch.index_select(pairs, 0, codes.flatten().int(), out=out.view(-1).view(torch.int64))
        out.mul_(scales)
