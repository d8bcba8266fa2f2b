"""The compiled prediction kernels, called through ctypes; ``expect`` is their eager twin.

Tensors are contiguous, on the CPU, and float32 unless stated otherwise. The GIL is released.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

import thinwire.native.expect
from thinwire.native import library
from thinwire.native.expect import LinearMap
from thinwire.native.tensors import usable as usable

_INT, _LONG, _POINTER = ctypes.c_int, ctypes.c_int64, ctypes.c_void_p
_TABLES = (_INT, _POINTER, _POINTER, _POINTER)
_SIGNATURES = {
    "": (*_TABLES, _LONG, _LONG, _POINTER),
    "_lead": (
        *(_POINTER, _INT, _POINTER, _POINTER, _INT, _POINTER, _POINTER, _POINTER, _POINTER),
        *(_POINTER, _LONG, _LONG, _POINTER, _LONG, _POINTER),
    ),
    "_weigh": (_POINTER, _POINTER, _POINTER, _LONG, _LONG, _POINTER),
    "_stand": (_POINTER, _POINTER, _POINTER, _LONG, _LONG, _POINTER),
    "_far": (_POINTER, _LONG, _LONG),
    "_largest": (_POINTER, _LONG, _LONG, _POINTER),
    "_learn": (
        *(_POINTER, _POINTER, _POINTER, _LONG, _POINTER),
        *(_POINTER, _LONG, _LONG, _INT, _POINTER, _POINTER),
    ),
}


def expect(ids: Sequence[Tensor], tables: Sequence[Tensor]) -> Tensor:
    n, width = len(ids[0]), tables[0].shape[1]
    y = torch.empty((n, width), dtype=torch.float32)
    pointers, kept = _tables(ids, tables, n, width)
    _function("")(*pointers, n, width, y.data_ptr())
    del kept
    return y


def predict(
    ids: Sequence[Tensor],
    own: Sequence[Tensor],
    centres: Sequence[Tensor],
    linear: LinearMap | None,
    x: Tensor,
    every: int,
) -> tuple[Tensor | None, Tensor | None]:
    x = x.contiguous()
    n, width = x.shape
    (count, at, *tables), kept = _tables(ids if own else [], own, n, width)
    (centre_count, centre_at, *centre_tables), also = _tables(
        ids if centres else [], centres, n, width
    )
    y = torch.empty_like(x) if own or linear else None
    shown = torch.empty((-(-n // every), width), dtype=torch.float32) if every else None
    codes = exponents = None
    if linear is not None:
        if linear.codes.shape != (width, width) or linear.exponents.shape != (width,):
            raise ValueError(
                f"a map of {tuple(linear.codes.shape)} does not fit vectors of {width}"
            )
        codes, exponents = linear.codes.contiguous(), linear.exponents.contiguous()
    _function("_lead")(
        *(at if own else centre_at, count, *tables, centre_count, *centre_tables),
        *(_address(codes), _address(exponents), x.data_ptr(), n, width),
        *(_address(y), every, _address(shown)),
    )
    del kept, also
    return y, shown


def dot_products(x: Tensor, base: Tensor | None, e: Tensor) -> Tensor:
    _check_alike(x, e, base)
    x, sums = x.contiguous(), torch.empty((x.shape[0], 2), dtype=torch.float64)
    _function("_weigh")(x.data_ptr(), _address(base), e.data_ptr(), *x.shape, sums.data_ptr())
    return sums


def add_scaled(base: Tensor | None, e: Tensor, gains: Tensor) -> Tensor:
    _check_alike(e, e, base)
    y = torch.empty_like(e)
    at = _address(base), e.data_ptr(), gains.data_ptr()
    _function("_stand")(*at, *e.shape, y.data_ptr())
    return y


def largest(x: Tensor) -> Tensor:
    x, out = x.contiguous(), torch.empty(x.shape[0], dtype=torch.float32)
    _function("_largest")(x.data_ptr(), *x.shape, out.data_ptr())
    return out


def find_outliers(magnitudes: Tensor, ordinary: int) -> Tensor | None:
    magnitudes = magnitudes.contiguous()
    any_far = _function("_far")(magnitudes.data_ptr(), magnitudes.shape[0], ordinary)
    return thinwire.native.expect.find_outliers(magnitudes, ordinary) if any_far else None


def learn(
    sums: Tensor, counts: Tensor, values: Tensor, ids: Tensor, x: Tensor, unit: int, rest: bool
) -> Tensor | None:
    if ids.shape[0] != x.shape[0] or x.shape[1] != sums.shape[1] or not x.is_contiguous():
        raise ValueError(f"{ids.shape[0]} ids of vectors {tuple(x.shape)} do not fit the table")
    if not sums.is_cpu:
        raise ValueError("the table is on another device than the values that it learns")
    ids = ids.cpu().contiguous()
    most = torch.empty(x.shape[0], dtype=torch.float32) if rest else None
    at = [t.data_ptr() for t in (sums, counts, values)]
    left = x if rest else None
    into = *x.shape, unit, _address(left), _address(most)
    _function("_learn")(*at, sums.shape[0], ids.data_ptr(), x.data_ptr(), *into)
    return most


def _check_alike(x: Tensor, e: Tensor, base: Tensor | None) -> None:
    if x.shape != e.shape or (base is not None and base.shape != e.shape):
        raise ValueError(
            f"values of {tuple(x.shape)} and {tuple(e.shape)} must have the same shape"
        )


def _address(x: Tensor | None) -> int | None:
    return None if x is None else x.data_ptr()


def _tables(
    ids: Sequence[Tensor], tables: Sequence[Tensor], n: int, width: int
) -> tuple[tuple[Any, ...], Any]:
    """Return the kernel arguments for ``tables`` and ``ids`` [n] each, and the objects they point
    to."""
    if len(ids) != len(tables) or any(column.shape[0] != n for column in ids):
        raise ValueError(
            f"{[len(column) for column in ids]} ids, {len(tables)} tables are read by {n}"
        )
    if any(table.shape[1] != width for table in tables):
        raise ValueError(f"tables of {[table.shape[1] for table in tables]} values, not of {width}")
    if not all(table.is_cpu for table in tables):
        raise ValueError("the tables are on another device than the values that they predict")
    ids, count = [column.cpu().contiguous() for column in ids], len(tables)
    pointers = ctypes.c_void_p * count
    id_pointers = pointers(*[column.data_ptr() for column in ids])
    values = pointers(*[table.data_ptr() for table in tables])
    sizes = (ctypes.c_int64 * count)(*[table.shape[0] for table in tables])
    return (count, id_pointers, values, sizes), ids


@functools.cache
def _function(name: str) -> Callable[..., Any]:
    result = _INT if name == "_far" else None
    return library.declare(f"tw_expect{name}", result, *_SIGNATURES[name])
