"""Choose the functions that compute predictions: compiled ones on CPUs, or their eager twin."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, cast

from torch import Tensor

from thinwire.native import expect, expect_kernels
from thinwire.native.expect import LinearMap


class Ops(Protocol):
    """The common interface of ``native.expect``, which documents it, and
    ``native.expect_kernels``."""

    def expect(self, ids: Sequence[Tensor], tables: Sequence[Tensor]) -> Tensor: ...

    def predict(
        self,
        ids: Sequence[Tensor],
        own: Sequence[Tensor],
        centres: Sequence[Tensor],
        linear: LinearMap | None,
        x: Tensor,
        every: int,
    ) -> tuple[Tensor | None, Tensor | None]: ...

    def dot_products(self, x: Tensor, base: Tensor | None, e: Tensor) -> Tensor: ...

    def add_scaled(self, base: Tensor | None, e: Tensor, gains: Tensor) -> Tensor: ...

    def largest(self, x: Tensor) -> Tensor: ...

    def find_outliers(self, magnitudes: Tensor, ordinary: int) -> Tensor | None: ...

    def learn(
        self,
        sums: Tensor,
        counts: Tensor,
        values: Tensor,
        ids: Tensor,
        x: Tensor,
        unit: int,
        rest: bool,
    ) -> Tensor | None: ...


def ops(x: Tensor) -> Ops:
    """Return the functions for tensors like ``x``."""
    return cast(Ops, expect_kernels if expect_kernels.usable(x) else expect)
