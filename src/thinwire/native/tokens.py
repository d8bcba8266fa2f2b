"""What the codecs ``entropy`` and ``tokenwise`` share: norms of tokens, and exact logarithms.

A token is a row of a contiguous CPU tensor [tokens, width], whose width is a multiple of 64. The
functions on tensors are the torch twin of ``csrc/tokens.h``. Logarithms use only operations that
IEEE 754 defines exactly, since ``log2`` and ``pow`` differ between platforms.
"""

from __future__ import annotations

import itertools
import math
import operator
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

GROUP = 32
#: Logarithms are integers, with this many units in an octave.
OCTAVE = 32
#: The logarithm of zero, far below that of any float32.
LOG_ZERO = -1000 * OCTAVE

_ROOT = math.sqrt(math.sqrt(math.sqrt(math.sqrt(math.sqrt(2.0)))))
_POWERS = np.array([*itertools.accumulate([_ROOT] * (OCTAVE - 1), operator.mul, initial=1.0)])


def logarithm(values: Any) -> NDArray[np.int64]:
    """Return ``OCTAVE * log2(values)``, rounded down."""
    fraction, exponent = np.frexp(values)
    units = (exponent - 1) * OCTAVE + _POWERS.searchsorted(2 * fraction, "right") - 1
    return np.where(fraction > 0, units, LOG_ZERO)


def power(units: Any) -> Any:
    """Return ``2 ** (units / OCTAVE)`` in float64, for integer ``units``."""
    return np.ldexp(_POWERS[units % OCTAVE], np.int32(units // OCTAVE))


class Norms(NamedTuple):
    """For each token, a power of two that brings its largest magnitude near 1, and the sum of its
    squares after that. Both are float32."""

    factors: NDArray[np.float32]
    energies: NDArray[np.float32]

    def rms(self, width: int) -> NDArray[np.float64]:
        """Return the root mean square of each token."""
        rms: NDArray[np.float64] = np.sqrt(self.energies.astype(np.float64) / width) / self.factors
        return rms


def lane_sum(x: Tensor) -> Tensor:
    """Sum each row of ``x`` in 32 running sums, which are then added by halves."""
    sums = x.new_zeros(len(x), GROUP)
    for group in x.split(GROUP, 1):
        sums += group
    while sums.shape[1] > 1:
        sums = torch.add(*sums.chunk(2, 1))
    return sums[:, 0]


def norms(x: Tensor) -> Norms | None:
    """Return the norms of the tokens ``x``, or None if a value is not finite."""
    x = x.float()
    exponents = x.abs().view(torch.int32).amax(1) >> 23
    if int(exponents.max()) == 255:
        return None
    factors = ((254 - exponents.clamp(max=253)) << 23).view(torch.float32)
    scaled = x * factors[:, None]
    return Norms(factors.numpy(), lane_sum(scaled * scaled).numpy())


def store(values: Tensor, y: Tensor) -> None:
    """Copy float32 ``values`` into ``y``, within the range of its dtype."""
    limit = torch.finfo(y.dtype).max
    y.copy_(values.clamp(-limit, limit))
