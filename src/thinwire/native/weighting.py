"""The fused kernels of weighted AQ-SGD, before and after the codec ``entropy``.

``schemes/aq_sgd/weighted.py`` is the torch twin of ``csrc/weighting.h`` and ``weighting_api.h``.
Each operation is a single one in float32, so all machines get the same bits. Tensors are
contiguous, and on the CPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.native import entropy, kernels, library
from thinwire.native.delta_reference import StorageFormat
from thinwire.native.tensors import DTYPES
from thinwire.native.threads import count_threads
from thinwire.native.token_kernels import array_address, call_kernel
from thinwire.native.tokens import GROUP

#: The slot of a token that is predicted by its reference.
REFERENCE = -1
_WHOLE = 2.0**23  # From here on, every float32 is an integer.


class References(NamedTuple):
    """The stored references of a message.

    Attributes:
        shape: The message's rows, positions and width.
        lengths: The number of valid values in each row, which are whole tokens.
        rows: The reference of each row in ``storage``, of that length. None stands for zeros.
    """

    shape: tuple[int, ...]
    lengths: NDArray[np.int64]
    rows: Sequence[Tensor | None]
    storage: StorageFormat


class Prediction(NamedTuple):
    """The valid tokens of a message, and the values that both ends expect for them.

    Attributes:
        places: The row of each token in tensors of the shape [positions, width].
        slots: Its row in ``table``, to which ``mean`` is added, or ``REFERENCE``. The latter holds
            for all tokens of a message's row, or for none.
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

    def outer(self) -> Tensor:
        """Return their products, [tokens, width]."""
        return torch.from_numpy(self.tokens[:, None] * self.channels)


class Sample(NamedTuple):
    """Some ascending ``places``, and float32 memory [places, width] for their tokens."""

    places: NDArray[np.int64]
    values: Tensor


class Outputs(NamedTuple):
    """The memory that receives the decoded values of a message.

    Attributes:
        references: For each row, its new reference, or None if it leaves none.
        sample: The tokens that are learned from.
        values: If they are needed, all values [positions, width], within the range of their dtype.
            Their padding is set to zero.
    """

    references: Sequence[Tensor | None]
    sample: Sample
    values: Tensor | None


def has_kernels(width: int) -> bool:
    """Return whether the kernels below take tokens of this width."""
    return library.library() is not None and width % GROUP == 0


def inspect_references(references: References, sample: Sample, largest: Tensor) -> bool:
    """Write a ``sample`` of the references, and the ``largest`` magnitude of each position.

    Positions without a reference are skipped. Returns whether the references are valid.
    """
    arguments = _pack_references(references), _pack_sample(sample), largest.data_ptr()
    return bool(call_kernel("weighting_inspect", *arguments, count_threads()))


def weigh_changes(
    a: Tensor, references: References, prediction: Prediction, weights: Factors, weighted: Tensor
) -> bool:
    """Write the differences of ``a`` from its prediction, times ``weights``, to ``weighted``.

    ``a`` has all positions, and the float32 ``weighted`` has the valid tokens. Returns whether the
    references are valid.
    """
    arguments = a, _pack_references(references), _pack_weighting(prediction, weights), weighted
    return bool(call_kernel("weighting_weigh", *arguments, count_threads()))


def add_changes(
    weighted: Tensor,
    step: float,
    references: References,
    prediction: Prediction,
    inverses: Factors,
    outputs: Outputs,
) -> bool:
    """Round ``weighted`` to ``step``, multiply it by the ``inverses``, and add the prediction.

    Returns whether the result is finite, and the new references can hold it.
    """
    steps = np.array([step, entropy.inverse(step)], np.float32)
    inputs = weighted, steps, _pack_references(references), _pack_weighting(prediction, inverses)
    after = np.array(_list_addresses(outputs.references), np.int64)
    values = 0 if outputs.values is None else outputs.values
    sample = _pack_sample(outputs.sample)
    return bool(call_kernel("weighting_restore", *inputs, after, sample, values, count_threads()))


def round_values(values: Tensor, step: float) -> Tensor:
    """Round as the kernel does, alike for values that were encoded with ``step`` and decoded."""
    units = values * entropy.inverse(step)
    return torch.where(units.abs() < _WHOLE, (units.round() + 0.0) * step, values)  # without -0


def _list_addresses(rows: Sequence[Tensor | None]) -> list[int]:
    return [0 if row is None else row.data_ptr() for row in rows]


def _pack_references(references: References) -> NDArray[np.int64]:
    """Return the structure ``References``, followed by the addresses of the rows."""
    storage = references.storage
    if isinstance(storage, torch.dtype):
        format_fields = DTYPES[storage], 0
    else:
        format_fields = 0, kernels.get_format_address(storage)
    fields = [*references.shape, array_address(references.lengths), *format_fields]
    packed = np.array([*fields, 0, *_list_addresses(references.rows)], np.int64)
    packed[len(fields)] = array_address(packed) + packed.itemsize * (len(fields) + 1)
    return packed


def _pack_sample(sample: Sample) -> NDArray[np.int64]:
    fields = array_address(sample.places), len(sample.places), sample.values.data_ptr()
    return np.array(fields, np.int64)


def _pack_weighting(prediction: Prediction, factors: Factors) -> NDArray[np.int64]:
    arrays = prediction.slots, prediction.table, prediction.mean, *factors
    return np.array([array_address(array) for array in arrays], np.int64)
