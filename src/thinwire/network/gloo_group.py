"""Creates gloo groups among ranks of torch's default group, and translates gloo's errors."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from thinwire.network import interfaces
from thinwire.network.hosts import (
    Host,
    are_defaults_on_one_network,
    choose_interface,
    describe_host,
)
from thinwire.network.transport import ConnectionLost, TransportError
from thinwire.utils.background import Background
from thinwire.utils.console.words import printable
from thinwire.utils.environment import set_variables

#: gloo's shortest timeout; 0 ms means none.
MIN_TIMEOUT = 0.001
#: The tag of messages that tell ranks that all of them are present.
_MEETING_TAG = 0x7477
#: Ranks that have met only just before the deadline still get this long to connect.
_MIN_CONNECTING_S = 5.0
_POLL_S = 0.2
#: The key in the store at which a rank tells the others why it could not connect.
_FAILURE = "failure"
_MAX_FAILURE_BYTES = 500


class MissingRankError(TransportError):
    """A rank has not come to create a group: it has ended, or it does something else."""


def make_group(ranks: list[int], deadline: float) -> Any:
    """Create a gloo group over ``ranks`` of the default one, in their order.

    For a subset this does not use torch's ``new_group``: that requires every rank to take part, or
    names the group by the number of groups that a rank is in, which may differ.

    Raises:
        MissingRankError: Another rank has not called this within ``deadline`` seconds.
        TransportError: All ranks have come, but gloo cannot connect them.
    """
    own_rank = dist.get_rank()
    end = time.monotonic() + deadline
    if own_rank not in ranks:
        raise ValueError(f"rank {own_rank} is not in the group of ranks {ranks}")
    world: Any = dist.group.WORLD
    store = world.get_group_store()
    name = f"thinwire/{'-'.join(map(str, ranks))}"
    number = store.add(f"{name}/{own_rank}", 1)  # counted by each member, with the same result
    store = dist.PrefixStore(f"{name}/{number}", store)  # type: ignore[attr-defined]
    own = describe_host(_find_master(store))
    store.set(f"host/{own_rank}", own.to_json())
    _meet([rank for rank in ranks if rank != own_rank], store, deadline)
    with set_variables(_choose_variables(own, ranks, store)):
        return _connect(ranks, store, max(end - time.monotonic(), _MIN_CONNECTING_S))


def _connect(ranks: list[int], store: Any, seconds: float) -> Any:
    """Create the group of ranks that have all come. If one of them fails, the others fail too."""
    own_rank = dist.get_rank()
    timeout = timedelta(seconds=seconds)
    end = time.monotonic() + seconds

    def create_group() -> Any:
        if len(ranks) == dist.get_world_size():
            return dist.new_group(ranks, timeout, backend="gloo", sort_ranks=False)
        return dist.ProcessGroupGloo(store, ranks.index(own_rank), len(ranks), timeout)

    # Only the rank that dials learns of a refusal. gloo lets the other wait five times its timeout.
    creating = Background(create_group)
    try:
        while not creating.ended(_POLL_S):
            if store.check([_FAILURE]):
                text = store.get(_FAILURE)[:_MAX_FAILURE_BYTES].decode(errors="replace")
                raise _make_connection_error(ranks, printable(text))
            if time.monotonic() > end:
                raise _make_connection_error(ranks, f"no answer within {seconds:.0f} s")
        return creating.result()
    except TransportError:
        raise
    except RuntimeError as error:
        reason = _read_reason(error)
        with contextlib.suppress(RuntimeError):  # The store may have ended with another rank.
            store.set(_FAILURE, f"on rank {own_rank}: {reason}")
        raise _make_connection_error(ranks, reason) from error


def _make_connection_error(ranks: Sequence[int], reason: str) -> TransportError:
    place = os.environ.get(interfaces.GLOO) or "the address of its host's name"
    return TransportError(
        f"ranks {ranks} could not be connected ({reason}); this rank used {place}; "
        f"on each machine, set {interfaces.GLOO} to an interface that the others reach"
    )


def _find_master(store: Any) -> str | None:
    """Return the name or address of the store's machine; None for a store such as a file."""
    while isinstance(store, dist.PrefixStore):  # type: ignore[attr-defined]
        store = store.underlying_store
    if isinstance(store, dist.TCPStore):  # type: ignore[attr-defined]
        return str(store.host)
    return None


