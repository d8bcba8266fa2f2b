"""Choose the kernels for a tensor: compiled ones on CPUs, Triton's on CUDA, or none.

Without kernels the eager twin runs, on any device, with the same bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from torch import Tensor

from thinwire.native import kernels, triton_kernels, triton_use
from thinwire.native.delta_reference import StorageFormat
from thinwire.native.reference import IntegerFormat


class Kernels(Protocol):
    """The common interface of ``kernels`` and ``triton_kernels``, which document it.

    All tensors are on one device.
    """

    def encode(
        self, x: Tensor, sizes: Sequence[int] | None, fmt: IntegerFormat, seeds: Tensor, out: Tensor
    ) -> int: ...

    def decode(
        self, payload: Tensor, sizes: Sequence[int] | None, fmt: IntegerFormat, y: Tensor
    ) -> bool: ...

    def delta_encode(
        self,
        x: Tensor,
        sizes: Sequence[int] | None,
        fmt: IntegerFormat,
        seeds: Tensor,
        out: Tensor,
        before: Sequence[Tensor] | Tensor,
        after: Sequence[Tensor] | Tensor,
        storage: StorageFormat,
        energies: Tensor | None = None,
    ) -> int: ...

    def delta_decode(
        self,
        payload: Tensor,
        shape: tuple[int, int],
        sizes: Sequence[int] | None,
        fmt: IntegerFormat,
        before: Sequence[Tensor] | Tensor,
        after: Sequence[Tensor] | Tensor,
        storage: StorageFormat,
        y: Tensor | None = None,
    ) -> bool: ...


def kernels_for(x: Tensor, fmt: IntegerFormat) -> Kernels | None:
    """Return the kernels for tensors like ``x`` (device, dtype, size) in ``fmt``, if there are
    any."""
    if kernels.usable(x):
        return kernels
    return triton_kernels if triton_use.usable(x, fmt) else None
