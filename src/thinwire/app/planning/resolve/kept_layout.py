"""Decides what a resumed run keeps of its layout: of its processes, stages and schedule.

A run keeps all of it unless the command asks for another. Then the typed options hold, and the
rest of the earlier layout becomes a list of wishes: first the options that the user has given,
then the choices that were made for the run. A trial finds the first wishes that can be granted
together, and ``resolve`` fills the gaps as it does for a new run. Nothing here imports torch.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, Recipe, compose
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.field import Role
from thinwire.app.config.given import Given
from thinwire.app.planning.resolve import consistency
from thinwire.app.runs.stored_settings import count_named_machines

#: These count the processes of each machine, and so hold for one number of machines only.
_PER_MACHINE = ("nproc", "nprocs")
#: The settings that may give way to others. The later ones give way first.
LAYOUT = (
    *("pipeline.schedule", "pipeline.ahead", "pipeline.first_ahead"),
    *(*_PER_MACHINE, "parallel.pipeline"),
    *("pipeline.cuts", "pipeline.stages", "pipeline.stages_per_rank", "parallel.shares"),
)


def read_layout(config: Config) -> dict[str, Any]:
    """Return the settings of a resolved run that lay it out, by name."""
    layout = by_name.select(by_name.to_values(config), Role.PROCESSES | Role.PLACEMENT)
    return layout | {"parallel.pipeline": config.ranks}  # ``resolve`` has replaced it by nproc.


def keep_layout(
    before: Config,
    given: Given,
    recipe: Recipe,
    values: Mapping[str, Any],
    world_size: int | None,
    max_stages: float,
) -> tuple[Arrangement, list[str]]:
    """Return the arrangement of a resumed run, and the earlier options that it withdraws.

    Args:
        before: The run's stored settings.
        given: What all its commands have given, the present one included.
        recipe: The recipe with which it is resumed.
        values: The stored settings by name, with the typed ones in their place.
        world_size: The number of processes that torchrun has started, if it has.
        max_stages: The number of stages into which its model can be cut.
    """
    layout = read_layout(before)
    typed = given.select_typed()
    changed = {name: x for name, x in typed.items() if name in layout and x != layout[name]}
    has_other_machines = count_named_machines(values) != (before.machines or 1)
    has_other_launch = has_other_machines or world_size not in (None, before.processes)
    if not (changed or has_other_launch):
        return Arrangement.from_settings(values), []

    # The typed options, the codecs and the number of replicas never give way.
    fixed = {name: values[name] for name in values if name in typed or name not in LAYOUT}
    if not values["address"] and "machines" not in typed:
        fixed["machines"] = None  # A run of several machines is resumed on this one alone.
    if has_other_launch or changed.keys() & _PER_MACHINE:
        layout |= dict.fromkeys(_PER_MACHINE)
    # An option counts only while the run follows it, since a later command may have withdrawn it.
    options = [name for name in LAYOUT if layout[name] and given.get(name) == layout[name]]
    options = [name for name in options if name not in typed]
    wishes = [{name: layout[name]} for name in options] + _list_choices(layout, changed)
    for granted in _iter_subsets(wishes):
        arrangement = Arrangement.from_settings(granted | fixed)
        if _is_possible(compose(given, recipe, arrangement), world_size, max_stages):
            return arrangement, [name for name in options if name not in granted]
    return Arrangement.from_settings(fixed), []  # The typed options are wrong, as resolve will say.


def _list_choices(layout: Mapping[str, Any], changed: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the parts of a ``layout`` that were chosen together, the most important first.

    A part is left out if one of its settings has ``changed``.
    """
    schedule = ["pipeline.schedule"]
    processes = ["parallel.pipeline"]
    stages = ["pipeline.stages", "pipeline.cuts", "pipeline.stages_per_rank"]
    depth = ["pipeline.ahead", "pipeline.first_ahead"]
    if layout["pipeline.schedule"] == "V1F1B":  # It is chosen with the stages that it needs.
        stages += schedule
        schedule = []
    if "pipeline.schedule" in changed:
        depth = []
    if changed.keys() & {"nproc", "link.transport"} or changed.get("pipeline.cuts"):
        processes = []  # Each of these implies their number.
    if "link.transport" in changed:  # The same stages get other processes.
        stages.remove("pipeline.stages_per_rank")
    choices = []
    for part in (schedule, ["nprocs"], processes, stages, depth, ["parallel.shares"]):
        choice = {name: layout[name] for name in part}
        if any(choice.values()) and not choice.keys() & changed:
            choices.append(choice)
    return choices


def _iter_subsets(wishes: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield the settings of each subset of ``wishes``. One wish outweighs all later ones."""
    for are_granted in itertools.product((True, False), repeat=len(wishes)):
        granted = itertools.compress(wishes, are_granted)
        yield {name: value for wish in granted for name, value in wish.items()}


def _is_possible(config: Config, world_size: int | None, max_stages: float) -> bool:
    try:
        return consistency.complete_layout(config, world_size).num_stages <= max_stages
    except ConfigError:
        return False
