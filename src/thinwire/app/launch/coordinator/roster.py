"""The machines and ranks that have connected, and the slots, which only this file changes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from thinwire.app.config.config import Config
from thinwire.app.launch.coordinator.records import Machine, Rank, State
from thinwire.app.launch.messages import name_machine

GONE_S = 1.0  # without a connection, after which a machine may be lost


class Vacancy(NamedTuple):
    """A slot for which the run waits.

    Attributes:
        name: The name of the machine that has had it.
        since: When that machine was last heard.
        has_left: Whether it has ended its command, and has not only fallen silent.
        is_revoked: Whether its pair has been revoked, so that it does not come back.
    """

    name: str
    since: float
    has_left: bool = False
    is_revoked: bool = False


class Roster:
    """Knows who is connected, and who takes part. A machine's slot determines its ranks.

    Args:
        config: The settings of the run's job.
        local_name: The name of the link of this machine's own agent, which gets slot 0.

    Attributes:
        records: All machines, also those that have not said their name yet.
        size: The number of slots.
    """

    def __init__(self, config: Config, local_name: bytes) -> None:
        self._local_name = local_name
        self.records: list[Machine] = []
        self.ranks: list[Rank] = []
        self.arrange(config, {}, {})

    def arrange(
        self,
        config: Config,
        slots: Mapping[int, Machine],
        vacancies: Mapping[int, Vacancy],
        size: int = 0,
    ) -> None:
        """Replace all slots. By default, there are as many as ``config`` has machines."""
        self.config = config
        self.size = size or config.machines or 1
        self.slots: Mapping[int, Machine] = dict(sorted(slots.items()))
        self.vacancies: Mapping[int, Vacancy] = dict(vacancies)

    def fill(self, slot: int, machine: Machine) -> None:
        """Give a machine a slot."""
        vacancies = {other: x for other, x in self.vacancies.items() if other != slot}
        self.arrange(self.config, {**self.slots, slot: machine}, vacancies, self.size)

    def vacate(self, slot: int, vacancy: Vacancy | None) -> None:
        """Free a slot. With a ``vacancy``, the run waits for it."""
        slots = {other: machine for other, machine in self.slots.items() if other != slot}
        vacancies = {**self.vacancies, slot: vacancy} if vacancy else self.vacancies
        self.arrange(self.config, slots, vacancies, self.size)

    def register_rank(self, rank: Rank) -> None:
        """Add a rank to the machine that has started it, unless that has been halted since."""
        for machine in self.records:
            if machine.attempt.number == rank.attempt and rank.rank in machine.attempt.numbers:
                machine.attempt.ranks[rank.rank] = rank

    def prune(self) -> None:
        """Drop the records of machines and ranks that have disconnected and have no slot."""
        self.records = [m for m in self.records if not m.link.ended or m in self.slots.values()]
        self.ranks = [rank for rank in self.ranks if not rank.link.ended]

    def is_local(self, machine: Machine) -> bool:
        """Return whether a machine is the coordinator's own."""
        return machine.link.name == self._local_name

    @property
    def machines(self) -> list[Machine]:
        """The machines that have been greeted, and have not been dismissed."""
        return [m for m in self.records if m.host and m.state is not State.DISMISSED]

    def list_outsiders(self) -> list[Machine]:
        """Return the machines that are connected, and have no slot."""
        return [m for m in self.machines if m.link.connection and m not in self.slots.values()]

    def list_free_slots(self) -> list[int]:
        """Return the slots for other machines that have none, or one that may be lost."""
        return [slot for slot in range(1, self.size) if not self._is_connected(slot)]

    def _is_connected(self, slot: int) -> bool:
        return slot in self.slots and self.slots[slot].link.down <= GONE_S

    @property
    def group_size(self) -> int:
        """The number of machines whose ranks form one process group."""
        parallel = self.config.parallel
        return self.size // parallel.data if parallel.elastic else self.size

    def get_group(self, slot: int) -> range:
        """Return the slots whose ranks form one process group with those of ``slot``."""
        first = slot - slot % self.group_size
        return range(first, first + self.group_size)

    def list_members(self, slots: Iterable[int]) -> list[Machine]:
        """Return the machines of those of these slots that have one."""
        return [self.slots[slot] for slot in slots if slot in self.slots]

    def count_missing(self, slot: int) -> int:
        """Return how many machines the process group of a slot lacks."""
        return sum(not self._is_connected(other) for other in self.get_group(slot))

    def format_name(self, slot: int, host: str = "") -> str:
        """Return the name of a slot's machine, or else of ``host``, with the slot's ranks."""
        host = host or self.slots[slot].host
        if self.size != (self.config.machines or 1):  # The run has yet to be arranged for them.
            return host
        remark = ""
        if self.config.parallel.elastic and self.group_size > 1:
            remark = f", in replica {slot // self.group_size}"
        return name_machine(host, self.config.get_ranks(slot), remark)
