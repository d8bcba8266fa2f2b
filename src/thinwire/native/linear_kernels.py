"""The compiled kernels of HALP for linear models, called through ctypes.

Each function matches its twin in ``linear`` bit for bit, which documents it and which it calls if
there is no library. Tensors are contiguous and on the CPU. The kernels use one thread.
"""

from __future__ import annotations

import ctypes
import struct
from typing import Any

import torch
from torch import Tensor

from thinwire.native import library, linear


def _call(name: str, result: Any, x: Tensor, *arguments: Tensor | bytes | None) -> Any:
    """Call a kernel; the structures of ``csrc/linear_types.h`` are passed as bytes."""
    assert x.dtype == torch.int8
    pointers = [a if isinstance(a, bytes) else _address(a) for a in arguments]
    kernel = library.declare(f"tw_linear_{name}", result, *[ctypes.c_void_p] * 3)
    return kernel(struct.pack("3q", _address(x), *x.shape), *pointers)


def _address(x: Tensor | None) -> int:
    assert x is None or (x.is_cpu and x.is_contiguous())
    return 0 if x is None else x.data_ptr()


def products(x: Tensor, offset: Tensor | None) -> Tensor:
    """See ``linear.products``."""
    if library.library() is None:
        return linear.products(x, offset)
    found = torch.empty(len(x), dtype=torch.float64)
    _call("products", None, x, offset, found)
    return found


def weighted_sum(x: Tensor, weights: Tensor) -> Tensor:
    """See ``linear.weighted_sum``."""
    if library.library() is None:
        return linear.weighted_sum(x, weights)
    total = torch.empty(x.shape[1], dtype=torch.float64)
    _call("weighted_sum", None, x, weights, total)
    return total


def steps(x: Tensor, period: linear.Period) -> tuple[Tensor, float]:
    """See ``linear.steps``."""
    if library.library() is None:
        return linear.steps(x, period)
    rows, margins, drift, decay = map(_address, period[:4])
    packed = struct.pack("5q4d", rows, len(period.rows), margins, drift, decay, *period[4:])
    offset = torch.zeros(x.shape[1], dtype=torch.int16)
    return offset, _call("steps", ctypes.c_double, x, packed, offset)
