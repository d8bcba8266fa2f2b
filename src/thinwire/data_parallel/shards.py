"""The layout of an FSDP2 module's parameters in the buffers of its collectives.

Each rank has one row with its shards of all parameters, every shard padded to the longest of that
parameter. Codecs code each parameter separately, without the padding.
"""

from __future__ import annotations

from collections.abc import Iterator

from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, Shard

from thinwire.data_parallel.exchanges.scatter import Pieces


class Shards:
    """The parameters that ``module`` shards over ``ranks`` ranks; they must be sharded already."""

    def __init__(self, module: nn.Module, ranks: int) -> None:
        self._ranks = ranks
        parameters = (p for m in _iter_managed(module) for p in m.parameters(recurse=False))
        self._parameters = list(dict.fromkeys(parameters))

    def pieces(self, width: int, gradients: bool) -> Pieces:
        """Return the places of the shards in rows of ``width`` values.

        ``gradients``: leave out frozen parameters. If the widths do not match, as when some
        parameters were not used, the whole row is a single piece.
        """
        pieces: list[list[slice]] = [[] for _ in range(self._ranks)]
        offset = 0
        for parameter in self._parameters:
            if gradients and not parameter.requires_grad:
                continue
            sizes = _sizes(parameter, self._ranks)
            for row, size in zip(pieces, sizes, strict=True):
                if size:
                    row.append(slice(offset, offset + size))
            offset += max(sizes)
        return pieces if offset == width else [[slice(0, width)]] * self._ranks


def _iter_managed(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the modules whose parameters FSDP2 groups with those of ``module``, in torch's
    order."""
    for child in module.children():
        if not isinstance(child, FSDPModule):
            yield from _iter_managed(child)
    yield module


def _sizes(parameter: nn.Parameter, ranks: int) -> list[int]:
    """Return the number of values that each rank has of a parameter."""
    if not isinstance(parameter, DTensor) or not parameter.numel():
        return [0] * ranks
    dims = [placement.dim for placement in parameter.placements if isinstance(placement, Shard)]
    if len(dims) != 1:  # tensor parallelism as well
        return [0] * ranks
    length = parameter.shape[dims[0]]
    shard_length, row_size = -(-length // ranks), parameter.numel() // length
    return [
        max(min(length - rank * shard_length, shard_length), 0) * row_size for rank in range(ranks)
    ]
