"""The codec bf16's compiled kernel: torch's cast and the check for finite values in one pass.

The GIL is released; large tensors are split over ``count_threads()`` threads.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable

import torch
from torch import Tensor

from thinwire.native import library, tensors
from thinwire.native.tensors import DTYPES
from thinwire.native.threads import count_threads

_INT, _LONG, _POINTER = ctypes.c_int, ctypes.c_int64, ctypes.c_void_p


def usable(x: Tensor) -> bool:
    """Return whether the kernel can encode ``x``, or decode into it."""
    return x.dtype in (torch.float32, torch.bfloat16) and x.is_contiguous() and tensors.usable(x)


def encode(x: Tensor, out: Tensor) -> bool:
    """Write ``x`` as bfloat16 into the contiguous bytes ``out``; False if a value is not finite
    then."""
    return _cast(x, x.dtype, out, torch.bfloat16, x.numel())


def decode(payload: Tensor, y: Tensor) -> bool:
    """Decode the contiguous bytes ``payload`` into ``y``; False if a value is not finite."""
    return _cast(payload, torch.bfloat16, y, y.dtype, y.numel())


def _cast(x: Tensor, of: torch.dtype, y: Tensor, to: torch.dtype, n: int) -> bool:
    threads = count_threads()
    return _function()(DTYPES[of], x.data_ptr(), DTYPES[to], y.data_ptr(), n, threads) < 0


@functools.cache
def _function() -> Callable[..., int]:
    return library.declare("tw_cast", _LONG, _INT, _POINTER, _INT, _POINTER, _LONG, _INT)