def _has_gloo() -> bool:
    """Return whether gloo has connected the default group."""
    return "cpu:gloo" in dist.get_backend_config()


def _choose_variables(own: Host, ranks: Sequence[int], store: Any) -> dict[str, str]:
    """Return the environment variables with which gloo listens where ``ranks`` reach this one."""
    if os.environ.get(interfaces.GLOO):
        return {}
    with wrap_errors("the other ranks' addresses could not be read", store.timeout.total_seconds()):
        hosts = [Host.from_json(store.get(f"host/{rank}")) for rank in ranks]
    # Host names that are known to work are kept. They may stand for a faster or safer network.
    if _has_gloo() and all(host.default for host in hosts):
        return {}
    if are_defaults_on_one_network(own, hosts):
        return {}
    interface = choose_interface(own, hosts)
    return {} if interface is None else {interfaces.GLOO: interface}


def _meet(others: Sequence[int], store: Any, deadline: float) -> None:
    """Wait until ``others`` have called this too; raises MissingRankError for one that has not.

    It uses the connections of the default group, where those of an ended process are closed, so
    that nobody waits for it. If that group has none, as with NCCL, it waits for their hosts in the
    store.
    """
    end = time.monotonic() + deadline
    if not _has_gloo():
        for other in others:
            with _expect_rank(other, deadline):
                remaining = timedelta(seconds=max(end - time.monotonic(), MIN_TIMEOUT))
                store.wait([f"host/{other}"], remaining)
        return
    token, works = torch.zeros(1, dtype=torch.uint8), []
    for other in others:
        with _expect_rank(other, deadline):
            works.append((other, dist.irecv(token.clone(), other, tag=_MEETING_TAG)))
            works.append((other, dist.isend(token, other, tag=_MEETING_TAG)))
    for other, work in works:
        assert work is not None
        with _expect_rank(other, deadline):
            wait_for_work(work, end - time.monotonic())


@contextlib.contextmanager
def _expect_rank(rank: int, deadline: float) -> Iterator[None]:
    """Turn an error of waiting for ``rank`` into a MissingRankError."""
    try:
        yield
    except RuntimeError as error:
        translated = _translate_error(error, f"rank {rank} has not come", deadline)
        raise MissingRankError(str(translated)) from error


def wait_for_work(work: dist.Work, timeout: float) -> None:
    """Wait for at most ``timeout`` seconds, even if that is zero or less."""
    work.wait(timedelta(seconds=max(timeout, MIN_TIMEOUT)))


@contextlib.contextmanager
def wrap_errors(what: str, timeout: float = 0.0) -> Iterator[None]:
    """Turn gloo's RuntimeError into a TransportError that begins with ``what``."""
    try:
        yield
    except RuntimeError as error:
        raise _translate_error(error, what, timeout) from error


def _translate_error(error: RuntimeError, what: str, timeout: float) -> TransportError:
    reason = _read_reason(error)
    # Neither gloo nor the store has a class for a timeout, so only the text tells.
    if re.match("timed out waiting|wait timeout", reason.lower()):
        return TransportError(f"{what} within {timeout:g} s")
    # That closes all connections of the group, and later calls fail with such a reason.
    if re.search("time(d )?out", reason.lower()):
        return TransportError(f"{what} within {timeout:g} s ({reason})")
    return ConnectionLost(f"{what} (the connection is gone: {reason})")


def _read_reason(error: RuntimeError) -> str:
    """Return the first line of an error, without locations in gloo's source and gloo's advice."""
    line = str(error).strip().partition("\n")[0]
    return re.sub(r"\[[^\]]*\.(cc|cpp|h):\d+\] ", "", line).split(". This is")[0]
