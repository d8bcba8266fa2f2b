"""The compiled kernels of the codecs ``entropy`` and ``tokenwise``, called through ctypes.

Each function matches its twin in ``tokens``, ``entropy`` or ``tokenwise`` bit for bit, which
documents it and which it calls if there is no library. The kernels use one thread.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.native import entropy, library, tokens, tokenwise
from thinwire.native.entropy import Model, Streams
from thinwire.native.tensors import DTYPES

_LONG = ctypes.c_int64
_WORD_PADDING = 4 * tokens.GROUP  # words that the kernels may touch beyond their streams


def call_kernel(name: str, *arguments: Any) -> int:
    """Call a kernel with integers, arrays and tensors of tokens, which are all passed in 64 bits.

    The structures of ``csrc/tokens_types.h`` are arrays of int64.
    """
    held = [
        np.array([DTYPES[x.dtype], x.data_ptr(), *x.shape], np.int64) if torch.is_tensor(x) else x
        for x in arguments
    ]
    numbers = [x if isinstance(x, int) else array_address(x) for x in held]
    return _declare(name, len(numbers))(*numbers)


@functools.cache
def _declare(name: str, count: int) -> Callable[..., int]:
    return library.declare(f"tw_{name}", _LONG, *[_LONG] * count)


def array_address(array: NDArray[Any]) -> int:
    assert array.flags.c_contiguous
    address: int = array.__array_interface__["data"][0]
    return address


def _call_with_model(name: str, model: Model, table: NDArray[np.int32], *arguments: Any) -> int:
    """Call a kernel whose first argument is an ``EntropyModel``."""
    steps = np.array([model.step, entropy.inverse(model.step)], np.float32)
    arrays = [model.tokens, model.channels, table]
    seed = 0
    if model.dither is not None:
        seed = model.dither.seed
        arrays += [model.dither.steps, model.dither.inverses, model.dither.shares]
    addresses = [array_address(array) for array in arrays]
    fields = np.zeros(8, np.int64)
    fields[: 2 + len(arrays)] = steps.view(np.int64)[0], seed, *addresses
    return call_kernel(name, fields, *arguments)


def _streams(streams: Streams, words: int, width: int) -> NDArray[np.int64]:
    escapes = array_address(streams.escapes), len(streams.escapes)
    blocks = array_address(streams.block_words), entropy.block_tokens(width)
    return np.array([array_address(streams.words), words, *escapes, *blocks], np.int64)


def norms(x: Tensor) -> tokens.Norms | None:
    """See ``tokens.norms``."""
    if library.library() is None:
        return tokens.norms(x)
    found = tokens.Norms(*np.empty((2, len(x)), np.float32))
    return found if call_kernel("tokens_norms", x, *found) else None


def magnitudes(
    x: Tensor, factors: NDArray[np.float32]
) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    """See ``entropy.magnitudes``."""
    if library.library() is None:
        return entropy.magnitudes(x, factors)
    by_token, by_channel = (np.zeros(size, np.int32) for size in x.shape)
    call_kernel("entropy_magnitudes", x, factors, by_token, by_channel)
    return by_token, by_channel


def entropy_cost(x: Tensor, model: Model, stride: int) -> int:
    """See ``entropy.cost``."""
    if library.library() is None:
        return entropy.cost(x, model, stride)
    return _call_with_model("entropy_cost", model, model.tables.costs, x, stride)


def entropy_encode(x: Tensor, model: Model, capacity: int) -> Streams | None:
    """See ``entropy.encode``."""
    if library.library() is None:
        return entropy.encode(x, model, capacity)
    count, width = x.shape
    words = np.empty(capacity // 2 + _WORD_PADDING, np.uint16)
    escapes = np.empty(capacity // 4, np.float32)
    block_words = np.empty(-(-count // entropy.block_tokens(width)), np.int64)
    free = _streams(Streams(words, block_words, escapes), len(words), width)
    if not _call_with_model("entropy_encode", model, model.tables.codes, x, free):
        return None
    return Streams(words[free[1] :], block_words, escapes[free[3] :])


def entropy_decode(streams: Streams, model: Model, y: Tensor) -> bool:
    """See ``entropy.decode``."""
    if library.library() is None:
        return entropy.decode(streams, model, y)
    padded = streams._replace(words=np.append(streams.words, np.zeros(_WORD_PADDING, np.uint16)))
    arguments = _streams(padded, len(streams.words), y.shape[1])
    return bool(_call_with_model("entropy_decode", model, model.tables.symbols, arguments, y))


def tokenwise_encode(
    x: Tensor, factors: NDArray[np.float32], bits: NDArray[np.uint8], seed: int
) -> tuple[NDArray[np.float32], NDArray[np.uint8]]:
    """See ``tokenwise.encode``."""
    if library.library() is None:
        return tokenwise.encode(x, factors, bits, seed)
    width = x.shape[1]
    scales = np.empty((np.count_nonzero(bits), width.bit_count()), np.float32)
    planes = np.empty(int(bits.sum(dtype=np.int64)) * width // 8, np.uint8)
    call_kernel("tokenwise_encode", x, factors, bits, seed, scales, planes)
    return scales, planes


def tokenwise_decode(
    planes: NDArray[np.uint8],
    scales: NDArray[np.float32],
    bits: NDArray[np.uint8],
    seed: int,
    y: Tensor,
) -> None:
    """See ``tokenwise.decode``."""
    if library.library() is None:
        tokenwise.decode(planes, scales, bits, seed, y)
    else:
        call_kernel("tokenwise_decode", planes, scales, bits, seed, y)
