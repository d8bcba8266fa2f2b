"""Describes the buffers of a frozen matrix to the compiled kernels."""

from __future__ import annotations

import ctypes
from typing import Self

import torch
from torch import Tensor

from thinwire.utils.weight_formats import FORMATS, MXFP4

#: The formats in the order of ``WeightFormat`` in csrc/weight_types.h.
_NUMBERED = ("int8", "int6", "int5", "nf4", MXFP4, "bfloat16")
_LEVELS = 16  # of a code of four bits


class HeldMatrix(ctypes.Structure):
    """The structure of csrc/weight_types.h. It keeps the memory of its tensors alive."""

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("format", "outputs", "inputs", "column_count")),
        *((name, ctypes.c_void_p) for name in ("codes", "scales", "columns", "outliers", "levels")),
    )

    @classmethod
    def from_codes(
        cls,
        codes: Tensor,
        scales: Tensor,
        columns: Tensor,
        outliers: Tensor,
        levels: Tensor | None,
        inputs: int,
    ) -> Self | None:
        """Describe the buffers of a ``QuantizedLinear``; None if the kernels can't read them.

        Only formats of four bits need their ``levels``.
        """
        form = _find_format(codes, scales, inputs)
        if form is None or columns.dim() != 1 or outliers.shape != (len(codes), len(columns)):
            return None
        if (columns.dtype, outliers.dtype) != (torch.int64, torch.bfloat16):
            return None
        buffers = [codes, scales, columns, outliers]
        if form in ("nf4", MXFP4):
            if levels is None or (levels.dtype, levels.shape) != (torch.float32, (_LEVELS,)):
                return None
            buffers.append(levels)
        matrix = cls._describe(form, inputs, len(columns), buffers)
        if matrix is None or not all(0 <= column < inputs for column in columns.tolist()):
            return None
        return matrix

    @classmethod
    def from_bf16(cls, weight: Tensor) -> Self | None:
        """Describe a plain matrix [outputs, inputs]; None if the kernels can't read it."""
        if weight.dtype != torch.bfloat16 or weight.dim() != 2:
            return None
        return cls._describe("bfloat16", weight.shape[1], 0, [weight])

    @classmethod
    def _describe(
        cls, form: str, inputs: int, column_count: int, buffers: list[Tensor]
    ) -> Self | None:
        if not buffers[0].numel() or not all(x.is_cpu and x.is_contiguous() for x in buffers):
            return None
        addresses = (x.data_ptr() for x in buffers)
        matrix = cls(_NUMBERED.index(form), len(buffers[0]), inputs, column_count, *addresses)
        # A parameter itself would let go of its memory when its module is moved.
        matrix._buffers = [x.detach() for x in buffers]
        return matrix


def _find_format(codes: Tensor, scales: Tensor, inputs: int) -> str | None:
    """Return the format whose codes and scales have these types and shapes, if there is one."""
    if codes.dim() != 3 or scales.shape != (*codes.shape[:2], 1):
        return None
    for name, (width, group) in FORMATS.items():
        dtype = torch.int8 if width == 8 else torch.uint8
        if (codes.dtype, *codes.shape[1:]) != (dtype, -(-inputs // group), group * width // 8):
            continue
        if scales.dtype == torch.bfloat16:
            return name
        if scales.dtype == torch.uint8 and width == 4:
            return MXFP4
    return None
