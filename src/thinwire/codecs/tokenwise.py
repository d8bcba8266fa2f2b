"""``tokenwise:BITS``: each token gets the bits that its norm deserves; unbiased, for gradients.

1. A price of a bit is searched for at which the message fits its budget.
2. A token of root mean square s gets the 1 to 8 bits that minimize its variance plus their price.
   A token that is too small even for one bit is sent with a probability p in proportion to s, and
   divided by p.
3. Tokens are rotated at random, rounded and scaled as ``thinwire.native.tokenwise`` defines.

The probabilities do not depend on the seed. Tokens are drawn by systematic sampling, so their
number is known to within one, and the budget is never exceeded.

The gradient of an attention sink is tiny, but is multiplied by huge activations on its way to the
weights. On a link, the sender therefore finds the sinks in the activations that it has received,
and gives them bits as if their gradients were as many times larger.
"""

from __future__ import annotations

import bisect
import dataclasses
import struct
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.budget import BudgetCodec, Reader, hash_seeds, nibbles
from thinwire.native import token_kernels
from thinwire.native.tokens import LOG_ZERO, OCTAVE, Norms, logarithm, power
from thinwire.utils.spec import register

_SEED = struct.Struct("<I")
#: By bits from 1 on, the squared error of the best uniform levels for a standard normal value.
_ERRORS = np.array([0.3634, 0.1188, 0.03744, 0.01154, 0.003495, 0.00104, 0.000304, 0.000088])
_VARIANCES = _ERRORS / (1 - _ERRORS)  # of the unbiased estimate
#: The logarithms of s / sqrt(price) from which a token is always sent, and gets each further bit.
_ALWAYS = int(logarithm(1 / np.sqrt(1 + _VARIANCES[0])))
_FURTHER = logarithm(1 / np.sqrt(-np.diff(_VARIANCES)))
_CERTAIN = 1 << 24  # the units of a probability of 1
#: By that logarithm from ``_LOWEST`` on, a token's probability and its bits.
_LOWEST = _ALWAYS - 24 * OCTAVE
_RATIOS = np.arange(_LOWEST, _FURTHER[-1] + 1)
_CHANCES = (power(np.minimum(_RATIOS - _ALWAYS, 0)) * _CERTAIN).astype(np.int64)
_BITS = (1 + _FURTHER.searchsorted(_RATIOS, "right")).astype(np.uint8)
_TURNS = 64  # tokens of equal norms get their next bit in this many turns
_LEAST_BYTES = 128  # for the tokens of a very small message
_LARGEST_SCALE = float(np.uint32(0x7F7F0000).view(np.float32))  # in bfloat16


@register("codec", "tokenwise")
@dataclasses.dataclass(frozen=True)
class Tokenwise(BudgetCodec):
    """``bits`` for each value of a message at most, from 1 to 6, with all scales and headers."""

    bits: float = dataclasses.field(metadata={"positional": "1.5"})

    invalid_reason: ClassVar[str] = "invalid widths or scales"
    stochastic = weighs_sinks = True

    def encode_tokens(self, x: Tensor, norms: Norms, budget: int, seeds: Tensor) -> list[Any]:
        count, width = x.shape
        levels = logarithm(norms.rms(width) * self.sink_weights)
        chances, bits = _allocation(levels, width, budget - _SEED.size - (count + 1) // 2)
        seed, offset = hash_seeds(seeds)
        is_sent = np.diff((chances.cumsum() + offset % _CERTAIN) // _CERTAIN, prepend=0) > 0
        bits = bits * is_sent
        scales, planes = token_kernels.tokenwise_encode(x, norms.factors, bits, seed)
        gains = _CERTAIN / chances[is_sent] / norms.factors[is_sent]
        words = (
            np.minimum(scales * gains[:, None], _LARGEST_SCALE).astype(np.float32).view(np.uint32)
        )
        rounded = ((words + 0x7FFF + (words >> 16 & 1)) >> 16).astype(np.uint16)
        return [_SEED.pack(seed), nibbles(bits), rounded.ravel(), planes]

    def decode_tokens(self, reader: Reader, y: Tensor) -> bool:
        count, width = y.shape
        seed, bits = int(reader.take(np.uint32, 1)[0]), reader.nibbles(count)
        words = reader.take(np.uint16, int(np.count_nonzero(bits)) * width.bit_count())
        planes = reader.take(np.uint8, int(bits.sum(dtype=np.int64)) * width // 8)
        if bits.max() > 8 or (words >= 0x7F80).any():
            return False
        scales = (words.astype(np.uint32) << 16).view(np.float32).reshape(-1, width.bit_count())
        token_kernels.tokenwise_decode(planes, scales, bits, seed, y)
        return True


def _allocation(
    levels: NDArray[np.int64], width: int, nbytes: int
) -> tuple[NDArray[np.int64], NDArray[np.uint8]]:
    """Return the probability and the bits of each token, from the logarithms of their norms."""
    has_values = levels > LOG_ZERO
    chances, bits = np.zeros(len(levels), np.int64), np.zeros(len(levels), np.uint8)
    if not has_values.any():
        return chances, bits
    keys = levels[has_values] * _TURNS + np.arange(has_values.sum()) % _TURNS
    plane, smallest = width // 8, width // 8 + 2 * width.bit_count()
    capacity = max(nbytes, smallest, _LEAST_BYTES)
    # Only tokens of one bit are drawn, so each further bit is paid with certainty.
    costs = _CHANCES * smallest + (_BITS.astype(np.int64) - 1) * plane * _CERTAIN

    def fits(price: int) -> bool:
        at = (keys - price) // _TURNS
        drawn = int(_CHANCES.take(at, mode="clip").sum())
        rounding = -drawn % _CERTAIN * smallest
        return int(costs.take(at, mode="clip").sum()) + rounding <= capacity * _CERTAIN

    prices = range(int(keys.min()) - len(_RATIOS) * _TURNS, int(keys.max()) + 1)
    at = (keys - prices[bisect.bisect_left(prices, True, hi=len(prices) - 1, key=fits)]) // _TURNS
    chances[has_values], bits[has_values] = (t.take(at, mode="clip") for t in (_CHANCES, _BITS))
    return chances, bits
