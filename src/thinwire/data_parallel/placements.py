"""Parameters that are DTensors, of which each rank of a mesh holds a shard.

A shard is averaged with the same shard of the other replicas, as a tensor of its own.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor


def local(x: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor; any other tensor as it is."""
    return x.to_local() if isinstance(x, DTensor) else x


def get_sharding(x: Tensor) -> tuple[int, ...]:
    """Return the number of shards along each dimension of a tensor's mesh; none for a plain one."""
    if not isinstance(x, DTensor):
        return ()
    dims = zip(x.placements, x.device_mesh.shape, strict=True)
    return tuple(1 if placement.is_replicate() else size for placement, size in dims)


def name_shards(tensors: Iterable[Tensor]) -> str:
    """Say which shards of ``tensors`` this rank holds, as in ``shard 0 of 2``."""
    names = set()
    for x in tensors:
        if isinstance(x, DTensor):
            dims = zip(x.device_mesh.get_coordinate() or (), get_sharding(x), strict=False)
            names.add(" x ".join(f"{index} of {count}" for index, count in dims if count > 1))
    names.discard("")
    return f"shard {', '.join(sorted(names))}" if names else "whole tensors"


def find_mesh(tensors: Iterable[Tensor]) -> DeviceMesh | None:
    """Return the ranks that form a replica together with this one, or None if it is alone."""
    meshes = [x.device_mesh for x in tensors if isinstance(x, DTensor)]
    return max((mesh for mesh in meshes if mesh.size() > 1), key=DeviceMesh.size, default=None)


def is_copied(x: Tensor, mesh: DeviceMesh | None) -> bool:
    """Return whether another rank of a replica's ``mesh`` holds the same values of ``x``."""
    if mesh is None:
        return False
    ranks = x.device_mesh.size() if isinstance(x, DTensor) else mesh.size()
    return math.prod(get_sharding(x)) < ranks


def sum_over_mesh(values: Sequence[float], mesh: DeviceMesh) -> list[float]:
    """Return the sums of ``values`` over all ranks of ``mesh``, in float32 (collective)."""
    sums = torch.tensor(values, dtype=torch.float32, device=mesh.device_type)
    for group in mesh.get_all_groups():
        dist.all_reduce(sums, group=group)
    return sums.tolist()
