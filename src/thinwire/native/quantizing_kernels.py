"""The compiled kernels that quantize frozen weights. ``models/weight_encoding.py`` has their twins.

The GIL is released; the rows of a large matrix are split over ``torch.get_num_threads()`` threads.
"""

from __future__ import annotations

import ctypes
import struct

import torch
from torch import Tensor

from thinwire.native import library, tensors
from thinwire.native.held_matrix import HeldMatrix

_INT, _POINTER = ctypes.c_int, ctypes.c_void_p


def usable(weight: Tensor) -> bool:
    """Return whether the kernels can read a matrix [outputs, inputs]."""
    return weight.numel() > 0 and tensors.usable(weight)


def measure_columns(weight: Tensor) -> Tensor:
    """Return the largest magnitude of each column in float32, which is NaN if a value is."""
    weight = _make_readable(weight)
    largest = weight.new_empty(weight.shape[1], dtype=torch.float32)
    kernel = library.declare("tw_measure_columns", None, _POINTER, _POINTER, _INT)
    kernel(_pack_matrix(weight), largest.data_ptr(), torch.get_num_threads())
    return largest


def quantize_matrix(weight: Tensor, importance: Tensor, held: HeldMatrix) -> None:
    """Write the codes, scales and outliers of a finite ``weight`` into the buffers of ``held``.

    Args:
        weight: The matrix, [outputs, inputs].
        importance: How much the error of each column counts, as contiguous float32 [groups, group].
        held: The buffers, in any format but MXFP4. Their columns must have been chosen.
    """
    assert weight.shape == (held.outputs, held.inputs)
    weight = _make_readable(weight)
    kernel = library.declare("tw_quantize_matrix", None, _POINTER, _POINTER, _POINTER, _INT)
    threads = torch.get_num_threads()
    kernel(_pack_matrix(weight), importance.data_ptr(), ctypes.byref(held), threads)


def _make_readable(weight: Tensor) -> Tensor:
    """Return a matrix whose rows or columns are contiguous, which is copied only if necessary."""
    if 1 in weight.stride():
        return weight
    return weight.clone(memory_format=torch.contiguous_format)


def _pack_matrix(weight: Tensor) -> bytes:
    """Return the ``WideMatrix`` of csrc/weight_types.h."""
    dtype = tensors.DTYPES[weight.dtype]
    return struct.pack("6q", weight.data_ptr(), dtype, *weight.shape, *weight.stride())
