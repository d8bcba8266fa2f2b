"""Finds the rows that would be sent less accurately with their prediction than without it.

A prediction may be far off, as after a batch of huge values. The gain of a row usually sees to
that, since it minimizes the energy of the difference. But in two cases energy misleads:

* One attention sink can have nearly all of it, and costs the codec ``entropy`` next to nothing.
  ``find_harmed_rows`` therefore estimates this codec's step size, from a few tokens of each row.
* A common offset of a row's values can have nearly all of it, and costs most integer codecs
  nothing. If ``has_free_offset``, the sender therefore codes its rows in both ways.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.codecs.integer import Integer
from thinwire.frame import Kind, Section
from thinwire.utils.errors import FrameError

#: The sample of a row has about this many values, and at least this many tokens.
_VALUES = 1024
_TOKENS = 4
#: A prediction harms if it raises the step size by more than this factor. Less may be chance.
_TOLERANCE = 1.125
#: The codec gains nothing from a channel below this share of its token's mean magnitude.
_LEAST_CHANNEL = 2**-2.5
#: Nor does it gain from a token below the step size, which is about this share of a usual token.
_LEAST_TOKEN = 1 / 16
_TINY = float(np.finfo(np.float32).tiny)


def choose_positions(lengths: Sequence[int], width: int) -> NDArray[np.int64]:
    """Return evenly spaced positions, [rows, samples], in rows of ``lengths`` values."""
    counts = -(-np.array(lengths, np.int64) // width)
    samples = min(max(_VALUES // width, _TOKENS), max(counts.max(), 1))
    positions: NDArray[np.int64] = counts[:, None] * np.arange(1, 2 * samples, 2) // (2 * samples)
    return positions


def take_tokens(x: Tensor, positions: NDArray[np.int64]) -> NDArray[np.float32]:
    """Return the tokens of ``x`` [rows, positions, width] at the result of ``choose_positions``."""
    rows = np.arange(len(x))[:, None]
    if x.is_cpu and x.dtype == torch.float32:  # Indexing takes a tenth of the time in numpy.
        return x.detach().numpy()[rows, positions]
    return x.detach()[torch.from_numpy(rows), torch.from_numpy(positions)].float().cpu().numpy()


def find_harmed_rows(
    values: NDArray[np.float32], expected: NDArray[np.float32], lengths: Sequence[int]
) -> NDArray[np.bool_]:
    """Return which rows are coded worse if ``expected`` is subtracted from their ``values``.

    The values are samples, [rows, samples, width]. Like the codec, this takes the magnitude of a
    value to be the product of its token's and its channel's. At a given number of bits, the step
    size is then proportional to the geometric mean of these magnitudes.
    """
    with np.errstate(all="ignore"):  # The codec refuses values that are not finite.
        magnitudes = np.abs(np.stack([values, values - expected]))
        _, _, samples, width = magnitudes.shape
        tokens = np.einsum("vrtc->vrt", magnitudes) / width
        usual = np.sort(tokens[0])[:, (samples - 1) // 2, None]
        tokens += _LEAST_TOKEN * usual + _TINY
        channels = np.einsum("vrtc,vrt->vrc", magnitudes, 1 / (samples * tokens))
        of_channels = np.log(np.maximum(channels, _LEAST_CHANNEL)).sum(2) / width
        plain, predicted = np.log(tokens).sum(2) / samples + of_channels
        is_harmless = predicted - plain <= math.log(_TOLERANCE)
    is_harmed: NDArray[np.bool_] = ~is_harmless & (np.array(lengths) > 0)
    return is_harmed


def has_free_offset(rows: Tensor, codec: Codec, deviations: float = 4.0) -> bool:
    """Return whether ``codec`` sends offsets anyway, and one of ``rows`` has a large one.

    The values of a group span more than four standard ``deviations``, so less adds little to that.
    """
    if not isinstance(codec, Integer) or codec.symmetric:
        return False
    sample = rows[:, :_VALUES].cpu().numpy().astype(np.float64)
    share = deviations**2 / (1 + deviations**2)  # of the energy
    with np.errstate(all="ignore"):
        energies = np.einsum("rv,rv->r", sample, sample)
        return bool((sample.sum(1) ** 2 > share * sample.shape[1] * energies).any())


def to_payload(is_harmed: NDArray[np.bool_]) -> Tensor:
    """Return the payload of the section that names the rows without a prediction."""
    return torch.from_numpy(is_harmed.astype(np.uint8))


def read_harmed_rows(sections: list[Section], rows: int) -> tuple[list[Section], NDArray[np.bool_]]:
    """Return the sections without a last one from ``to_payload``, and the rows that it names."""
    if sections[-1].kind != Kind.APART:
        return sections, np.zeros(rows, np.bool_)
    flags = sections[-1].payload.cpu().numpy()
    if sections[-1].rows != [] or len(flags) != rows or (flags > 1).any():
        raise FrameError("an invalid list of the rows that are sent without a prediction")
    return sections[:-1], flags.astype(np.bool_)
