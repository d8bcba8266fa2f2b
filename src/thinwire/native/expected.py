"""The AQ-SGD step relative to a prediction, as one call for each message, for ends on the CPU.

Bit-identical to the operations in ``schemes.aq_sgd``, except for the gains that a sender
chooses, which are transmitted. Tensors are contiguous, and float32 unless stated otherwise.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.native import library
from thinwire.native.delta_reference import StorageFormat
from thinwire.native.expect import LinearMap
from thinwire.native.kernels import format_of_tile, to_struct
from thinwire.native.reference import IntegerFormat
from thinwire.native.tensors import DTYPES
from thinwire.native.threads import count_threads
from thinwire.native.tile import TileFormat

_INT, _LONG, _FLOAT, _POINTER = ctypes.c_int, ctypes.c_int64, ctypes.c_float, ctypes.c_void_p


class _Known(ctypes.Structure):
    """``tw_known`` in csrc/expected_api.h."""

    _fields_ = (
        *(("rows", _LONG), ("n", _LONG), ("width", _LONG)),
        *(("count", _LONG), ("ids", _POINTER), ("tables", _POINTER), ("sizes", _POINTER)),
        *(("scale", _FLOAT), ("factor", _FLOAT), ("from_", _POINTER), ("packed", _POINTER)),
        *(("source", _POINTER), ("source_packed", _POINTER), ("seen", _POINTER)),
        *(("leads", _INT), ("centre_count", _INT), ("centres", _POINTER)),
        *(("centre_sizes", _POINTER), ("codes", _POINTER), ("exponents", _POINTER)),
        *(("every", _LONG), ("shown", _POINTER)),
    )


class _Becomes(ctypes.Structure):
    """``tw_becomes``."""

    _fields_ = (("y", _POINTER), ("to", _POINTER), ("observed", _POINTER))


def takes(fmt: IntegerFormat | TileFormat) -> bool:
    """Return whether the kernels are available and code rows in ``fmt``."""
    noisy = isinstance(fmt, IntegerFormat) and fmt.stochastic
    return not noisy and library.library() is not None


class PredictedStep:
    """The step for a message of ``shape`` (rows, n), with positions of ``width`` values each.

    The prediction is the sum of ``tables`` at ``ids`` [rows * n / width] each, times ``scale``.
    ``references``: one for each row, stored as ``storage``, if any. Keeps its arguments alive.
    """

    def __init__(
        self,
        shape: tuple[int, int],
        width: int,
        ids: Sequence[Tensor],
        tables: Sequence[Tensor],
        scale: float = 1.0,
        references: Any = None,
        storage: StorageFormat = torch.float32,
    ) -> None:
        count = len(tables)
        pointers = _pointers(ids), _pointers(tables), (_LONG * count)(*[t.shape[0] for t in tables])
        self._held: list[Any] = [ids, tables, references, pointers]
        self._known = _Known(
            *(*shape, width, count, *map(ctypes.addressof, pointers), scale, 1.0 / scale),
            None if references is None else ctypes.addressof(references),
            _pack_format(storage),
        )

    def see(self, rows: Sequence[Tensor], storage: StorageFormat, seen: Tensor) -> None:
        """Add activations ``rows``, stored as ``storage``, as inputs; their values are written to
        ``seen``."""
        pointers = _pointers(rows)
        self._held += [rows, pointers, seen]
        self._known.source, self._known.seen = ctypes.addressof(pointers), seen.data_ptr()
        self._known.source_packed = _pack_format(storage)

    def add_map(
        self, centres: Sequence[Tensor], linear: LinearMap | None, every: int, shown: Tensor | None
    ) -> None:
        """Add the map ``linear`` of the activations, or else of the references, to the prediction.

        The means in the tables ``centres`` are subtracted from its input, which is written to
        ``shown`` at every ``every``-th position.
        """
        context, count = self._known, len(centres)
        pointers = _pointers(centres), (_LONG * count)(*[t.shape[0] for t in centres])
        self._held += [centres, shown, pointers, linear]
        context.leads, context.centre_count, context.every = 1, count, every
        context.centres, context.centre_sizes = map(ctypes.addressof, pointers)
        if linear is not None:
            context.codes, context.exponents = linear.codes.data_ptr(), linear.exponents.data_ptr()
        if shown is not None:
            context.shown = shown.data_ptr()

    def encode(
        self,
        fmt: IntegerFormat | TileFormat,
        dtype: torch.dtype,
        x: int,
        payload: Any,
        y: Tensor,
        after: Any,
        observed: Tensor | None,
        ordinary: int,
        weighed: bool,
    ) -> list[tuple[float, float]] | None:
        """Encode ``x`` (an address) into ``payload``, gains first.

        ``y`` [rows, n] receives the decoded values, ``after`` the new references, and ``observed``
        the values from which tables learn. Returns each row's energies of the difference and of the
        value if ``weighed``. None, with all outputs undefined, if a value cannot be coded, or a
        position is an outlier relative to the ``ordinary``-th smallest magnitude (0: no check).
        """
        context = self._known
        out = _becomes(y, after, observed)
        energies = (_FLOAT * (2 * context.rows))() if weighed else None
        nbytes = _functions()[0](
            _native_format(fmt),
            ctypes.byref(context),
            DTYPES[dtype],
            x,
            ctypes.byref(out),
            ordinary,
            payload,
            energies,
            count_threads(),
        )
        if nbytes != -1:
            return None
        gains = energies[:] if energies else []
        return list(zip(gains[::2], gains[1::2], strict=True))

    def decode(
        self,
        fmt: IntegerFormat | TileFormat,
        payload: Any,
        dtype: torch.dtype,
        x: int,
        y: Tensor,
        after: Any,
        observed: Tensor | None,
    ) -> bool:
        """Decode into ``x`` of ``dtype`` (an address); False, with all outputs undefined, if the
        payload is invalid."""
        out = _becomes(y, after, observed)
        status: int = _functions()[1](
            _native_format(fmt),
            ctypes.byref(self._known),
            payload,
            ctypes.byref(out),
            DTYPES[dtype],
            x,
            count_threads(),
        )
        return status < 0


def _pack_format(storage: StorageFormat) -> int | None:
    return ctypes.addressof(to_struct(storage)._obj) if isinstance(storage, IntegerFormat) else None  # noqa: SLF001


def _native_format(fmt: IntegerFormat | TileFormat) -> Any:
    return to_struct(fmt) if isinstance(fmt, IntegerFormat) else format_of_tile(fmt)


def _pointers(tensors: Sequence[Tensor]) -> Any:
    return (_POINTER * len(tensors))(*[t.data_ptr() for t in tensors])


def _becomes(y: Tensor, after: Any, observed: Tensor | None) -> _Becomes:
    to = None if after is None else ctypes.addressof(after)
    return _Becomes(y.data_ptr(), to, None if observed is None else observed.data_ptr())


@functools.cache
def _functions() -> tuple[Any, Any]:
    both = _LONG, _POINTER, _POINTER
    encode = _INT, _POINTER, _POINTER, _LONG, _POINTER, _POINTER, _INT
    decode = _POINTER, _POINTER, _INT, _POINTER, _INT
    return (
        library.declare("tw_expected_encode", *both, *encode),
        library.declare("tw_expected_decode", *both, *decode),
    )
