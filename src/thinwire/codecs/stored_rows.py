"""The stored references of some rows, as a codec sees them when it codes their changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

from thinwire.native.delta_reference import StorageFormat


class RowFormat(Protocol):
    """The part of a ``ReferenceFormat`` that codecs use. That class is itself built on a codec."""

    @property
    def storage(self) -> StorageFormat:
        """The description of the format for the kernels."""

    def read(self, kept: Sequence[Tensor], sizes: Sequence[int] | None, n: int) -> Tensor:
        """Return stored references as float32 [rows, n], padded with zeros."""

    def keep(self, y: Tensor, sizes: Sequence[int] | None) -> list[Tensor]:
        """Convert the rows of ``y`` float32 [rows, n] to the format."""


class StoredRows(NamedTuple):
    """The m of AQ-SGD: references ``before`` in ``ref_format``, and memory for ``after``."""

    before: Sequence[Tensor]
    after: Sequence[Tensor]
    ref_format: RowFormat

    def write(self, m: Tensor, lengths: list[int] | None) -> None:
        """Convert the new references ``m`` float32 [rows, n] into ``after``."""
        for target, row in zip(self.after, self.ref_format.keep(m, lengths), strict=True):
            target.copy_(row)
