"""``--arrange auto``: measure the machines of a run, and choose how they share the work."""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

from rich.console import Console

from thinwire.config import by_name
from thinwire.config.config import BY_MODEL, BY_REPLICAS, Config, Typed
from thinwire.config.requests import ArrangeRequest
from thinwire.pipeline.single_process import own_group
from thinwire.planning.arrange import fitting, report
from thinwire.planning.arrange.candidates import OFF, Candidate, Fixed
from thinwire.planning.arrange.search import Search
from thinwire.planning.arrange.sites import Sites
from thinwire.planning.estimate.storage import _Room
from thinwire.planning.measure import survey
from thinwire.planning.resolve.replication import expanded
from thinwire.tasks.base import Data
from thinwire.train.place import RankPlace
from thinwire.train.report.opening import show_preset
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import _log, say, waiting
from thinwire.utils.console.words import listed

#: A checkpoint that takes longer than this to copy makes a run adapt fewer layers, if it may.
_COPY_S = 600.0


class Arrangement(NamedTuple):
    """The settings by name with which a run trains, and the processes of each chosen machine.

    The machines have the numbers with which they were measured, and come in the order of training.
    ``bandwidth`` is that of the slowest link between them, in bit/s.
    """

    values: dict[str, Any]
    machines: dict[int, int]
    bandwidth: float | None = None


def choose_arrangement(
    config: Config, data: Data, place: RankPlace, request: ArrangeRequest, screen: Console
) -> Arrangement | None:
    """Return the fastest arrangement on the first rank, and None on the others (collective).

    Raises:
        ConfigError: The run does not fit.
    """
    # The rate has been resolved already, and must not be left out a second time.
    given = request.values | {"link.rate": Typed(config.link.rate)}
    model = {"model.kind": config.model.kind, "model.path": config.model.path}
    asked = expanded(by_name.build(given | model))
    fixed = Fixed.by(given | {"parallel.sync_every": asked.parallel.sync_every}, starter=True)
    show_preset(screen, request.lines)
    with waiting(screen, "measuring the machines …"):
        sites, ram = survey.machines(config)
        config, why = _with_first_dtype(config, request, sites)
        found, sites = _fitted(config, data, sites, fixed, request, place.rank, screen)
        sites = survey.with_times(sites, found, place.rank)
        sites = fitting.for_precision(sites, found.config)
    with own_group() as group:
        is_fixed = bool({"plan.forward", "plan.backward"} & given.keys())
        plans = [] if place.rank else fitting.plans_of(config, data, found.work, ram, is_fixed)
        if not is_fixed:  # torch's own operations pad every batch.
            plans = [plan for plan in plans if plan != OFF]
            room = _Room(ram, survey._least_disk(config, place.rank))
            plans = fitting._with_caching(plans, found, data, sites, room)
        with waiting(screen, "timing the codecs …"):
            costs = survey.coding_costs(found.work, sites, plans, fixed, group)
        if place.rank:
            return None
        gradients = None if asked.plan.gradients == BY_REPLICAS else asked.plan.gradients
        search = Search(found.work, sites, plans, gradients, fixed, costs)
        candidates = search.ways()
        best = search.chosen(candidates)
        note = None
        if len(sites.machines) > 1:
            free = fixed._replace(starter=False)
            note = report.better_start(
                Search(found.work, sites, plans, gradients, free, costs), best
            )
    lines = report.choices(search, candidates, best, _weights(config, found, why))
    _log(screen, "\n".join(lines), _left_out(sites, best))
    if note:
        say(screen, note)
    changes = fitting.changes_of(config, found, given)
    rates = [rate for pair, rate in sites.rates.items() if {*pair} <= {*best.layout.order}]
    return Arrangement(
        _settings(best, given, changes), best.machines(sites), min(rates, default=None)
    )


def _weights(config: Config, found: fitting.Fitted, why: str) -> str:
    """Name the dtype of the weights; ``why`` is the reason for the one that was tried first."""
    dtype = found.config.model.dtype
    if dtype != config.model.dtype:
        why = "nothing wider fits"
    return f"{dtype} weights ({why})" if why else f"{dtype} weights"


def _left_out(sites: Sites, best: Candidate) -> str:
    idle = [site.name for k, site in enumerate(sites.sites) if k not in best.layout.order]
    return f"note: the run would be no faster with {listed(idle)}" if idle else ""


def _fitted(
    config: Config,
    data: Data,
    sites: Sites,
    fixed: Fixed,
    request: ArrangeRequest,
    rank: int,
    screen: Console,
) -> tuple[fitting.Fitted, Sites]:
    """Return the run as it fits the machines and their links, and the sites with those links."""
    is_open = "model.dtype" not in request.values
    with status_line.doing("estimating the memory …"):
        found = fitting.fitted(config, data, sites, fixed, is_open, request.fewer_targets)
    _say_if_fewer(screen, config, found, "would not fit")
    if len(sites.sites) > 1:  # Measuring them takes a while.
        verdict = "verdict: the run fits"
        _log(screen, f"{verdict}, with {found.config.model.dtype} weights", verdict)
    sites = survey.with_links(sites, config, rank)
    seconds = _copy_seconds(found, sites)
    if request.fewer_targets and found.config.lora == config.lora and seconds > _COPY_S:
        fewer = fitting.with_targets(config, request.fewer_targets)
        found = fitting.fitted(fewer, data, sites, fixed, is_open)
        _say_if_fewer(screen, config, found, f"would take {report.duration(seconds)} to copy")
    return found, sites


def _copy_seconds(found: fitting.Fitted, sites: Sites) -> float:
    """Return how long the other machines' part of a checkpoint would take to reach the first."""
    machines = len(sites.machines)
    if machines == 1 or not found.config.checkpoint.copy:
        return 0.0
    nbytes = (4 + found.work.state) * found.work.parameters * (machines - 1) / machines
    return 8 * nbytes / min(rate for (_, target), rate in sites.rates.items() if target == 0)


def _say_if_fewer(screen: Console, config: Config, found: fitting.Fitted, why: str) -> None:
    targets = found.config.lora.targets
    if targets != config.lora.targets:
        say(screen, f"adapters: only on {targets}, since those of the experts {why}")


def _settings(best: Candidate, given: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Return the ``given`` settings with those of a candidate, which only fill the gaps."""
    values = {by_name.ALIASES.get(name, name): value for name, value in best.settings.items()}
    values.pop("parallel.sync_every", None)  # The user has given it, in one of two ways.
    values |= given
    values |= changes
    # The search has taken what was given for these, and has made it suit the schedule.
    values["pipeline.ahead"] = best.ahead
    if best.tokens is None:
        values["pipeline.microbatches"] = best.microbatches
    if not best.cuts:
        values["pipeline.schedule"] = BY_MODEL
    return values


def _with_first_dtype(config: Config, request: ArrangeRequest, sites: Sites) -> tuple[Config, str]:
    """Return the settings with the dtype to try first, and the reason unless it is the default."""
    accelerators = [site for site in sites.sites if site.device != "cpu"]
    is_open = request.prefers_bf16 and config.lora.rank and "model.dtype" not in request.values
    if not (is_open and accelerators and all(site.has_bf16 for site in accelerators)):
        return config, ""
    model = dataclasses.replace(config.model, dtype="bfloat16")
    return dataclasses.replace(config.draft(), model=model), "the GPUs support it"
