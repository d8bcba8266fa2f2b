"""Exchange JSON values and bytes between the ranks of a run, outside its pipeline.

Uses the default process group, and no pickles, unlike torch's ``all_gather_object``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist

from thinwire.counters import Tally
from thinwire.data_parallel.group import ReplicaGroup
from thinwire.network import Transport
from thinwire.utils.errors import LinkError

_JSON = json.JSONEncoder(separators=(",", ":"))
_GATHER_TAG = 1 << 20  # keeps a gather apart from other messages between its ranks
#: Counts what this process sends by these functions; global, like torch's default process group.
_counted = [Tally()]
#: The group of all ranks and the number of ranks in a replica, while a run may lose replicas.
_survivors: list[tuple[ReplicaGroup, int]] = []


@contextlib.contextmanager
def surviving(transport: Transport, replica_size: int, deadline: float) -> Iterator[None]:
    """Let gathers among all ranks leave out lost replicas, on which torch's collectives fail."""
    group = ReplicaGroup(transport, deadline, is_tolerant=True)
    group.counters.training = group.counters.evaluation = _counted[0]
    _survivors.append((group, replica_size))
    try:
        yield
    finally:
        _survivors.clear()
    group.close()


def lost() -> list[int]:
    """Return all ranks of the replicas that a gather has found incomplete."""
    return [
        rank
        for group, size in _survivors
        for rank in range(group.slots)
        if rank // size in {absent // size for absent in group.absent}
    ]


def _gather_survivors(group: ReplicaGroup, value: Any) -> list[Any]:
    def gather() -> list[Any]:
        group.begin_step()  # frees the messages of the last gather
        return group.gather(value)

    values, gone = group.attempt(gather), lost()
    if dist.get_rank() in gone:
        raise LinkError("another rank of this replica has ended")
    return [x for rank, x in zip(group.members, values, strict=True) if rank not in gone]


def count_into(tally: Tally) -> None:
    """Use ``tally`` to count the traffic of these functions, including that so far."""
    tally.add_all(dataclasses.asdict(_counted[0]))
    _counted[0] = tally


def count_anew() -> None:
    """Reset the counters, for another run in this process."""
    _counted[0] = Tally()


def gather_json(value: Any, group: dist.ProcessGroup | None = None) -> list[Any]:
    """Gather every rank's JSON value, in rank order (collective in ``group``, by default all).
    Raises LinkError if a rank is gone."""
    if _survivors and dist.get_world_size(group) == dist.get_world_size():
        return _gather_survivors(_survivors[0][0], value)
    # The values pass through the group's first rank, so that no other pair needs a link.
    first, *others = dist.get_process_group_ranks(group or dist.group.WORLD)
    if dist.get_rank() != first:
        send_bytes(_JSON.encode(value).encode(), first, group, _GATHER_TAG)
        return list(json.loads(receive_bytes(first, group, _GATHER_TAG)))
    values = [json.loads(receive_bytes(rank, group, _GATHER_TAG)) for rank in others]
    text = _JSON.encode([value, *values]).encode()
    for rank in others:
        send_bytes(text, rank, group, _GATHER_TAG)
    return list(json.loads(text))


def barrier() -> None:
    """Wait for all ranks (collective). Raises LinkError if a rank is gone."""
    gather_json(None)


def send_bytes(
    data: bytes, target: int, group: dist.ProcessGroup | None = None, tag: int = 0
) -> None:
    """Send ``data`` to the rank ``target``, which calls ``receive_bytes``."""
    with _raising_link_errors():
        size = torch.tensor([len(data)])
        dist.send(size, target, group, tag)
        dist.send(torch.frombuffer(bytearray(data), dtype=torch.uint8), target, group, tag)
    nbytes = size.nbytes + len(data)
    _counted[0].add(nbytes, nbytes, 0, 2)


def receive_bytes(source: int, group: dist.ProcessGroup | None = None, tag: int = 0) -> bytes:
    """Receive what the rank ``source`` sends by ``send_bytes``."""
    with _raising_link_errors():
        size = torch.zeros(1, dtype=torch.int64)
        dist.recv(size, source, group, tag)
        data = torch.empty(int(size), dtype=torch.uint8)
        dist.recv(data, source, group, tag)
    return data.numpy().tobytes()


@contextlib.contextmanager
def _raising_link_errors() -> Iterator[None]:
    """Convert gloo's RuntimeError for a lost rank into a LinkError."""
    try:
        yield
    except RuntimeError as error:
        raise LinkError(f"another rank is gone: {' '.join(str(error).split())}") from error
