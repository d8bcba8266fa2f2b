"""The layout of one of FSDP2's groups of parameters in the buffers of its collectives.

Each rank has one row with its shards of the parameters, every shard padded to the longest of that
parameter. Codecs code each parameter separately, without the padding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from thinwire.data_parallel.fsdp_internals import ParameterGroup


class Layout(NamedTuple):
    """Where parameters lie in a buffer, by their indices in their group.

    ``columns``: in all rows, with the padding. ``rows``: in the row of each rank, without the
    padding and without empty shards.
    """

    columns: dict[int, slice]
    rows: list[dict[int, slice]]
    width: int

    @property
    def pieces(self) -> list[list[slice]]:
        """The places of the shards in each row."""
        return [list(row.values()) for row in self.rows]


class Shards:
    """A group of parameters that is sharded over ``ranks`` ranks, of which this one is ``rank``.

    Each shard is held by ``replicas`` ranks. ``whole`` is the layout of all parameters.
    """

    def __init__(self, group: ParameterGroup) -> None:
        self.group = group
        self.ranks: int = group.shard_group.size() if group.shard_group else 1
        self.rank: int = group.shard_group.rank() if group.shard_group else 0
        self.replicas: int = group.replica_group.size() if group.replica_group else 1
        self._sizes = [_sizes(x.shape, x.dim, self.ranks) for x in group.list_parameters()]
        self.whole = self.lay_out(range(len(self._sizes)))
        self._reduced = self.whole

    def lay_out(self, indices: Sequence[int]) -> Layout:
        """Return the layout of a buffer that has these parameters in this order."""
        columns = {}
        rows: list[dict[int, slice]] = [{} for _ in range(self.ranks)]
        offset = 0
        for index in indices:
            sizes = self._sizes[index]
            for row, size in zip(rows, sizes, strict=True):
                if size:
                    row[index] = slice(offset, offset + size)
            columns[index] = slice(offset, offset + max(sizes))
            offset += max(sizes)
        return Layout(columns, rows, offset)

    @property
    def reduced(self) -> Layout:
        """The layout of the reduction that is under way. It is usually that of the last one."""
        if list(self._reduced.columns) != self.group.reduced:
            self._reduced = self.lay_out(self.group.reduced)
        return self._reduced

    def check_width(self, width: int) -> None:
        """Raise RuntimeError unless the rows of the reduction under way can have this width."""
        if self.reduced.width != width:
            raise RuntimeError(
                f"FSDP2 reduces {width} values for each rank, where compress_fsdp expects "
                f"{self.reduced.width}; it does not know the buffers of torch {torch.__version__}"
            )

    def list_trained(self) -> list[int]:
        """Return the indices of the parameters that require a gradient."""
        parameters = self.group.list_parameters()
        return [index for index, x in enumerate(parameters) if x.parameter.requires_grad]


def _sizes(shape: torch.Size, dim: int, ranks: int) -> list[int]:
    """Return the number of values that each rank has of a parameter that is cut along ``dim``."""
    if not shape.numel():
        return [0] * ranks
    length = shape[dim]
    shard_length, row_size = -(-length // ranks), shape.numel() // length
    if dim:  # The padding then lies between the values, and is coded with them.
        return [shard_length * row_size] * ranks
    return [
        max(min(length - rank * shard_length, shard_length), 0) * row_size for rank in range(ranks)
    ]
