"""The fields that ``entropy:BITS,dither`` adds to a payload, and the steps that follow from them.

Both ends draw the same uniform noise, one step wide. The sender adds it before rounding, which
makes the symbols unbiased. The receiver subtracts it, which halves the variance of the error to a
twelfth of the squared step (Roberts 1962; Schuchman 1964).

Any share of the noise can be subtracted without a bias. For a token far below the step, most
symbols are zero, and subtracting all the noise would add more error than it removes. The share
therefore falls with the token's magnitude, down to none for a token of zeros.
"""

from __future__ import annotations

import dataclasses
import struct
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.budget import Reader
from thinwire.native.tokens import OCTAVE, power

_HEADER = struct.Struct("<IIH")  # the seed, the number of sinks, and the width of joined vectors
_SINK_BYTES = 5
_NARROWEST = 8  # values; a bit for each narrower vector would take too much of the budget


def compute_shares(magnitudes: NDArray[np.int64]) -> NDArray[np.float32]:
    """Return the share of its noise to subtract from each token.

    ``magnitudes`` are the logarithms of the tokens' mean magnitudes in steps. The best share is six
    times the variance of stochastic rounding, which is close to four times a small magnitude.
    """
    shares: NDArray[np.float32] = power(np.minimum(magnitudes + 2 * OCTAVE, 0)).astype(np.float32)
    return shares


@dataclasses.dataclass(frozen=True)
class DitherFields:
    """The dither's part of a payload.

    Attributes:
        seed: The seed of the noise, in 32 bits.
        sinks: The indices of the tokens that have finer steps.
        refinements: For each sink, the half octaves by which its step is finer.
        vector_width: The width of the tensor, if its tokens are narrow vectors joined together, and
            only some vectors of a token are zero. Otherwise it is 0.
        is_zero: Whether each of those vectors is zero, [tokens, vectors in a token].
    """

    seed: int
    sinks: NDArray[np.uint32]
    refinements: NDArray[np.uint8]
    vector_width: int
    is_zero: NDArray[np.bool_]

    @property
    def nbytes(self) -> int:
        """The size of the buffers of ``pack``."""
        return _HEADER.size + _SINK_BYTES * len(self.sinks) + -(-self.is_zero.size // 8)

    def pack(self) -> list[Any]:
        """Return the buffers that ``read`` reads."""
        header = _HEADER.pack(self.seed, len(self.sinks), self.vector_width)
        return [header, self.sinks, self.refinements, np.packbits(self.is_zero, bitorder="little")]

    @classmethod
    def read(cls, reader: Reader, count: int, width: int) -> Self | None:
        """Read the fields for ``count`` tokens of ``width``, or return None if they are invalid."""
        seed, sink_count, vector_width = reader.unpack(_HEADER)
        sinks = reader.take(np.uint32, sink_count)
        refinements = reader.take(np.uint8, sink_count)
        if (sinks >= count).any() or (sinks[1:] <= sinks[:-1]).any():
            return None
        if vector_width and not _NARROWEST <= vector_width <= width:
            return None
        vectors = width // vector_width if vector_width else 0
        packed = reader.take(np.uint8, -(-count * vectors // 8))
        is_zero = np.unpackbits(packed, count=count * vectors, bitorder="little").astype(np.bool_)
        return cls(seed, sinks, refinements, vector_width, is_zero.reshape(count, vectors))

    def clear_zero_vectors(self, y: Tensor) -> None:
        """Remove the noise from the vectors of the decoded tokens ``y`` that were zero."""
        if self.vector_width:
            _view_vectors(y, self.vector_width)[torch.from_numpy(self.is_zero)] = 0


def find_zero_vectors(
    x: Tensor, vector_width: int, token_width: int
) -> tuple[int, NDArray[np.bool_]]:
    """Return the last two of the ``DitherFields`` for the padded tokens ``x``."""
    if _NARROWEST <= vector_width < min(token_width, x.shape[1]):
        is_zero = ~_view_vectors(x, vector_width).any(2).numpy()
        joined = is_zero[:, : token_width // vector_width]  # without the padding
        if (joined.any(1) & ~joined.all(1)).any():
            return vector_width, is_zero
    return 0, np.zeros((len(x), 0), np.bool_)


def _view_vectors(tokens: Tensor, width: int) -> Tensor:
    """Return the whole vectors of ``width`` in each token, [tokens, vectors, width]."""
    return tokens.unfold(1, width, width)
