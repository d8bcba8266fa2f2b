"""The compiled kernels of the codecs ``entropy`` and ``tokenwise``, called through ctypes.

Each function matches its twin in ``tokens``, ``entropy`` or ``tokenwise`` bit for bit, which
documents it and which it calls if there is no library. Those of ``entropy`` divide a large
message among threads.
"""

from __future__ import annotations

import ctypes
import functools
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.native import entropy, library, tokens, tokenwise
from thinwire.native.entropy import Model, Streams
from thinwire.native.tensors import DTYPES
from thinwire.native.threads import count_threads

_LONG = ctypes.c_int64


class _StreamMemory(threading.local):
    """The memory into which a thread encodes. It is kept, since new pages cost much time."""

    def __init__(self) -> None:
        self._memory = np.empty((2, 0), np.float32)

    def reserve(self, nbytes: int) -> tuple[NDArray[np.uint16], NDArray[np.float32]]:
        """Return memory for ``nbytes`` of words, and for as many of escapes."""
        size = -(-nbytes // 4)
        if self._memory.shape[1] < size:
            # Numpy would ask for huge pages, of which the escapes use only a few bytes.
            self._memory = torch.empty((2, size), dtype=torch.float32, device="cpu").numpy()
        words, escapes = self._memory
        return words.view(np.uint16)[: nbytes // 2], escapes[: nbytes // 4]


_stream_memory = _StreamMemory()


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
    arrays: list[NDArray[Any]] = [model.tokens, model.channels, table]
    seed = 0
    if model.dither is not None:
        seed = model.dither.seed
        arrays += [model.dither.steps, model.dither.inverses, model.dither.shares]
    addresses = [array_address(array) for array in arrays]
    fields = np.zeros(8, np.int64)
    fields[: 2 + len(arrays)] = steps.view(np.int64)[0], seed, *addresses
    return call_kernel(name, fields, *arguments)


def _pack_streams(streams: Streams, width: int) -> NDArray[np.int64]:
    words = array_address(streams.words), len(streams.words)
    escapes = array_address(streams.escapes), len(streams.escapes)
    blocks = array_address(streams.block_words), entropy.block_tokens(width)
    return np.array([*words, *escapes, *blocks], np.int64)


def norms(x: Tensor) -> tokens.Norms | None:
    """See ``tokens.norms``."""
    if library.library() is None:
        return tokens.norms(x)
    found = tokens.Norms(*np.empty((2, len(x)), np.float32))
    return found if call_kernel("tokens_norms", x, *found, count_threads()) else None


def magnitudes(
    x: Tensor, factors: NDArray[np.float32]
) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    """See ``entropy.magnitudes``."""
    if library.library() is None:
        return entropy.magnitudes(x, factors)
    by_token, by_channel = (np.zeros(size, np.int32) for size in x.shape)
    call_kernel("entropy_magnitudes", x, factors, by_token, by_channel, count_threads())
    return by_token, by_channel


def entropy_cost(x: Tensor, model: Model, stride: int) -> int:
    """See ``entropy.cost``."""
    if library.library() is None:
        return entropy.cost(x, model, stride)
    return _call_with_model("entropy_cost", model, model.tables.costs, x, stride)


def entropy_encode(x: Tensor, model: Model, capacity: int) -> Streams | None:
    """See ``entropy.encode``. The next call in this thread overwrites the result."""
    if library.library() is None:
        return entropy.encode(x, model, capacity)
    count, width = x.shape
    words, escapes = _stream_memory.reserve(capacity)
    block_words = np.empty(-(-count // entropy.block_tokens(width)), np.int64)
    fields = _pack_streams(Streams(words, block_words, escapes), width)
    if not _call_with_model(
        "entropy_encode", model, model.tables.codes, x, fields, count_threads()
    ):
        return None
    return Streams(words[: fields[1]], block_words, escapes[: fields[3]])


def entropy_decode(streams: Streams, model: Model, y: Tensor) -> bool:
    """See ``entropy.decode``."""
    if library.library() is None:
        return entropy.decode(streams, model, y)
    arguments = _pack_streams(streams, y.shape[1]), y, count_threads()
    return bool(_call_with_model("entropy_decode", model, model.tables.symbols, *arguments))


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
