"""Computes the codes and scales of a quantized matrix, on the host.

The torch operations here define the bytes. The compiled kernels give the same bytes many times as
fast, on all of torch's threads.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models.widening import (
    Parts,
    empty_parts,
    get_group,
    mxfp4_levels,
    nf4_levels,
    read_scales,
)
from thinwire.native import nibbles, quantizing_kernels
from thinwire.native.held_matrix import HeldMatrix
from thinwire.utils.weight_formats import FORMATS, MXFP4

_CODED = 1 << 16  # values that torch encodes at a time
_MXFP4_BIAS = 127 - 3  # A scale is 2 ** (byte - 127), and the levels are below 2 ** 3.
# A group's largest magnitude is tried at these distances from the outermost code. That takes a
# sixth off what SmolLM2-135M diverges by in five bits, and more trials gain nothing.
_PEAK_OFFSETS = (-1.0, -0.5, 0.0, 0.5)


@torch.no_grad()
def encode(weight: Tensor, form: str) -> dict[str, Tensor]:
    """Return the buffers of a ``QuantizedLinear`` for ``weight``, [outputs, inputs].

    Raises:
        ValueError: A value is not finite.
    """
    inputs = weight.shape[1]
    parts = Parts(**empty_parts(weight.shape, form, "cpu"))
    # MXFP4 needs no kernel, since a checkpoint has its codes already.
    has_kernels = form != MXFP4 and quantizing_kernels.usable(weight)
    if has_kernels:
        largest = quantizing_kernels.measure_columns(weight)
    else:
        largest = _measure_columns(weight)
    if not largest.isfinite().all():
        raise ValueError("a weight has values that are not finite")
    parts.columns.copy_(largest.argsort(descending=True, stable=True)[: len(parts.columns)])
    # Without data, the size of a column's weights is the best guess at the size of its inputs.
    group = get_group(parts.codes)
    importance = functional.pad(largest.float(), (0, -inputs % group)).view(-1, group)
    importance = (importance / importance.max()).square()
    if has_kernels:
        held = HeldMatrix.from_codes(*parts, nf4_levels(), inputs)
        assert held is not None
        quantizing_kernels.quantize_matrix(weight, importance, held)
    else:
        _quantize_matrix(weight, importance, parts, form)
    return parts._asdict()


def _measure_columns(weight: Tensor) -> Tensor:
    """Return the largest magnitude of each column."""
    count = max(1, _CODED // weight.shape[1])
    by_rows: Iterator[Tensor] = (rows.abs().amax(0) for rows in weight.split(count))
    return functools.reduce(torch.maximum, by_rows)


def _quantize_matrix(weight: Tensor, importance: Tensor, parts: Parts, form: str) -> None:
    """Write the codes, scales and outliers of ``parts``, whose columns have been chosen."""
    codes, scales, columns, outliers = parts
    outputs, inputs = weight.shape
    group = get_group(codes)
    count = max(1, _CODED // inputs)
    outliers.copy_(weight[:, columns])
    for first in range(0, outputs, count):
        rows = slice(first, first + count)
        values = functional.pad(
            weight[rows].float().index_fill(1, columns, 0), (0, -inputs % group)
        )
        groups = values.contiguous().unflatten(1, (-1, group))
        if nibbles.has_planes(codes):
            codes[rows], scales[rows] = _encode_planes(groups, importance, FORMATS[form].width)
        else:
            codes[rows], scales[rows] = _encode(groups, form)


def _encode(groups: Tensor, form: str) -> tuple[Tensor, Tensor]:
    largest = groups.abs().amax(-1, keepdim=True).clamp(min=1e-30)
    if form == "int8":
        scales = (largest / 127).bfloat16()
        return (groups / scales).round_().clamp_(-127, 127), scales
    if form == "nf4":
        scales = largest.bfloat16()
        nearest = _find_nearest(groups / scales, nf4_levels())
    else:
        # In MXFP4 the largest value becomes the level 4 or 6, so published values stay exact.
        scales = (largest.frexp().exponent + _MXFP4_BIAS).to(torch.uint8)
        nearest = _find_nearest(groups.abs() / read_scales(scales)[1], mxfp4_levels()[:8])
        nearest |= (groups < 0).view(torch.uint8) << 3
    return nearest[..., ::2] << 4 | nearest[..., 1::2], scales


def _find_nearest(values: Tensor, levels: Tensor) -> Tensor:
    """Return the index of the nearest of ascending ``levels`` for each value, as uint8."""
    nearest = torch.zeros_like(values, dtype=torch.uint8)
    for border in ((levels[1:] + levels[:-1]) / 2).tolist():
        nearest += (values > border).view(torch.uint8)
    return nearest


def _encode_planes(groups: Tensor, importance: Tensor, width: int) -> tuple[Tensor, Tensor]:
    """Round to int8 codes of which only the highest ``width`` bits are used.

    Of a few scales, a group takes the one with the least squared error, in which each column
    counts by its ``importance`` [groups, 32].
    """
    half = 1 << (width - 1)
    values = groups.permute(2, 0, 1).contiguous()  # [32, rows, groups], which is summed faster
    importance = importance.T[:, None].contiguous()
    highest = values.amax(0).clamp(min=1e-30)
    lowest = values.amin(0)
    # Only negative codes reach ``half``, so the scale's sign gives it to the largest magnitude.
    peak = lowest.where(highest < -lowest, highest).neg_()
    shares = values / peak
    weighted = shares * importance
    best_gain = torch.zeros_like(peak)
    best_step = torch.full_like(peak, 1 / half)
    for offset in _PEAK_OFFSETS:
        codes = (shares * (half + offset)).round_().clamp_(-half, half - 1)
        overlap = _sum_in_order(codes * weighted)
        step = overlap / _sum_in_order(codes.square_().mul_(importance))  # by least squares
        gain = overlap * step  # It is NaN for a group of zeros, which keeps the first step.
        best_step = step.where(gain > best_gain, best_step)
        best_gain = best_gain.fmax(gain)
    steps = (best_step * peak).bfloat16()[..., None]
    unit = 128 // half
    codes = (groups / steps).round_().clamp_(-half, half - 1).mul_(unit)
    return nibbles.split_planes(codes.to(torch.int8), width), steps / unit


def _sum_in_order(x: Tensor) -> Tensor:
    """Sum over the first dimension, in place. ``sum`` rounds differently from CPU to CPU."""
    while len(x) > 1:
        first, second = x.chunk(2)
        x = first.add_(second)
    return x[0]
