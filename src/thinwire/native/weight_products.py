"""Multiplies a few tokens with a frozen matrix on a CPU with AVX2, without widening the matrix.

This is for generation only. A product has no gradient, and agrees with that of the widened matrix
within the rounding of float32, not to the bit. The GIL is released; the rows of a large matrix are
split over ``torch.get_num_threads()`` threads.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable

import torch
from torch import Tensor

from thinwire.native import library
from thinwire.native.held_matrix import HeldMatrix

#: Up to so many tokens, a product is faster than widening the matrix for torch's. The two are
#: level at 20 to 30 tokens, on one core of a Xeon and with the matrices of SmolLM2-135M.
MOST_TOKENS = 16

_POINTER = ctypes.c_void_p


def bind_product(
    codes: Tensor,
    scales: Tensor,
    columns: Tensor,
    outliers: Tensor,
    levels: Tensor | None,
    inputs: int,
) -> Callable[[Tensor, Tensor], None] | None:
    """Return ``add_product(out, rows)``, which adds ``rows @ W.T`` to ``out`` in place.

    ``out`` [tokens, outputs] and ``rows`` [tokens, inputs] must be contiguous float32 tensors on
    the CPU, or it raises ValueError. The function keeps the buffers alive.

    Args:
        codes: The codes of the ``QuantizedLinear`` whose matrix is ``W``.
        scales: Its scales.
        columns: The indices of its exact columns.
        outliers: The values of those columns.
        levels: The 16 levels of a format of four bits, in float32. Other formats ignore them.
        inputs: The number of columns of ``W``.

    Returns:
        The function, or None if there is no kernel for this CPU or these buffers.
    """
    return _bind(HeldMatrix.from_codes(codes, scales, columns, outliers, levels, inputs))


def bind_bf16_product(weight: Tensor) -> Callable[[Tensor, Tensor], None] | None:
    """Like ``bind_product``, for a contiguous bfloat16 matrix [outputs, inputs]."""
    return _bind(HeldMatrix.from_bf16(weight))


def _bind(matrix: HeldMatrix | None) -> Callable[[Tensor, Tensor], None] | None:
    if matrix is None or library.library() is None:
        return None
    if not library.declare("tw_has_product", ctypes.c_int)():
        return None
    kernel = library.declare("tw_add_product", None, *[_POINTER] * 3, ctypes.c_int64, ctypes.c_int)
    reference = ctypes.byref(matrix)  # It keeps the matrix alive, and so its buffers.
    outputs = matrix.outputs
    inputs = matrix.inputs

    def add_product(out: Tensor, rows: Tensor) -> None:
        # The kernel trusts these addresses, so a wrong tensor would corrupt memory.
        tokens = rows.numel() // inputs
        if not (
            rows.shape == (tokens, inputs)
            and out.shape == (tokens, outputs)
            and rows.dtype is out.dtype is torch.float32
            and rows.is_cpu
            and out.is_cpu
            and rows.is_contiguous()
            and out.is_contiguous()
        ):
            raise ValueError(
                f"expected contiguous float32 rows [tokens, {inputs}] and out [tokens, {outputs}] "
                f"on the CPU, but got {_describe(rows)} and {_describe(out)}"
            )
        kernel(reference, rows.data_ptr(), out.data_ptr(), tokens, torch.get_num_threads())

    return add_product


def _describe(x: Tensor) -> str:
    return f"{x.dtype} {[*x.shape]} with strides {x.stride()} on {x.device}"
