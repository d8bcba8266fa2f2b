"""The compiled kernels of the integer codecs and of the AQ-SGD step, called through ctypes.

Each processes all rows of a tensor at once, which may have different lengths, and matches the
functions of ``reference`` and ``delta_reference`` bit for bit. The GIL is released; large tensors
are split over ``count_threads()`` threads.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from thinwire.native import library
from thinwire.native.delta_reference import StorageFormat
from thinwire.native.reference import IntegerFormat
from thinwire.native.tensors import DTYPES, arguments, row_lengths, with_rows
from thinwire.native.tensors import usable as usable
from thinwire.native.threads import count_threads
from thinwire.native.tile import TileFormat

_SYMMETRIC, _STOCHASTIC, _STD, _HADAMARD, _TILE = 1, 2, 4, 8, 16
_FP16_MAX = torch.finfo(torch.float16).max


class _Format(ctypes.Structure):
    """``tw_format`` in csrc/level.h."""

    _fields_ = (("bits", ctypes.c_int32), ("flags", ctypes.c_int32), ("group", ctypes.c_int64))


def to_struct(fmt: IntegerFormat) -> Any:
    """Return the ``tw_format`` of a format, cached in its object: hashing six fields takes longer
    than a kernel."""
    native = fmt.__dict__.get("_native")
    if native is None:
        native = fmt.__dict__["_native"] = _make_format(fmt)
    return native


@functools.cache
def get_format_address(fmt: IntegerFormat) -> int:
    """Return the address of the result of ``to_struct``, which this cache keeps alive."""
    return ctypes.cast(to_struct(fmt), ctypes.c_void_p).value or 0


@functools.cache
def format_of_tile(fmt: TileFormat) -> Any:
    """Return the ``tw_format`` of the codec tile, for functions that accept it."""
    return ctypes.byref(_Format(fmt.bits, _TILE, 0))


def _make_format(fmt: IntegerFormat) -> Any:
    flags = 0
    if fmt.symmetric:
        flags |= _SYMMETRIC
    if fmt.stochastic:
        flags |= _STOCHASTIC
    if fmt.std:
        flags |= _STD
    if fmt.hadamard:
        flags |= _HADAMARD
    return ctypes.byref(_Format(fmt.bits, flags, fmt.group))


class _Functions:
    """The library's functions with their types declared."""

    def __init__(self) -> None:
        pointer, integer, number = ctypes.c_void_p, ctypes.c_int, ctypes.c_int64
        tensor = (integer, pointer, number, number, number, pointer)
        self.encode: Callable[..., int] = library.declare(
            "tw_encode", number, pointer, *tensor, pointer, pointer, integer
        )
        self.decode: Callable[..., int] = library.declare(
            "tw_decode", number, pointer, pointer, *tensor, integer
        )
        references = (integer, pointer, pointer, pointer)
        self.delta_encode: Callable[..., int] = library.declare(
            "tw_delta_encode",
            number,
            *(pointer, *tensor, *references, pointer, pointer, pointer, integer),
        )
        self.delta_decode: Callable[..., int] = library.declare(
            "tw_delta_decode",
            number,
            *(pointer, pointer, number, number, pointer, *references),
            *(integer, pointer, number, integer),
        )


@functools.cache
def _functions() -> _Functions:
    return _Functions()


def addresses(rows: Sequence[Tensor] | Tensor) -> Any:
    """Return the address of each row's data as a ctypes array; it does not keep the rows alive."""
    if isinstance(rows, Tensor):
        step = rows.stride(0) * rows.element_size()
        pointers = rows.data_ptr() + step * np.arange(rows.shape[0], dtype=np.int64)
        return (ctypes.c_void_p * rows.shape[0]).from_buffer(pointers.data)
    return (ctypes.c_void_p * len(rows))(*[row.data_ptr() for row in rows])


def _storage(storage: StorageFormat) -> tuple[int, Any]:
    return (DTYPES[storage], None) if isinstance(storage, torch.dtype) else (0, to_struct(storage))


def encode(
    x: Tensor, sizes: Sequence[int] | None, fmt: IntegerFormat, seeds: Tensor, out: Tensor
) -> int:
    """Encode the first ``sizes[i]`` values of each row of ``x`` [rows, n] into ``out``.

    Returns -1, or the index (row * n + column) of a value that cannot be coded, with ``out``
    undefined.
    """
    x = with_rows(x)
    return _functions().encode(
        to_struct(fmt),
        *arguments(x, sizes),
        seeds.data_ptr() if fmt.stochastic else None,
        out.data_ptr(),
        count_threads(),
    )


def decode(payload: Tensor, sizes: Sequence[int] | None, fmt: IntegerFormat, y: Tensor) -> bool:
    """Decode into ``y`` [rows, n] with contiguous rows; zeros beyond each row's size.

    Returns False, with ``y`` undefined, if a scale or offset in the payload is invalid.
    """
    threads = count_threads()
    return (
        _functions().decode(to_struct(fmt), payload.data_ptr(), *arguments(y, sizes), threads) < 0
    )


