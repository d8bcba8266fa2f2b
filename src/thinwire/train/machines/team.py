"""The machines of a run, as seen by the starting process on one of them."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any

import thinwire
from thinwire import plugins
from thinwire.console.words import one_line, shell_line, typed
from thinwire.network import interfaces
from thinwire.train.machines import agreement
from thinwire.train.machines.machine import Machine
from thinwire.train.machines.meeting import GONE, Meeting
from thinwire.train.machines.point import parse
from thinwire.train.machines.stop import held, say
from thinwire.train.settings import by_name
from thinwire.train.settings.config import Config, ConfigError

_CAUSE_S = 2.0  # for the machine on which something went wrong to say so


class Team:
    """One machine alone, or several that ``gathered`` brings together.

    ``index``: which of them this one is, once ``take_place`` has found it.
    """

    def __init__(self, config: Config, meeting: Meeting | None = None) -> None:
        self.count, self.nproc = config.machines or 1, config.nproc or 1
        self.index = 0
        self._meeting = meeting
        self._ordered: list[Machine] = []

    @property
    def first_rank(self) -> int:
        """The lowest rank on this machine."""
        return self.index * self.nproc

    @property
    def ranks(self) -> range:
        """The ranks on this machine."""
        return range(self.first_rank, self.first_rank + self.nproc)

    @property
    def world_size(self) -> int:
        """Number of processes of the run."""
        return self.count * self.nproc

    def take_place(self, parts: Sequence[int] = ()) -> None:
        """Wait until all machines are ready to begin; ``parts``: the ranks of a resumed run whose
        parts are here."""
        if self._meeting is None:
            return
        self._meeting.note(ready=True, parts=tuple(parts))
        machines = self._meeting.wait(lambda machine: machine.ready, "read the data")
        self._ordered = agreement.in_order(machines, self.nproc)
        machine_id = self._meeting.own.id
        self.index = next(k for k, machine in enumerate(self._ordered) if machine.id == machine_id)
        if self.index:
            say(f"thinwire: the output is on {self.name(0)}")

    def name(self, index: int) -> str:
        """Return the display name of a machine."""
        return agreement.name_of(self._ordered[index], self._ordered)

    def share_store(self) -> tuple[str, int] | None:
        """Where torch's store is, by which the ranks of several machines find each other; it lives
        in the first machine's starting process. None for one machine alone."""
        if self._meeting is None:
            return None
        if self.index == 0:
            from torch.distributed import TCPStore  # type: ignore[attr-defined]  # but public

            address = self._meeting.own.address
            with held():  # by its threads, too
                self._store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
            self._meeting.note(store=self._store.port)
        first = self._ordered[0].id
        machines = self._meeting.wait(lambda m: m.id != first or m.store, "begin the run")
        self._meeting.begin()
        return next((machine.address, machine.store) for machine in machines if machine.id == first)

    def environment(self) -> dict[str, str]:
        """Return environment variables for workers: the network interface for gloo."""
        if self._meeting is None or interfaces.GLOO in os.environ:
            return {}
        name = interfaces.interface_of(self._meeting.own.address)
        return {} if name is None else {interfaces.GLOO: name}

    @property
    def has_faults(self) -> bool:
        """Whether another machine has reported a fault."""
        return self._meeting is not None and any(m.fault for m in self._meeting.machines)

    def has_failed(self, training: bool) -> bool:
        """Whether another machine has given up: one that is silent has not while all train, since
        steps wait for a network."""
        machines = [] if self._meeting is None else self._meeting.machines
        return any(m.fault and not (training and m.consequence) for m in machines)

    def cause(self) -> agreement.Fault | None:
        """Why the run has failed where this machine's part only lost the others; None where no
        other machine tells."""
        if self._meeting is None:
            return None
        causes: list[Machine] = []
        until = time.monotonic() + _CAUSE_S
        while not causes and time.monotonic() < until:
            time.sleep(0.1)
            causes = [m for m in self._meeting.machines if m.fault and not m.consequence]
        gone = [machine for machine in self._meeting.machines if machine.fault == GONE]
        return agreement.fault(causes or gone, self.count)

    def leave(self, **changes: Any) -> None:
        """Report to the other machines how this one has ended."""
        if self._meeting is not None:
            self._meeting.tell(**changes)


@contextlib.contextmanager
def gathered(config: Config, words: Sequence[str]) -> Iterator[Team]:
    """The machines of a run, which come together while this one goes on; ``words`` are those that
    were typed after ``thinwire``.

    A mistake inside is shown here, then told to all of them, and ends this process.
    """
    if config.address is None:
        yield Team(config)
        return
    # its store warns of every machine whose own address has no name
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    line = shell_line("thinwire", *words)
    meeting = Meeting(parse(config.address), config.machines or 2, describe(config), line)
    try:
        yield Team(config, meeting)
    except ConfigError as error:
        say(f"thinwire: error: {error}")
        meeting.tell(fault=str(error), code=2)
        sys.exit(2)
    except Exception as error:
        meeting.tell(fault=f"{type(error).__name__}: {one_line(error)}", code=1)
        raise


def describe(config: Config) -> Machine:
    """This machine, and what the others have to have in common with it."""
    if address_of(config.link.interface):
        os.environ[interfaces.GLOO] = str(config.link.interface)
    address_of(os.environ.get(interfaces.GLOO), interfaces.GLOO)
    if config.link.ports is not None:
        raise ConfigError("gloo takes any ports; --link.ports is for thinwire start and join")
    shared = by_name.shared(config)
    settings = {entry.name: typed(value) for entry, value in shared if value != entry.default}
    try:
        digest = plugins.digest(config.plugin).hex()
    except OSError as error:
        raise ConfigError(f"can't read a plugin: {error}") from None
    versions = {"thinwire": thinwire.__version__}
    return Machine(socket.gethostname(), versions=versions, settings=settings, plugins=digest)


def address_of(interface: str | None, setting: str = "--link.interface") -> str:
    """Return the address of an interface, "" of none; raises ConfigError if there is no such."""
    address = interfaces.address_of(interface) if interface else ""
    if address is None:
        names = ", ".join(dict.fromkeys(name for name, _ in interfaces.addresses()))
        raise ConfigError(f"{setting} is {interface}, but there are {names}")
    return address
