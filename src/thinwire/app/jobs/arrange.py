"""``--arrange``: measure the machines of a run, and choose how they share the work."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console

from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.config import BY_REPLICAS, Config
from thinwire.app.config.field import Role
from thinwire.app.config.requests import ArrangeRequest
from thinwire.app.planning.arrange import again, fitting, report
from thinwire.app.planning.arrange.candidates import OFF, Candidate, Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.estimate.cache_room import CacheRoom
from thinwire.app.planning.estimate.work import ModelWorkload
from thinwire.app.planning.measure.survey import Surveyor
from thinwire.app.planning.resolve.batch_size import choose_batch, count_steps, describe_growth
from thinwire.app.planning.resolve.budgets import ALL_WEIGHTS_EXCHANGE, can_use_bit_budgets
from thinwire.app.planning.resolve.dtypes import choose_dtypes
from thinwire.app.planning.resolve.replication import expand_local_steps
from thinwire.app.planning.simulation.costs import Route, Uplink
from thinwire.app.runs.checkpoint.checkpoint_part import count_saved_bytes
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.pretrained.image_chats.store import count_row_bytes
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report.opening import show_preset
from thinwire.data_parallel.reducer import DEFAULT
from thinwire.pipeline.single_process import own_group
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import say, say_detail, waiting
from thinwire.utils.console.words import listed

#: A checkpoint that takes longer than this to copy makes a run adapt fewer layers, if it may.
_COPY_S = 600.0


class Decision(NamedTuple):
    """The choices with which a run trains, and the bit/s of the slowest link between its machines.

    The machines keep the numbers under which they were measured. The arrangement has none if a
    machine on trial is not taken. ``routes`` are as in ``Rearrangement``. If the first machine
    relays links, the run takes ``slowdown`` times as long as it would otherwise.
    """

    recipe: Recipe
    arrangement: Arrangement
    bandwidth: float | None = None
    routes: Sequence[Sequence[Any]] = ()
    slowdown: float | None = None


class Way(NamedTuple):
    """A run, and the search in which ``best`` won."""

    fit: fitting.SizedRun
    search: Search
    best: Candidate


class Choice(NamedTuple):
    """A decision, the run that it was made for, and the search in which ``best`` won.

    Where five or six bits were chosen for the weights, ``in_nf4`` is the best way in NF4. The
    ``candidates`` of a new run include those that another machine would have to start.
    """

    decision: Decision
    fit: fitting.SizedRun
    search: Search
    best: Candidate
    in_nf4: Way | None = None
    candidates: Sequence[Candidate] = ()


def choose_arrangement(
    config: Config,
    data: Data,
    place: RankPlace,
    request: ArrangeRequest,
    screen: Console,
    folder: Path | None = None,
) -> Decision | None:
    """Return the fastest arrangement on the first rank, and None on the others (collective).

    ``folder`` is this machine's run folder, if it has one yet.

    Raises:
        ConfigError: The run does not fit.
    """
    if request.arrangement.processes:  # The run's own layout is back.
        return None if place.rank else Decision(request.recipe, request.arrangement)
    choice = search_arrangement(config, data, Surveyor(place.rank), request, screen, folder)
    return None if choice is None else choice.decision


def search_arrangement(
    config: Config,
    data: Data,
    surveyor: Surveyor,
    request: ArrangeRequest,
    screen: Console,
    folder: Path | None = None,
) -> Choice | None:
    """Like ``choose_arrangement``, but for the machines of ``surveyor``, and with the details."""
    fixed, gradients = _list_constraints(config, request)
    usual = replace(request.recipe, lr=config.train.lr)
    recipe = usual
    show_preset(screen, recipe.reasons)
    with waiting(screen, "measuring the machines …"):
        sites = surveyor.gather_devices(config)
        if recipe.samples:  # The run has to fit with the batch of a pipeline over all devices.
            deepest = choose_batch(request.given, recipe, stages=len(sites.sites))
            recipe = replace(recipe, batch=deepest.batch)
        preferred = choose_dtypes(config, recipe, sites.sites)[0]
        fit, sites = _fit_to_machines(config, data, sites, fixed, recipe, request, surveyor, screen)
        sites = surveyor.add_times(sites, fit, fixed)
        sites = fitting.set_arithmetic(sites, fit.config)
        nf4_fit = fitting.fit_in_nf4(fit, config, data, sites, fixed, recipe)
        nf4_sites = surveyor.add_times(sites, nf4_fit, fixed) if nf4_fit else sites
    with own_group() as group:
        is_fixed = bool(request.arrangement.forward or request.arrangement.backward)
        whole = fitting.apply_recipe(config, preferred)
        plans = [] if surveyor.rank else _list_plans(whole, data, fit, sites, is_fixed)
        room = _gather_room(fit, data, sites, surveyor, folder)
        with waiting(screen, "timing the codecs …"):
            costs = surveyor.time_codecs(fit.work, sites, plans, fixed, group)
        if surveyor.rank:
            return None
        build_search = functools.partial(
            Search,
            sites=sites,
            plans=plans,
            gradients=gradients,
            fixed=fixed,
            costs=costs,
            room=room,
        )
        (_, search, best), candidates, recipe = _find_best(build_search, fit, request)
        if not again.is_worth_taking(search, best, request):
            return Choice(Decision(recipe, Arrangement()), fit, search, best)
        build_search = functools.partial(build_search, sites=nf4_sites)
        in_nf4 = _find_best(build_search, nf4_fit, request)[0] if nf4_fit else None
        ways = [best] if request.again else search.add_other_starts(candidates)
        notes = _list_notes(Way(fit, search, best), ways, in_nf4, is_new=not request.again)
        decision = _decide(request, recipe.apply_accumulation(config), search, candidates, best)
    weights = _describe_dtype(config, preferred, fit, sites)
    lines = report.explain_choices(search, candidates, best, weights)
    say_detail(screen, "\n".join(lines), _describe_idle_sites(sites, best))
    for note in notes:
        say(screen, note)
    if recipe.batch != usual.batch:
        stages = len(best.layout.order)
        line = describe_growth(request.given, usual, recipe, stages, fit.work.sample_noun)
        show_preset(screen, [line])
    return Choice(decision, fit, search, best, in_nf4, ways)


def _list_constraints(config: Config, request: ArrangeRequest) -> tuple[Constraints, str | None]:
    """Return the choices that the search must keep, and the exchange if that is one of them."""
    fixed = request.arrangement
    averaging = fixed.select(Role.EXCHANGE | Role.LOCAL_STEPS)
    expanded = expand_local_steps(by_name.build(averaging.settings))
    fixed = replace(fixed, sync_every=expanded.parallel.sync_every)
    if fixed.microbatches and request.recipe.accumulate:
        count = fixed.microbatches * request.recipe.accumulate
        fixed = replace(fixed, microbatches=count)
    # A run that has begun asks for its machines by its wishes, which may be given up.
    uses_all = request.given.arrange == "all" and not request.again
    constraints = Constraints.from_arrangement(fixed, config, starter=True, uses_all=uses_all)
    gradients = expanded.plan.gradients
    return constraints, None if gradients == BY_REPLICAS else gradients


def _list_plans(
    config: Config, data: Data, fit: fitting.SizedRun, sites: Sites, is_fixed: bool
) -> list[tuple[str, str]]:
    """Return the pairs of schemes to try."""
    links = len(sites.sites) - 1
    plans = fitting.list_scheme_pairs(config, data, fit.work, sites.sites[0].ram, is_fixed, links)
    if is_fixed:
        return plans
    plans = [plan for plan in plans if plan != OFF]  # torch's own operations pad every batch.
    return fitting.add_caching_plans(plans, fit, data, sites)


def _gather_room(
    fit: fitting.SizedRun, data: Data, sites: Sites, surveyor: Surveyor, folder: Path | None
) -> CacheRoom | None:
    """Return the room for references, if a pipeline is possible (collective)."""
    config = fit.config
    if min(len(sites.sites), len(fit.work.blocks)) < 2 or not can_use_bit_budgets(config):
        return None
    shard_root = Path(config.checkpoint.dir or folder or config.out or ".")
    saved = 0 if folder is None else count_saved_bytes(shard_root)
    spaces = surveyor.gather_spaces(fit, shard_root, saved)
    if data.images is not None and not saved:  # A new run is yet to encode them.
        rows = count_row_bytes(config, data.images.table, range(len(data.images.table)))
        spaces = [spaces[0]._replace(disk=max(0, spaces[0].disk - rows)), *spaces[1:]]
    training = task_of(config).build_splits(config, data).training
    return CacheRoom.for_run(config, fit.model, training, spaces)


def _find_best(
    build_search: Callable[[ModelWorkload], Search], fit: fitting.SizedRun, request: ArrangeRequest
) -> tuple[Way, list[Candidate], Recipe]:
    """Return the best way, the candidates of its search, and the recipe that suits it."""
    search = build_search(fit.work)
    if request.again:
        search, candidates, best = again.find_best(search, request.again)
        return Way(fit, search, best), candidates, fit.recipe
    candidates = search.find_candidates()
    best = search.choose_simplest(candidates)
    if not fit.recipe.samples:
        return Way(fit, search, best), candidates, fit.recipe
    shape = best.layout.ranks, best.layout.replicas
    recipe = choose_batch(request.given, fit.recipe, *shape)
    if recipe.batch is None or recipe.batch == fit.work.batch:
        return Way(fit, search, best), candidates, recipe
    # The stages and replicas stay, but their micro-batches, cuts and shares depend on the batch.
    steps, epoch = count_steps(request.given, recipe)
    work = replace(fit.work, batch=recipe.batch, steps=steps, first_steps=epoch)
    search = build_search(work)
    candidates = search.find_candidates()
    alike = [x for x in candidates if (x.layout.ranks, x.layout.replicas) == shape]
    return Way(fit, search, search.choose_simplest(alike or candidates)), candidates, recipe


def _list_notes(chosen: Way, ways: list[Candidate], in_nf4: Way | None, is_new: bool) -> list[str]:
    """Return the run's time, and the choices of the user that would make a new run much faster."""
    fit, search, best = chosen
    notes: list[str | None] = []
    if len(search.sites.sites) > 1:  # A single device has not been timed.
        notes.append(report.describe_time(search, best, is_new))
    notes.append(report.faster_first_host_note(search, ways, best))
    if in_nf4:
        notes.append(report.faster_nf4_note(best, in_nf4.best, fit.config.model.dtype))
    return [note for note in notes if note]


