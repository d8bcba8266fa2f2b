"""Plans the measuring of a run's machines, and turns its result into the run's next setup.

Nothing on the disks changes before ``store_setup``, so a run for which no other arrangement is
found continues to the bit.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from thinwire.app.config import by_name
from thinwire.app.config.requests import as_json
from thinwire.app.launch.coordinator.phases import Measuring
from thinwire.app.launch.coordinator.records import Machine
from thinwire.app.launch.coordinator.start import Setup
from thinwire.app.planning.arrange.rearranging import can_grow_to, make_home, make_request
from thinwire.app.planning.simulation.costs import Route
from thinwire.app.runs import out_folder
from thinwire.app.runs.run_info import Owner, Placement, RunInfo


def plan_measuring(
    setup: Setup, members: Mapping[int, Machine], others: Sequence[Machine], **wishes: Any
) -> Measuring:
    """Return the measuring of a run that has an arrangement already.

    Args:
        setup: The present setup.
        members: The machines that have a slot in it.
        others: The further machines that are to take part.
        wishes: Fields of the ``Rearrangement`` that is asked for.
    """
    homes = _assign_homes(setup, members, others)
    machines = sorted(homes, key=homes.__getitem__)
    offer = setup.offer
    request = make_request(offer.config, setup.given, setup.home, len(machines), setup.typed or {})
    assert request.again is not None
    pairs = itertools.combinations(enumerate(machines), 2)
    routes = [(a, b, *setup.routes[x, y]) for (a, x), (b, y) in pairs if (x, y) in setup.routes]
    request = dataclasses.replace(
        request,
        again=dataclasses.replace(request.again, routes=routes, **wishes),
        sent_folder=(setup.stages or {}).get("folder"),
        has_own_head=offer.has_own_head,
    )
    settings = by_name.to_values(request.compose_survey())
    survey = dataclasses.replace(offer, settings=settings, request=as_json(request))
    return Measuring(survey, machines, sorted(homes.values()))


def _assign_homes(
    setup: Setup, members: Mapping[int, Machine], others: Sequence[Machine]
) -> dict[Machine, int]:
    """Return each machine's place in the layout that was given, or else in the present one."""
    places = setup.home.order or range(setup.offer.config.machines or 1)
    homes = {machine: places[slot] for slot, machine in members.items()}
    by_rank = [home for home, count in enumerate(setup.home.processes) for _ in range(count)]
    for machine in others:
        _, rank = max(((shard.step, shard.rank) for shard in machine.shards), default=(0, 0))
        # It returns to its place, or takes a vacant one, or else comes last.
        choices = [*by_rank[rank : rank + 1], *by_rank, max(homes.values()) + 1]
        homes[machine] = next(home for home in choices if home not in homes.values())
    return homes


def make_setup(setup: Setup, measuring: Measuring, chosen: Mapping[str, Any], step: int) -> Setup:
    """Return the setup that trains as ``chosen``, from the checkpoint of ``step``."""
    order = chosen["order"]
    again = setup.resume_command(len(order))
    offer = dataclasses.replace(setup.offer, settings=chosen["settings"], request=None, again=again)
    home = setup.home
    if home.processes:
        home = dataclasses.replace(home, order=[measuring.homes[number] for number in order])
    if not can_grow_to(home, len(order)):  # The user has asked for more machines.
        home = make_home(offer.config)
    owners = list_owners([measuring.machines[number] for number in order])
    routes = {}
    for a, b, *fields in chosen.get("routes", ()):
        route = Route(*fields)
        routes[measuring.machines[a], measuring.machines[b]] = route
        routes[measuring.machines[b], measuring.machines[a]] = route.reverse()
    return dataclasses.replace(
        setup,
        routes=routes,
        offer=offer,
        nodes=len(order),
        stages=chosen["stages"],
        home=home,
        placement=Placement(setup.placement.number + 1, step, owners),
        typed=None,
    )


def list_owners(machines: Sequence[Machine]) -> list[Owner]:
    """Return what ``run.json`` stores about the machines of the slots."""
    return [Owner(machine.id, machine.host, machine.device) for machine in machines]


def store_setup(setup: Setup, **entries: Any) -> None:
    """Let ``--resume`` find this setup, and further entries of ``run.json``. Raises OSError."""
    assert setup.folder is not None
    RunInfo.update(setup.folder, home=setup.home, placement=setup.placement, **entries)
    # The ranks write the settings too, but only after minutes of loading.
    out_folder.write_config(setup.folder, setup.offer.config)
