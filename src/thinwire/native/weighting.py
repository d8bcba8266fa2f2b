"""The arithmetic of weighted schemes around the codec ``entropy``, and its kernels.

The torch code is the twin of ``csrc/weighting.h``. Each operation is a single one in float32, so
all machines get the same bits. Tensors are contiguous, and on the CPU.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.native import entropy, library
from thinwire.native.token_kernels import array_address, call_kernel
from thinwire.native.tokens import GROUP

#: The slot of a token that is predicted by its reference.
REFERENCE = -1
_WHOLE = 2.0**23  # From here on, every float32 is an integer.


class Prediction(NamedTuple):
    """The valid tokens of a message, and the values that both ends expect for them.

    Attributes:
        places: The row of each token in tensors of the shape [positions, width].
        slots: Its row in ``table``, to which ``mean`` is added, or ``REFERENCE``.
        table: Float32 [slots, width].
        mean: Float32 [width].
    """

    places: NDArray[np.int64]
    slots: NDArray[np.int64]
    table: NDArray[np.float32]
    mean: NDArray[np.float32]


class Factors(NamedTuple):
    """A factor for each valid token, and one for each channel."""

    tokens: NDArray[np.float32]
    channels: NDArray[np.float32]


def weigh(x: Tensor, y: Tensor, prediction: Prediction, factors: Factors, z: Tensor) -> None:
    """Write the weighted differences of ``x`` from its prediction to ``z`` [tokens, width].

    ``y`` has the shape of ``x``, and holds the references. It and ``z`` are float32.
    """
    if _has_kernels(z):
        call_kernel("weighting_weigh", x, y, _addresses(prediction, factors), z)
    else:
        difference = x[prediction.places].float() - _predict(y, prediction)
        torch.mul(difference, _outer(factors), out=z)


def restore(z: Tensor, step: float, prediction: Prediction, factors: Factors, y: Tensor) -> bool:
    """Round ``z`` to ``step``, weigh it by the inverse ``factors``, and add the prediction.

    The result replaces the references in ``y``. It is the same for a ``z`` that was encoded with
    that step and for the decoded one. Returns whether it is finite.
    """
    inverse = entropy.inverse(step)
    if _has_kernels(z):
        steps = np.array([step, inverse], np.float32)
        return bool(call_kernel("weighting_restore", z, steps, _addresses(prediction, factors), y))
    units = z * inverse
    rounded = torch.where(units.abs() < _WHOLE, (units.round() + 0.0) * step, z)  # without -0
    values = _predict(y, prediction) + rounded * _outer(factors)
    y[prediction.places] = values
    return bool(values.isfinite().all())


def _has_kernels(z: Tensor) -> bool:
    return library.library() is not None and z.shape[1] % GROUP == 0


def _addresses(prediction: Prediction, factors: Factors) -> NDArray[np.int64]:
    return np.array([array_address(array) for array in (*prediction, *factors)], np.int64)


def _predict(y: Tensor, prediction: Prediction) -> Tensor:
    places, slots, table, mean = map(torch.from_numpy, prediction)
    return torch.where(slots[:, None] == REFERENCE, y[places], table[slots] + mean)


def _outer(factors: Factors) -> Tensor:
    return torch.from_numpy(factors.tokens[:, None] * factors.channels)