def _decide(
    request: ArrangeRequest, recipe: Recipe, search: Search, ways: list[Candidate], best: Candidate
) -> Decision:
    sites = search.sites
    rates = [rate for pair, rate in sites.rates.items() if {*pair} <= {*best.layout.order}]
    arrangement = _fill_gaps(request.arrangement, best).place_on(best.count_processes(sites))
    routes = [(*pair, *route) for pair, route in sites.measured.items()]
    slowdown = None
    if sites.uplink.users:
        direct = copy.copy(search)
        direct.sites = replace(sites, uplink=Uplink())
        slowdown = best.seconds / direct.reconsider(ways).seconds
    return Decision(recipe, arrangement, min(rates, default=None), routes, slowdown)


def _describe_dtype(config: Config, preferred: Recipe, fit: fitting.SizedRun, sites: Sites) -> str:
    """Name the dtype of the weights, with the reason unless it is that of ``config``."""
    weights = fitting.describe_weights(fit.config)
    if fit.recipe.dtype != preferred.dtype:
        return f"{weights} (nothing wider fits)"
    are_cpus = all(site.device == "cpu" for site in sites.sites)
    if fit.recipe.dtype != config.model.dtype:
        return f"{weights} (they are faster on {'each CPU' if are_cpus else 'a GPU'})"
    slow = [site.name for site in sites.sites if site.fastest == "float32"]
    if are_cpus and preferred.dtype == "float32" and 0 < len(slow) < len(sites.sites):
        return f"{weights} (bfloat16 is no faster on {listed(slow)})"
    return weights


