"""Connect the ranks of a pipeline, compare their settings, and find those that share a host."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.network import Transport, TransportError
from thinwire.network.hosts import describe_host
from thinwire.pipeline.control import Control


class Neighbour(NamedTuple):
    """What a rank has said of itself.

    Attributes:
        host: Equal for ranks on one machine.
        carrier: The kind of device from which torch's own operations can send its stage's tensors.
    """

    host: str
    carrier: str


def describe_own_host() -> str:
    """Return this machine. Its name would not do, since those of two homes may be equal."""
    return repr((socket.gethostname(), sorted(describe_host(None).addresses)))


def meet_neighbours(
    transport: Transport,
    ranks: Sequence[int],
    deadline: float,
    settings: Mapping[str, Any],
    carrier: str,
) -> list[Neighbour]:
    """Return all ranks. Raises ValueError, on all of them, if their ``settings`` differ."""
    names = [f"rank {rank}" for rank in ranks]
    control = Control(transport, transport.address, range(len(names)), names)
    control.deadline = deadline
    own = {name: repr(x) for name, x in settings.items()}
    by_rank = control.gather_setup(own | Neighbour(describe_own_host(), carrier)._asdict())
    # A rank that fails below must not take its answer with it.
    with contextlib.suppress(TransportError):
        transport.flush(deadline)
    for name, other in zip(names, by_rank, strict=True):
        for key in sorted((other.keys() | by_rank[0].keys()) - set(Neighbour._fields)):
            if other.get(key) != by_rank[0].get(key):
                raise ValueError(
                    f"{name} has {key}={other.get(key)}, and {names[0]} has "
                    f"{key}={by_rank[0].get(key)}: all ranks need the same"
                )
    return [Neighbour(*(str(other.get(key)) for key in Neighbour._fields)) for other in by_rank]


def is_fast(neighbours: Sequence[Neighbour], first: int, second: int) -> bool:
    """Return whether two ranks have a link that is not worth compressing.

    If all ranks share one host, the caller must want its links compressed, as in a trial.
    """
    has_several_hosts = len({neighbour.host for neighbour in neighbours}) > 1
    return has_several_hosts and neighbours[first].host == neighbours[second].host
