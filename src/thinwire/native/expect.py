"""The eager twin of the prediction kernels, which must match it bit for bit.

Vectors have ``width`` float32 values, n of them in a tensor. Tables are indexed by ids, int64 [n];
an id beyond a table's size selects its first vector.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

_MOST = 127
_FAR = 8.0
_LEAST_POWER, _MOST_POWER = -100, 100
_NEARLY_TWO = 0x7E0000  # fraction bits of 127/64
#: The most observations that a mean counts, so that recent ones keep their weight.
MEMORY = 1 << 10
CLAMP = 1 << 17


def power_of_two(exponents: Tensor) -> Tensor:
    """Return 2^exponents as float32, built from its bits; ``exponents`` int32 within -126 to
    127."""
    return ((exponents + 127) << 23).view(torch.float32)


def exponents_for(largest: Tensor, most: int = 7) -> Tensor:
    """Return the smallest int32 k with ``largest`` <= about (2^most - 1) 2^k, from the bits of
    ``largest``.

    ``largest`` is float32, finite and not negative; k is clamped to -100 … 100.
    """
    bits = largest.contiguous().view(torch.int32)
    exponents = (bits >> 23) - 126 - most + ((bits & 0x7FFFFF) > _NEARLY_TWO).to(torch.int32)
    return exponents.clamp(_LEAST_POWER, _MOST_POWER)


def exponent_for(largest: float, most: int) -> int:
    """Return ``exponents_for`` of a single value."""
    bits: int = struct.unpack("<i", struct.pack("<f", largest))[0]
    exponent = (bits >> 23) - 126 - most
    if (bits & 0x7FFFFF) > _NEARLY_TWO:
        exponent += 1
    return min(max(exponent, _LEAST_POWER), _MOST_POWER)


def expect(ids: Sequence[Tensor], tables: Sequence[Tensor]) -> Tensor:
    """Sum the tables' vectors at ``ids``, in order; ``tables``: at least one, float32 [size, width]
    each."""
    total: Tensor | None = None
    for table_ids, table in zip(ids, tables, strict=True):
        vectors = table[table_ids.where(table_ids < len(table), 0)]
        total = vectors if total is None else total + vectors
    assert total is not None
    return total


def centre(ids: Sequence[Tensor], tables: Sequence[Tensor], x: Tensor) -> tuple[Tensor, Tensor]:
    """Subtract the tables' means from ``x`` and quantize to integers from -127 to 127.

    Returns these, float32 [n, width], and one power of two for each vector, float32 [n].
    """
    if tables:
        x = x - expect(ids, tables)
    exponents = exponents_for(x.abs().amax(1))
    codes = (x * power_of_two(-exponents)[:, None]).round_().clamp_(-_MOST, _MOST)
    return codes + 0.0, power_of_two(exponents)  # without the sign of a zero


class LinearMap(Protocol):
    """A linear map between vectors of equal width: int8 [width, width], and int8 [width]."""

    @property
    def codes(self) -> Tensor: ...

    @property
    def exponents(self) -> Tensor: ...

    def add_to(self, y: Tensor, codes: Tensor, scales: Tensor) -> None:
        """Add the images of ``codes`` times ``scales``, as from ``centre``, to ``y``."""


def predict(
    ids: Sequence[Tensor],
    own: Sequence[Tensor],
    centres: Sequence[Tensor],
    linear: LinearMap | None,
    x: Tensor,
    every: int,
) -> tuple[Tensor | None, Tensor | None]:
    """Sum the means in the tables ``own`` and the map ``linear`` of ``x`` less the means in
    ``centres``.

    None without tables and map. Also returns the map's input at every ``every``-th position, None
    for 0.
    """
    codes, scales = centre(ids if centres else [], centres, x)
    y = expect(ids, own) if own else None
    if linear is not None:
        y = torch.zeros_like(x) if y is None else y
        linear.add_to(y, codes, scales)
    return y, codes[::every] * scales[::every, None] if every else None


def dot_products(x: Tensor, base: Tensor | None, e: Tensor) -> Tensor:
    """Return the sums of (x - base) e and of e e for each row, float64 [rows, 2].

    The order of summation differs from that of the kernels.
    """
    difference = (x if base is None else x - base).double()
    return torch.stack([(difference * e).sum(1), e.double().square().sum(1)], dim=1)


def add_scaled(base: Tensor | None, e: Tensor, gains: Tensor) -> Tensor:
    """Return base + e gains, with one gain for each row [rows]."""
    scaled = e * gains[:, None]
    return scaled if base is None else base + scaled


def largest(x: Tensor) -> Tensor:
    """Return the largest magnitude of each vector, float32 [n]."""
    return x.abs().amax(1)


def find_outliers(magnitudes: Tensor, ordinary: int) -> Tensor | None:
    """Return which ``magnitudes`` [n] far exceed the ``ordinary``-th smallest; None: none."""
    is_far = magnitudes > _FAR * magnitudes.kthvalue(ordinary).values
    return is_far if bool(is_far.any()) else None


def learn(
    sums: Tensor, counts: Tensor, values: Tensor, ids: Tensor, x: Tensor, unit: int, rest: bool
) -> Tensor | None:
    """Add ``x``, in units of 2^``unit``, to the sums of its ids, and update the means.

    ``sums`` int32 [size, width], ``counts`` int32 [size], and ``values`` [size, width], the means.
    With ``rest``, ``x`` becomes what the means left of it before, and the ``largest`` of that is
    returned.
    """
    remainder = x - values[ids]
    units = x * power_of_two(torch.tensor(-unit, dtype=torch.int32)).to(x.device)
    units = units.clamp_(-CLAMP, CLAMP).round_().to(torch.int64)
    distinct, places = torch.unique(ids, return_inverse=True)
    total = sums[distinct].to(torch.int64)
    total.index_add_(0, places, units)
    count = counts[distinct] + torch.bincount(places, minlength=len(distinct)).to(torch.int32)
    kept = count.clamp(max=MEMORY)
    faded = torch.div(total * kept[:, None], count[:, None], rounding_mode="trunc")
    sums[distinct] = torch.where((count > MEMORY)[:, None], faded, total).to(torch.int32)
    counts[distinct] = kept
    means(sums, counts, values, distinct, unit)
    return largest(x.copy_(remainder)) if rest else None


def means(sums: Tensor, counts: Tensor, values: Tensor, ids: Tensor, unit: int) -> None:
    """Recompute the vectors of ``ids`` as if zero had been observed once too.

    Divisions are in float64, which rounds the same everywhere.
    """
    mean = sums[ids].double() / (counts[ids].double() + 1)[:, None]
    values[ids] = (mean * 2.0**unit).to(torch.float32)
