"""Connects the ranks of torchrun or ``--address`` through torch's store, until gloo takes over.

Through the store they share their addresses, what rank 0 has decided, and the reason if one of them
exits early. With ``--max-restarts``, it outlives the ranks and still has the keys of earlier
starts. So each process announces a random token, and a start's keys lie behind a digest of all its
tokens. A rank that answers there has seen this process's token, and so belongs to its start.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import hashlib
import json
import math
import os
import secrets
import socket
import time
from collections.abc import Callable
from typing import Any

from torch.distributed import TCPStore  # type: ignore[attr-defined]  # public, but not exported
from torch.distributed.distributed_c10d import PrefixStore, Store, init_process_group
from torch.distributed.rendezvous import rendezvous

from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent import versions
from thinwire.network import interfaces
from thinwire.network.hosts import Host, choose_interface, describe_host
from thinwire.utils.background import Background
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import printable
from thinwire.utils.errors import LinkError

_PREFIX = "thinwire"
_FAULT = "fault"
_POLL_S = 0.1
_QUIET_S = 5.0  # of waiting, after which the user is told who is waited for
_PATIENCE_S = 60.0  # for the other ranks, which are to be told why this one ends
_DELIVERY_S = 1.0
_MAX_BYTES = 2000  # bytes that are read of another rank's failure


@functools.cache
def open_rendezvous() -> Rendezvous:
    """Return the rendezvous of one of torchrun's ranks. A second one would look like a restart."""
    rank = int(os.environ["RANK"])
    world_size = int(os.environ["WORLD_SIZE"])
    store, _, _ = next(rendezvous("env://", rank, world_size))
    return Rendezvous(store, rank, world_size, verbose=os.environ.get("LOCAL_RANK") == "0")


def open_store(
    host: str, port: int, timeout: float, listener: socket.socket | None = None
) -> Store:
    """Connect to torch's store, or serve it on a ``listener``. Raises RuntimeError."""
    return TCPStore(
        host,
        port,
        is_master=listener is not None,
        timeout=datetime.timedelta(seconds=timeout),
        wait_for_workers=False,
        master_listen_fd=None if listener is None else listener.detach(),
    )