def _describe_idle_sites(sites: Sites, best: Candidate) -> str:
    idle = [site.name for k, site in enumerate(sites.sites) if k not in best.layout.order]
    if not idle:
        return ""
    note = f"note: the run would be no faster with {listed(idle)}"
    if len(best.count_processes(sites)) < len(sites.machines):
        note += "; --arrange all uses every machine"
    return note


def _fit_to_machines(
    config: Config,
    data: Data,
    sites: Sites,
    fixed: Constraints,
    recipe: Recipe,
    request: ArrangeRequest,
    surveyor: Surveyor,
    screen: Console,
) -> tuple[fitting.SizedRun, Sites]:
    """Adapt the run to the machines' memory and links; also return the sites with those links."""
    with status_line.doing("estimating the memory …"):
        fit = fitting.fit_to_memory(config, data, sites, fixed, recipe, bool(request.again))
    _warn_fewer_lora_targets(screen, config, fit, "would not fit")
    if len(sites.sites) > 1 and not request.again:
        say_detail(screen, f"the run fits into memory, with {fitting.describe_weights(fit.config)}")
    known = request.again.routes if request.again else ()
    sites = surveyor.add_links(sites, config, {(a, b): Route(*route) for a, b, *route in known})
    seconds = _estimate_copy_time(fit, sites)
    if fit.recipe.fewer_targets and seconds > _COPY_S:
        fit = fitting.fit_to_memory(config, data, sites, fixed, recipe.reduce_targets())
        reason = f"would take {report.format_duration(seconds)} to copy"
        _warn_fewer_lora_targets(screen, config, fit, reason)
    return fit, sites


