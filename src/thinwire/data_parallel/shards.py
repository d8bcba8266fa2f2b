"""The layout of an FSDP2 module's parameters in the buffers of its collectives.

Each rank has one row with its shards of all parameters, every shard padded to the longest of that
parameter. Codecs code each parameter separately, without the padding.
"""

from __future__ import annotations

import torch
from torch import nn

from thinwire.data_parallel.exchanges.scatter import Pieces
from thinwire.utils._torch_internals import get_fsdp_groups, list_fsdp_parameters


class Shards:
    """The parameters that an FSDP2 module shards over the ``ranks`` ranks of ``group``.

    The ``replicas`` ranks of ``replica_group`` hold the same shards. A group may be None.
    """

    def __init__(self, module: nn.Module) -> None:
        self.group, self.replica_group = get_fsdp_groups(module)
        self.ranks: int = self.group.size() if self.group else 1
        self.replicas: int = self.replica_group.size() if self.replica_group else 1
        self._parameters = list_fsdp_parameters(module)

    def pieces(self, width: int, gradients: bool) -> Pieces:
        """Return the places of the shards in rows of ``width`` values.

        ``gradients``: leave out frozen parameters. If the widths do not match, as when some
        parameters were not used, the whole row is a single piece.
        """
        pieces: list[list[slice]] = [[] for _ in range(self.ranks)]
        offset = 0
        for parameter, shape, dim in self._parameters:
            if gradients and not parameter.requires_grad:
                continue
            sizes = _sizes(shape, dim, self.ranks)
            for row, size in zip(pieces, sizes, strict=True):
                if size:
                    row.append(slice(offset, offset + size))
            offset += max(sizes)
        return pieces if offset == width else [[slice(0, width)]] * self.ranks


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
