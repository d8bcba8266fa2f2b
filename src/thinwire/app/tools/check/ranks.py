"""Run several ranks in one process, one thread each, for the requirements on exchanges and
optimizers."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from thinwire.network import MemoryTransport, Transport
from thinwire.utils.errors import PeerAborted

T = TypeVar("T")

#: Three, so that each rank has two different peers.
RANKS = 3
#: Seconds that a message may take; a longer wait means a deadlock.
DEADLINE = 10.0


def together(work: Callable[[int, Transport], T], ranks: int = RANKS) -> list[T]:
    """Run ``work`` on each rank, with its number and transport, and return the results.

    Raises the error of the first rank that failed.
    """
    hub = MemoryTransport(ranks)
    ends = [hub.endpoint(rank) for rank in range(ranks)]
    with ThreadPoolExecutor(ranks) as threads:
        running = [threads.submit(work, rank, end) for rank, end in enumerate(ends)]
    errors = [error for future in running if (error := future.exception()) is not None]
    # PeerAborted only reports another rank's error
    errors.sort(key=lambda error: isinstance(error, PeerAborted))
    if errors:
        raise errors[0]
    return [future.result() for future in running]