def delta_encode(
    x: Tensor,
    sizes: Sequence[int] | None,
    fmt: IntegerFormat,
    seeds: Tensor,
    out: Tensor,
    before: Sequence[Tensor] | Tensor,
    after: Sequence[Tensor] | Tensor,
    storage: StorageFormat,
    energies: Tensor | None = None,
) -> int:
    """Run the AQ-SGD step: encode the changes of ``x`` [rows, n] and update the references.

    ``before`` and ``after`` hold each row's reference in its storage format; pass the same tensors
    to update in place. ``energies`` [rows, 2] float32 receives each row's energy of change and
    value. Returns -1, or the index of a value that cannot be coded, with ``out`` and ``after``
    undefined.
    """
    x = with_rows(x if x.dtype != torch.float16 else x.to(torch.float32))
    return _functions().delta_encode(
        to_struct(fmt),
        *arguments(x, sizes),
        *_storage(storage),
        addresses(before),
        addresses(after),
        seeds.data_ptr() if fmt.stochastic else None,
        out.data_ptr(),
        None if energies is None else energies.data_ptr(),
        count_threads(),
    )


def delta_decode(
    payload: Tensor,
    shape: tuple[int, int],
    sizes: Sequence[int] | None,
    fmt: IntegerFormat,
    before: Sequence[Tensor] | Tensor,
    after: Sequence[Tensor] | Tensor,
    storage: StorageFormat,
    y: Tensor | None = None,
) -> bool:
    """Run the receiver's half: update references by ``payload`` for ``shape`` = (rows, n).

    ``y`` [rows, n] of any supported dtype, rows contiguous, receives the decoded values.
    Returns False, with ``after`` and ``y`` undefined, if the payload or a sum is invalid.
    """
    if y is not None and y.dtype == torch.float16:
        wide = torch.empty_like(y, dtype=torch.float32)
        valid = delta_decode(payload, shape, sizes, fmt, before, after, storage, wide)
        y.copy_(wide.clamp(-_FP16_MAX, _FP16_MAX))
        return valid
    rows, n = shape
    return (
        _functions().delta_decode(
            to_struct(fmt),
            payload.data_ptr(),
            rows,
            n,
            row_lengths(sizes),
            *_storage(storage),
            addresses(before),
            addresses(after),
            0 if y is None else DTYPES[y.dtype],
            None if y is None else y.data_ptr(),
            0 if y is None else y.stride(0),
            count_threads(),
        )
        < 0
    )


class Bound:
    """The kernels of a format for contiguous tensors [rows, n] of one dtype on the CPU, with whole
    rows.

    Constant arguments are converted once, and memory is passed by address (tensors by ``data_ptr``,
    payloads by ``address``, references by ``addresses``), so that a message of known shape costs
    one call. References are stored as ``storage``; there is no noise. Not thread-safe.
    """

    def __init__(
        self, fmt: IntegerFormat, dtype: torch.dtype, rows: int, n: int, storage: StorageFormat
    ) -> None:
        functions = _functions()
        self._encode, self._decode = functions.encode, functions.decode
        self._delta_encode, self._delta_decode = functions.delta_encode, functions.delta_decode
        self._fmt, self._dtype, self._rows, self._n = to_struct(fmt), DTYPES[dtype], rows, n
        self._how = _storage(storage)
        self._energies = (ctypes.c_float * (2 * rows))()

    def encode(self, x: int, payload: Any) -> bool:
        """Encode ``x``; False, with the payload undefined, if a value cannot be coded."""
        fmt, dtype, rows, n, threads = self._constants()
        return self._encode(fmt, dtype, x, rows, n, n, None, None, payload, threads) < 0

    def decode(self, payload: Any, y: int) -> bool:
        """Decode into ``y``; False, with ``y`` undefined, if the payload is invalid."""
        fmt, dtype, rows, n, threads = self._constants()
        return self._decode(fmt, payload, dtype, y, rows, n, n, None, threads) < 0

    def delta_encode(
        self, x: int, before: Any, after: Any, payload: Any
    ) -> list[tuple[float, float]] | None:
        """Run the AQ-SGD step and return each row's energies of change and value.

        None, with the payload and ``after`` undefined, if a value cannot be coded.
        """
        fmt, dtype, rows, n, threads = self._constants()
        x_and_references = dtype, x, rows, n, n, None, *self._how, before, after
        energies = self._energies
        if self._delta_encode(fmt, *x_and_references, None, payload, energies, threads) >= 0:
            return None
        gains = energies[:]
        return list(zip(gains[::2], gains[1::2], strict=True))

    def delta_decode(self, payload: Any, before: Any, after: Any, y: int) -> bool:
        """Run the receiver's half; False, with ``after`` and ``y`` undefined, if the payload is
        invalid."""
        fmt, dtype, rows, n, threads = self._constants()
        references = rows, n, None, *self._how, before, after
        return self._delta_decode(fmt, payload, *references, dtype, y, n, threads) < 0

    def _constants(self) -> tuple[Any, int, int, int, int]:
        return self._fmt, self._dtype, self._rows, self._n, count_threads()


def bound(
    fmt: IntegerFormat,
    dtype: torch.dtype,
    rows: int,
    n: int,
    storage: StorageFormat = torch.float32,
) -> Bound | None:
    """Return the kernels for tensors [rows, n] of ``dtype`` and references stored as ``storage``.

    None if there are none for these.
    """
    fits = dtype in (torch.float32, torch.bfloat16) and rows * n > 0 and not fmt.stochastic
    return Bound(fmt, dtype, rows, n, storage) if fits and library.library() is not None else None


def address(view: memoryview, start: int = 0) -> Any:
    """Return the address of a writable buffer from ``start`` on; keeps the buffer alive."""
    return ctypes.byref(ctypes.c_char.from_buffer(view, start))
