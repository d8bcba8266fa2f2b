"""Creates gloo groups among ranks of torch's default group, and translates gloo's errors."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from thinwire.network.transport import ConnectionLost, TransportError

#: gloo's shortest timeout; 0 ms means none.
MIN_TIMEOUT = 0.001
#: The tag of messages that tell ranks that all of them are present.
_MEETING_TAG = 0x7477


def make_group(ranks: list[int], deadline: float) -> Any:
    """Create a gloo group over ``ranks`` of the default one.

    For a subset this does not use torch's ``new_group``: that requires every rank to take part, or
    names the group by the number of groups that a rank is in, which may differ.
    """
    own_rank, end = dist.get_rank(), time.monotonic() + deadline
    if own_rank not in ranks:
        raise ValueError(f"rank {own_rank} is not in the group of ranks {ranks}")
    world: Any = dist.group.WORLD
    store = world.get_group_store()
    name = f"thinwire/{'-'.join(map(str, ranks))}"
    number = store.add(f"{name}/{own_rank}", 1)  # counted by each member, with the same result
    store = dist.PrefixStore(f"{name}/{number}", store)  # type: ignore[attr-defined]
    _meet([rank for rank in ranks if rank != own_rank], store, deadline)
    remaining = timedelta(seconds=max(end - time.monotonic(), 1.0))
    with wrap_errors(f"ranks {ranks} could not be connected", deadline):
        if len(ranks) == dist.get_world_size():
            return dist.new_group(backend="gloo", timeout=remaining)
        return dist.ProcessGroupGloo(store, ranks.index(own_rank), len(ranks), remaining)


def _meet(others: Sequence[int], store: Any, deadline: float) -> None:
    """Wait until ``others`` have called this too; raises TransportError with the rank that has not.

    It uses the connections of the default group, where those of an ended process are closed, so
    that nobody waits for it. If that group has none, as with NCCL, ranks report in the store.
    """
    end = time.monotonic() + deadline
    if "cpu:gloo" not in dist.get_backend_config():
        store.set(f"here/{dist.get_rank()}", "")
        for other in others:
            with wrap_errors(f"rank {other} has not come", deadline):
                store.wait([f"here/{other}"], timedelta(seconds=max(end - time.monotonic(), 0.001)))
        return
    token, works = torch.zeros(1, dtype=torch.uint8), []
    for other in others:
        with wrap_errors(f"rank {other} has not come", deadline):
            works.append((other, dist.irecv(token.clone(), other, tag=_MEETING_TAG)))
            works.append((other, dist.isend(token, other, tag=_MEETING_TAG)))
    for other, work in works:
        assert work is not None
        with wrap_errors(f"rank {other} has not come", deadline):
            wait_for_work(work, end - time.monotonic())


def wait_for_work(work: dist.Work, timeout: float) -> None:
    """Wait for at most ``timeout`` seconds, even if that is zero or less."""
    work.wait(timedelta(seconds=max(timeout, MIN_TIMEOUT)))


@contextlib.contextmanager
def wrap_errors(what: str, timeout: float = 0.0) -> Iterator[None]:
    """Turn gloo's RuntimeError into a TransportError that begins with ``what``."""
    try:
        yield
    except RuntimeError as error:
        lines = str(error).strip().splitlines()
        # without the location in gloo's source, and without its advice
        text = re.sub(r"^\[[^\]]*\] ", "", lines[0] if lines else "").split(". This is")[0]
        # gloo has no class for a timeout, so only its text tells.
        if re.search("time(d )?out", text.lower()):  # which closes all connections of the group
            raise TransportError(f"{what} within {timeout:g} s") from error
        raise ConnectionLost(f"{what} (the connection is gone: {text})") from error
