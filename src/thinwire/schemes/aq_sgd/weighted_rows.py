"""Converts between the stored references of a weighted message and its float32 values m.

The kernels of ``native/weighting.py`` do the same for a few tokens at a time, without all of m.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.base import saturated
from thinwire.codecs.reference_format import get_reference_format
from thinwire.native import weighting
from thinwire.native.weighting import Outputs, References, Sample
from thinwire.schemes.prediction.ops import ops


def read_references(references: References) -> Tensor:
    """Return the references as float32 [positions, width], and zeros where there are none."""
    ref_format = get_reference_format(references.storage)
    m = torch.zeros(references.shape, dtype=torch.float32).flatten(1)
    for row, stored, length in zip(m, references.rows, references.lengths, strict=True):
        if stored is not None:
            ref_format.read_row(stored, row[:length])
    return m.view(-1, references.shape[2])


def write_outputs(m: Tensor, references: References, outputs: Outputs) -> None:
    """Write the new ``m``, and raise NonFiniteError if the references can't hold it."""
    ref_format = get_reference_format(references.storage)
    rows = m.view(len(references.rows), -1)
    for row, stored, length in zip(rows, outputs.references, references.lengths, strict=True):
        if stored is not None:
            stored.copy_(ref_format.keep_row(row[:length]))
    torch.index_select(m, 0, torch.from_numpy(outputs.sample.places), out=outputs.sample.values)
    if outputs.values is not None:
        outputs.values.copy_(saturated(m, outputs.values.dtype))


def inspect_references(references: References, places: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
    """Return the references at ascending ``places``, and the largest magnitude of each position."""
    rows, positions, width = references.shape
    if not weighting.has_kernels(width):
        m = read_references(references)
        return m[places], ops(m).largest(m)
    sample = Sample(places, torch.zeros((len(places), width), dtype=torch.float32))
    largest = torch.zeros(rows * positions, dtype=torch.float32)
    check_references(weighting.inspect_references(references, sample, largest))
    return sample.values, largest


def check_references(are_valid: bool) -> None:
    """Raise ValueError unless a kernel has found that the references ``are_valid``."""
    if not are_valid:
        raise ValueError("a stored reference is damaged")