def _estimate_copy_time(fit: fitting.SizedRun, sites: Sites) -> float:
    """Estimate the seconds needed to copy the other machines' checkpoint shards to the first."""
    machines = len(sites.machines)
    if machines == 1 or not fit.config.checkpoint.copy:
        return 0.0
    nbytes = fit.work.checkpoint_bytes * (machines - 1) / machines
    return 8 * nbytes / min(rate for (_, target), rate in sites.rates.items() if target == 0)


def _warn_fewer_lora_targets(
    screen: Console, config: Config, fit: fitting.SizedRun, reason: str
) -> None:
    targets = fit.config.lora.targets
    if targets != config.lora.targets:
        say(screen, f"adapters: only on {targets}, since those of the experts {reason}")


def _fill_gaps(fixed: Arrangement, best: Candidate) -> Arrangement:
    """Return the ``fixed`` choices, with those of a candidate wherever they are open."""
    found = best.to_arrangement()
    # The user has given the local steps, in one of two ways.
    chosen = replace(found, sync_every=None).defer_to(fixed.settings)
    # The search has taken what was given for these, and has made it suit the schedule.
    chosen = replace(chosen, schedule=found.schedule, ahead=found.ahead)
    if best.tokens is None:
        chosen = replace(chosen, microbatches=best.microbatches)
    if fixed.ahead is None:  # Real steps may correct the simulated depth.
        chosen = replace(chosen, ahead=None, first_ahead=fixed.first_ahead or best.ahead)
    if best.layout.replicas == 1 and chosen.gradients in (DEFAULT, ALL_WEIGHTS_EXCHANGE):
        # It is left from earlier replicas, and would be remarked on.
        chosen = replace(chosen, gradients=None)
    return chosen
