"""A sequence of tables by several ids, each of which learns the residual of the earlier ones.

If all tables were fitted at the same time, each update would be out of date as soon as another
table changed. Measured on gradients, such tables were worse than no prediction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from thinwire.schemes.prediction.ops import ops
from thinwire.schemes.prediction.table import Table


class Tables:
    """The ``count`` prediction tables of one link, whose sizes follow from their first data."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._tables: list[Table] = []

    @property
    def width(self) -> int | None:
        """The number of values in each vector; None before anything was learned."""
        return self._tables[0].width if self._tables else None

    @property
    def values(self) -> list[Tensor]:
        """The vectors of each table, float32 [ids, width]."""
        return [table.values for table in self._tables]

    def __call__(self, ids: Sequence[Tensor]) -> Tensor | None:
        """Return the sum of the tables' vectors for ``ids`` [n] each, float32 [n, width].

        None before anything was learned.
        """
        values = self.values
        return ops(values[0]).expect(ids, values) if values else None

    def learn(self, ids: Sequence[Tensor], x: Tensor, largest: Tensor) -> None:
        """Learn from ``x`` [n, width] float32, observed with ``ids`` [n] each; overwrites ``x``.

        ``largest`` [n]: the largest magnitudes of the vectors.
        """
        if self.width != x.shape[1]:
            self._tables = [Table(1, x.shape[1], x.device) for _ in range(self._count)]
        magnitudes: Tensor | None = largest
        for number, (table, table_ids) in enumerate(zip(self._tables, ids, strict=True), 1):
            needed = int(table_ids.max()) + 1 if table_ids.shape[0] else 1
            if needed > table.size:
                table.grow(1 << (needed - 1).bit_length())
            assert magnitudes is not None
            magnitudes = table.learn(table_ids, x, magnitudes, rest=number < self._count)

    def forget(self) -> None:
        """Reset all that was learned."""
        self._tables = []

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state."""
        return {
            f"{number}.{name}": tensor
            for number, table in enumerate(self._tables)
            for name, tensor in table.state_dict().items()
        }

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore a state; raises ValueError, KeyError, TypeError or RuntimeError if it does not
        fit."""
        self.forget()
        if not state:
            return
        tables = []
        for number in range(self._count):
            part = {name: state[f"{number}.{name}"] for name in ("sums", "counts", "unit")}
            if part["sums"].dim() != 2:
                raise ValueError("a table has two dimensions")
            table = Table(*part["sums"].shape)
            table.load_state_dict(part)
            tables.append(table)
        if len({table.width for table in tables}) > 1 or len(state) != 3 * self._count:
            raise ValueError("the saved tables are of other sources")
        self._tables = tables