class Rendezvous:
    """Connects one rank to the others of the same start.

    Args:
        store: The store that all ranks reach.
        rank: The rank of this process.
        world_size: The number of ranks on all machines.
        verbose: Whether this rank tells the user who is waited for, as the first of a machine does.

    Attributes:
        job_store: The keys that last as long as torchrun, through all its restarts.
    """

    def __init__(self, store: Store, rank: int, world_size: int, verbose: bool) -> None:
        self.rank = rank
        self.world_size = world_size
        self.verbose = verbose
        self._has_met = False
        self._joined = False  # Until it has joined, the others wait for this rank.
        self.job_store = PrefixStore(_PREFIX, store)
        # The version is part of the token, so that a rank with other code is not waited for.
        self._version = versions.get_versions()["thinwire"]
        self.job_store.set(f"token/{rank}", f"{secrets.token_hex(8)} {self._version}")
        self._tokens: list[bytes] = []
        self._store = PrefixStore("alone", self.job_store)  # until all tokens are there

    def meet(self, timeout: float) -> None:
        """Wait until all ranks of this start have come.

        Raises:
            ConfigError: A rank has other code of thinwire.
            LinkError: A rank does not come.
        """

        def list_missing() -> list[int]:
            missing = self._list_missing(self.job_store, "token")
            if missing:
                return missing
            # Some tokens may still be those of the last start, so they are read again each time.
            self._tokens = self._read_tokens()
            digest = hashlib.sha256(b" ".join(self._tokens)).hexdigest()
            self._store = PrefixStore(digest, self.job_store)
            self._store.set(f"here/{self.rank}", "")
            return self._list_missing(self._store, "here")

        if not self._has_met:
            self._wait(list_missing, timeout, self.verbose)
            self._has_met = True
            self._check_versions()

    def _check_versions(self) -> None:
        for rank, token in enumerate(self._tokens):
            version = token.decode(errors="replace").partition(" ")[2] or "unknown"
            if version != self._version:
                machine = f"the machine of rank {rank}"
                raise ConfigError(versions.format_other_version(self._version, version, machine))

    def publish_failure(self, text: str, code: int) -> None:
        """Store this rank's failure, which ends the ranks that are waiting for it."""
        if self._joined:
            return
        fault = {"text": f"{socket.gethostname()}: {text}"[: _MAX_BYTES // 8], "code": code}
        # The others may never come, and the store may have ended with one of them.
        with contextlib.suppress(ConfigError, LinkError, RuntimeError):
            self.meet(_PATIENCE_S)
        with contextlib.suppress(RuntimeError):
            self._store.set(_FAULT, json.dumps(fault))
            time.sleep(_DELIVERY_S)  # The store may end with this process.

    def share(self, name: str, decide: Callable[[], Any]) -> Any:
        """Return the JSON value that rank 0 decides, for as long as that takes.

        Raises:
            ConfigError: Another rank has ended because of a mistake in the settings or the data.
            LinkError: It has ended for another reason.
            ValueError: Rank 0 has stored no JSON.
        """
        if self.rank == 0:
            self._store.set(name, json.dumps(decide()))
        # If rank 0 is killed, torchrun ends the others or starts it again, or the store ends.
        self._wait(lambda: [] if self._store.check([name]) else [0], math.inf, verbose=False)
        return json.loads(self._store.get(name))

    def gather(self, name: str, value: str = "", timeout: float = math.inf) -> list[bytes]:
        """Store a value of this rank, and return those of all. Raises as ``share`` does."""
        self._store.set(f"{name}/{self.rank}", value)
        self._wait(lambda: self._list_missing(self._store, name), timeout, self.verbose)
        return self._store.multi_get([f"{name}/{rank}" for rank in range(self.world_size)])

    def init_group(self, timeout: datetime.timedelta, master: str) -> None:
        """Wait for all ranks, and create torch's default process group with them.

        ``master`` is the name or the IP address of the store's machine.

        Raises:
            ConfigError: Another rank has ended because of a mistake in its settings.
            LinkError: Another rank has ended for another reason, or does not come.
        """
        self.meet(timeout.total_seconds())
        own = describe_host(master)
        stored = self.gather("address", own.to_json(), timeout.total_seconds())
        name = choose_interface(own, [Host.from_json(data) for data in stored])
        if name is not None:  # gloo has to listen where the other machines reach this one.
            os.environ.setdefault(interfaces.GLOO, name)
        self._joined = True
        # gloo would wait out its timeout for a rank that has died by now, and it blocks its store.
        store = PrefixStore("gloo", self._store.clone())  # type: ignore[attr-defined]
        joining = Background(
            lambda: init_process_group("gloo", None, timeout, self.world_size, self.rank, store)
        )
        while not joining.ended(_POLL_S):
            self._check_peers()
        joining.result()

    def _read_tokens(self) -> list[bytes]:
        return self.job_store.multi_get([f"token/{rank}" for rank in range(self.world_size)])

    def _list_missing(self, store: PrefixStore, name: str) -> list[int]:
        return [rank for rank in range(self.world_size) if not store.check([f"{name}/{rank}"])]

    def _wait(self, list_missing: Callable[[], list[int]], timeout: float, verbose: bool) -> None:
        """Wait until no rank is missing, unless one has failed or the time is over."""
        began = time.monotonic()
        while missing := list_missing():
            if self._has_met:
                self._check_peers()
            waited = time.monotonic() - began
            if waited > timeout:
                raise LinkError(f"rank {missing[0]} has not come within {timeout:g} s")
            if waited > _QUIET_S and verbose:
                verbose = False
                others = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
                notify(f"waiting for rank {missing[0]}{others}")
            time.sleep(min(_POLL_S, waited))  # Most waits are over at once.

    def _check_peers(self) -> None:
        """Raise the error that another rank has published, or LinkError if one has restarted."""
        if self._store.check([_FAULT]):
            self._raise_peer_failure()
        # Each machine has a torchrun of its own, which restarts its ranks only if one of them ends.
        for rank, token in enumerate(self._read_tokens()):
            if token != self._tokens[rank]:
                raise LinkError(f"rank {rank} has been started again")

    def _raise_peer_failure(self) -> None:
        """Raise the error that another rank has published."""
        self._joined = True  # This keeps ``publish_failure`` from overwriting that reason.
        try:
            fault = json.loads(self._store.get(_FAULT)[:_MAX_BYTES])
            text = printable(str(fault["text"]))
            code = fault["code"]
        except (ValueError, KeyError, TypeError, RecursionError):
            text = "another rank has ended"
            code = 1
        raise ConfigError(text) if code == 2 else LinkError(text)
