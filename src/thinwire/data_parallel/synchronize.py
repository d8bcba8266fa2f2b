"""Synchronize replicas: initial parameters, and buffers such as running statistics.

Ranks compare hashes first, and send only tensors that differ, uncompressed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from thinwire.data_parallel.averager import Averager, hash_tensors
from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.data_parallel.placements import local


def differing(peers: Peers, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of tensors that all ranks have in the same shape and dtype, but with
    different values (collective)."""
    digests = peers.gather([hash_tensors(tensors.values()), *tensors])
    if all(other == digests[0] for other in digests):
        return []
    described = {name: [str(x.dtype), *x.shape, hash_tensors([x])] for name, x in tensors.items()}
    ranks = peers.gather(described)
    return [
        name
        for name, (*kind, _) in ranks[0].items()
        if all(name in rank and rank[name][:-1] == kind for rank in ranks)
        and any(rank[name] != ranks[0][name] for rank in ranks)
    ]


@torch.no_grad()
def broadcast(peers: Peers, tensors: Mapping[str, Tensor]) -> list[str]:
    """Copy the first rank's values of tensors that differ to all ranks, and return their names
    (collective)."""
    shards = {name: local(x) for name, x in tensors.items() if not x.is_meta}
    # subclasses, such as quantized weights, may have no bytes of their own
    tensors = {name: x for name, x in shards.items() if type(x) in (Tensor, nn.Parameter)}
    return peers.attempt(lambda: _copy_from_first(peers, tensors, differing(peers, tensors)))


def _copy_from_first(peers: Peers, tensors: Mapping[str, Tensor], names: list[str]) -> list[str]:
    for name in names:
        value = tensors[name].detach().cpu().contiguous()
        peers.broadcast(value)
        tensors[name].copy_(value)
    return names


def begin_alike(
    peers: Peers, parameters: Iterable[tuple[str, Tensor]], module: nn.Module | None = None
) -> None:
    """Start all ranks from the first one's parameters and buffers, as torch's DDP does
    (collective).

    The first rank prints a line if others were different.
    """
    tensors = dict(parameters)
    if module is not None:
        tensors |= {f"buffer {name}": x for name, x in module.named_buffers()}
    say_broadcast(peers, broadcast(peers, tensors), len(tensors))


def say_broadcast(peers: Peers, names: list[str], total: int) -> None:
    """Print at the first rank which tensors were different, if any."""
    if names and peers.rank == 0:
        print(
            f"thinwire: replicas began with other values in {len(names)} of {total} tensors, "
            f"{names[0]!r} for one; all have those of the first replica now"
        )


@torch.no_grad()
def average_buffers(peers: Peers, tensors: Mapping[str, Tensor]) -> bool:
    """Synchronize buffers that differ: to the mean of floating-point ones, as of running
    statistics, and to the first rank's values of others (collective).

    Returns False, with nothing changed, if a mean is not finite.
    """
    return peers.attempt(lambda: _average_differing(peers, tensors))


def _average_differing(peers: Peers, tensors: Mapping[str, Tensor]) -> bool:
    names = differing(peers, tensors)
    floats = [name for name in names if tensors[name].is_floating_point()]
    if floats:
        averager = Averager([(name, tensors[name]) for name in floats], peers, EXACT)
        averaged = averager.average(lambda n: tensors[floats[n]].reshape(-1))
        if not averaged.finite:
            return False
        for name, mean in zip(floats, averaged.means, strict=True):
            assert mean is not None
            tensors[name].copy_(mean.view(tensors[name].shape))
    _copy_from_first(peers, tensors, [name for name in names if name not in floats])
    return True
