"""Compare the descriptions of all machines: which are missing, what differs, and their order.

Every machine has the same list, and so reaches the same result by itself.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from thinwire.console.words import counted, listed
from thinwire.train.machines.machine import Machine


class Fault(NamedTuple):
    """What ends a run on all machines, and with which exit code."""

    text: str
    code: int


def name_of(machine: Machine, machines: Sequence[Machine]) -> str:
    """Its host name, and its address where another one has the same name."""
    alike = [other for other in machines if other.host == machine.host]
    return machine.host if len(alike) < 2 else f"{machine.host} ({machine.address})"


def fault(machines: Sequence[Machine], count: int) -> Fault | None:
    """What is wrong with a run of so many machines; None as long as nothing is."""
    faulty = sorted((m for m in machines if m.fault), key=lambda m: m.consequence)
    for machine in faulty:
        return Fault(f"{name_of(machine, machines)}: {machine.fault}", machine.code or 1)
    if len(machines) < count:
        return None
    text = next(itertools.chain(_differences(machines), _closed(machines)), None)
    return None if text is None else Fault(text, 2)


def _differences(machines: Sequence[Machine]) -> Iterator[str]:
    first, *later_machines = machines
    for other in later_machines:
        here, there = (name_of(machine, machines) for machine in (first, other))
        for name in sorted(first.versions.keys() | other.versions.keys()):
            this, another = (m.versions.get(name, "missing") for m in (first, other))
            if this != another:
                yield f"{name} is {this} on {here} and {another} on {there}; install the same"
        for name in sorted(first.settings.keys() | other.settings.keys()):
            this, another = (m.settings.get(name, "not given") for m in (first, other))
            if this != another:
                yield (
                    f"{name} is {this} on {here} and {another} on {there}; type the same line, "
                    "with the same files"
                )
        if first.plugins != other.plugins:
            yield f"plugins on {here} and {there} differ; give all the same"


def _closed(machines: Sequence[Machine]) -> Iterator[str]:
    """Machines that can't reach each other, though both reach the first one."""
    for machine in machines:
        for other in machines:
            if reason := machine.reached.get(other.id):
                source, target = name_of(machine, machines), name_of(other, machines)
                yield (
                    f"{source} can't reach {target} at {other.address} port {other.door} "
                    f"({reason}); "
                    f"open TCP ports {other.ports} of {target} for {machine.address}, or take "
                    "thinwire start and join, which need one port"
                )


def is_connected(machines: Sequence[Machine], count: int) -> bool:
    """Whether all are there, and each has reached each other."""
    everyone = {machine.id for machine in machines}
    return len(machines) == count and all(
        machine.reached.keys() | {machine.id} >= everyone and not any(machine.reached.values())
        for machine in machines
    )


def in_order(machines: Sequence[Machine], nproc: int) -> list[Machine]:
    """The machines by their ranks, ``nproc`` on each: as they have come, but each where it was
    before in a run that is resumed."""
    places: dict[int, Machine] = {}
    for machine in machines:
        if machine.parts and (place := min(machine.parts) // nproc) < len(machines):
            places.setdefault(place, machine)
    unplaced = iter([m for m in machines if m not in places.values()])
    return [places.get(place) or next(unplaced) for place in range(len(machines))]


def missing(machines: Sequence[Machine], count: int) -> str:
    """Who is there, and how many are waited for."""
    names = listed([name_of(machine, machines) for machine in machines])
    return f"{names} {'waits' if len(machines) == 1 else 'wait'} for " + counted(
        count - len(machines), "more machine"
    )
