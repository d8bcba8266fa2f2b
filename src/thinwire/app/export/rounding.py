"""Rounds trained weights to bfloat16, and keeps changes that are smaller than its spacing.

The weights of a base in bfloat16 lie on its grid, to which rounding to nearest takes them back
after a small change. Stochastic rounding keeps the change in expectation, but has twice the squared
error. So it is used only where the weights are still near the grid, which shows without the base.
"""

from __future__ import annotations

import zlib

import numpy as np
import torch
from torch import Tensor

_CHUNK = 2**18  # The number of values that are rounded at once.
_SPACING = 2**16  # bfloat16 drops the lower 16 bits of a float32.
_EXPONENTS = 2**8
#: The mean and the deviation of the distance to the grid, in spacings, if values are spread evenly.
_EVEN_MEAN = 0.25
_EVEN_DEVIATION = 48**-0.5
#: If the mean is less by so much, rounding to nearest loses a tenth of a Gaussian change.
_TOLERANCE = 0.01


def make_generator(name: str) -> np.random.Generator:
    """Return the random numbers for a tensor, which are the same in every export."""
    return np.random.default_rng(zlib.crc32(name.encode()))


def round_trained(tensor: Tensor, generator: np.random.Generator) -> Tensor:
    """Return a float32 tensor in bfloat16. Each value becomes one of its two neighbours there."""
    rounded = torch.empty(tensor.shape, dtype=torch.bfloat16)
    chunks = tensor.detach().reshape(-1).split(_CHUNK)
    for values, target in zip(chunks, rounded.view(-1).split(_CHUNK), strict=True):
        target.copy_(_round_small_changes(values, generator))
    return rounded


def _round_small_changes(values: Tensor, generator: np.random.Generator) -> Tensor:
    """Round stochastically at the exponents whose spacing is too wide for the change."""
    bits = values.numpy().view(np.uint32)
    exponents = (bits >> 23).astype(np.uint8)
    dropped = bits.astype(np.uint16)
    distances = np.minimum(dropped, -dropped)
    # Values on the grid have not changed, and say nothing about the size of the change.
    counts = np.bincount(exponents, distances > 0, _EXPONENTS)
    sums = np.bincount(exponents, distances, _EXPONENTS) / _SPACING
    # By chance, even values fall short by five standard errors once in millions of trials.
    margins = np.maximum(_TOLERANCE * counts, 5 * _EVEN_DEVIATION * np.sqrt(counts))
    is_near = sums < _EVEN_MEAN * counts - margins
    if not is_near.any():
        return values
    # Larger values have a wider spacing still, but may be too few to show it.
    is_random = (exponents >= is_near.argmax()) & np.isfinite(values.numpy())
    noise = generator.integers(_SPACING, size=len(bits), dtype=np.uint16)
    chosen = np.where(is_random, (bits + noise) >> 16 << 16, bits)
    return torch.from_numpy(chosen.view(np.float32))
