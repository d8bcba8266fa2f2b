"""``--arrange``: measure the machines of a run, and choose how they share the work."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from rich.console import Console

from thinwire.config import by_name
from thinwire.config.config import BY_MODEL, BY_REPLICAS, Config, Typed
from thinwire.config.requests import ArrangeRequest, Rearrangement
from thinwire.data_parallel.reducer import DEFAULT
from thinwire.pipeline.single_process import own_group
from thinwire.planning.arrange import again, fitting, report
from thinwire.planning.arrange.candidates import OFF, Candidate, Constraints
from thinwire.planning.arrange.search import Search
from thinwire.planning.arrange.sites import Sites
from thinwire.planning.estimate.storage import FreeSpace
from thinwire.planning.estimate.work import ModelWorkload
from thinwire.planning.measure import survey
from thinwire.planning.measure.surveyor import Surveyor
from thinwire.planning.resolve.batch_size import OpenBatch
from thinwire.planning.resolve.replication import expand_local_steps
from thinwire.tasks.base import Data
from thinwire.train.place import RankPlace
from thinwire.train.report.opening import show_preset
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import say, say_detail, waiting
from thinwire.utils.console.words import listed

#: A checkpoint that takes longer than this to copy makes a run adapt fewer layers, if it may.
_COPY_S = 600.0


class Arrangement(NamedTuple):
    """The settings with which a run trains, and the number of processes on each chosen machine.

    The machines keep the numbers under which they were measured, and are in the order of training.
    There are none if a machine on trial is not taken. ``bandwidth`` is that of the slowest link
    between them, in bit/s.
    """

    values: dict[str, Any]
    machines: dict[int, int]
    bandwidth: float | None = None


class Choice(NamedTuple):
    """An arrangement, the run that it was chosen for, and the search in which ``best`` won."""

    arrangement: Arrangement
    fit: fitting.SizedRun
    search: Search
    best: Candidate


def choose_arrangement(
    config: Config, data: Data, place: RankPlace, request: ArrangeRequest, screen: Console
) -> Arrangement | None:
    """Return the fastest arrangement on the first rank, and None on the others (collective).

    Raises:
        ConfigError: The run does not fit.
    """
    if processes := Rearrangement(*request.again).processes:  # The user's own layout is back.
        explicit = _collect_explicit_settings(config, request)
        return None if place.rank else Arrangement(explicit, dict(enumerate(processes)))
    choice = search_arrangement(config, data, Surveyor(place.rank), request, screen)
    return None if choice is None else choice.arrangement


def _collect_explicit_settings(config: Config, request: ArrangeRequest) -> dict[str, Any]:
    # The rate has been resolved already, and must not be left out a second time.
    return request.values | {"link.rate": Typed(config.link.rate)}


def search_arrangement(
    config: Config, data: Data, surveyor: Surveyor, request: ArrangeRequest, screen: Console
) -> Choice | None:
    """Like ``choose_arrangement``, but for the machines of ``surveyor``, and with the details."""
    explicit = _collect_explicit_settings(config, request)
    model = {"model.kind": config.model.kind, "model.path": config.model.path}
    requested = expand_local_steps(by_name.build(explicit | model))
    settings = explicit | {"parallel.sync_every": requested.parallel.sync_every}
    fixed = Constraints.from_settings(settings, starter=True, uses_all=request.uses_all)
    show_preset(screen, request.lines)
    with waiting(screen, "measuring the machines …"):
        sites = surveyor.gather_devices(config)
        config, reason = _choose_initial_dtype(config, request, sites)
        config = _assume_deepest_pipeline(config, request, sites)
        fit, sites = _fit_to_machines(config, data, sites, fixed, request, surveyor, screen)
        sites = surveyor.add_times(sites, fit, fixed)
        sites = fitting.set_arithmetic(sites, fit.config)
    with own_group() as group:
        is_fixed = bool({"plan.forward", "plan.backward"} & explicit.keys())
        plans = _list_plans(config, data, fit, sites, is_fixed, surveyor.rank)
        with waiting(screen, "timing the codecs …"):
            costs = surveyor.time_codecs(fit.work, sites, plans, fixed, group)
        if surveyor.rank:
            return None
        gradients = None if requested.plan.gradients == BY_REPLICAS else requested.plan.gradients
        build_search = functools.partial(
            Search, sites=sites, plans=plans, gradients=gradients, costs=costs
        )
        search, candidates, best = _find_best(build_search, fit.work, fixed, request)
        if not again.is_worth_taking(search, best, request):
            return Choice(Arrangement({}, {}), fit, search, best)
        note = None
        if len(sites.machines) > 1 and not request.again:
            note = report.faster_first_host_note(search.constrain(starter=False), best)
    lines = report.explain_choices(search, candidates, best, _describe_dtype(config, fit, reason))
    say_detail(screen, "\n".join(lines), _describe_idle_sites(sites, best))
    if note:
        say(screen, note)
    changes = fitting.changed_settings(config, fit, explicit)
    changes |= _announce_batch(screen, request, best, fit.work.sample_noun)
    rates = [rate for pair, rate in sites.rates.items() if {*pair} <= {*best.layout.order}]
    values = _merge_settings(best, explicit, changes)
    arrangement = Arrangement(values, best.count_processes(sites), min(rates, default=None))
    return Choice(arrangement, fit, search, best)


def _list_plans(
    config: Config, data: Data, fit: fitting.SizedRun, sites: Sites, is_fixed: bool, rank: int
) -> list[tuple[str, str]]:
    """Return the pairs of schemes to try on the first rank, and none on others (collective)."""
    ram = sites.sites[0].ram
    links = len(sites.sites) - 1
    plans = [] if rank else fitting.list_scheme_pairs(config, data, fit.work, ram, is_fixed, links)
    if is_fixed:
        return plans
    plans = [plan for plan in plans if plan != OFF]  # torch's own operations pad every batch.
    room = FreeSpace(ram, survey.gather_min_free_disk(config, rank))
    return fitting.add_caching_plans(plans, fit, data, sites, room)


def _assume_deepest_pipeline(config: Config, request: ArrangeRequest, sites: Sites) -> Config:
    """Return the settings with the batch that a pipeline over all devices would take."""
    if not request.open_batch:
        return config
    batch = OpenBatch(*request.open_batch).size_for(len(sites.sites), replicas=1)
    return dataclasses.replace(config.draft(), train=dataclasses.replace(config.train, batch=batch))


def _find_best(
    build_search: Callable[..., Search],
    work: ModelWorkload,
    fixed: Constraints,
    request: ArrangeRequest,
) -> tuple[Search, list[Candidate], Candidate]:
    """Return a search, its candidates and the best of them, with the batch that suits that one."""
    search = build_search(work, fixed=fixed)
    if request.again:
        return again.find_best(search, Rearrangement(*request.again))
    candidates = search.find_candidates()
    best = search.choose_simplest(candidates)
    if not request.open_batch:
        return search, candidates, best
    open_batch = OpenBatch(*request.open_batch)
    shape = best.layout.ranks, best.layout.replicas
    batch = open_batch.size_for(*shape)
    if batch == work.batch:
        return search, candidates, best
    # The stages and replicas stay, but their micro-batches, cuts and shares depend on the batch.
    steps, epoch = open_batch.count_steps(batch)
    work = dataclasses.replace(work, batch=batch, steps=steps, first_steps=epoch)
    search = build_search(work, fixed=fixed)
    candidates = search.find_candidates()
    alike = [x for x in candidates if (x.layout.ranks, x.layout.replicas) == shape]
    return search, candidates, search.choose_simplest(alike or candidates)


def _announce_batch(
    screen: Console, request: ArrangeRequest, best: Candidate, noun: str
) -> dict[str, Any]:
    """Say why the batch is larger than the preset's, if it is; return the settings that change."""
    if not request.open_batch:
        return {}
    open_batch = OpenBatch(*request.open_batch)
    settings, lines = open_batch.enlarge(sum(best.shares), len(best.layout.order), noun)
    show_preset(screen, lines)
    return settings


def _describe_dtype(config: Config, fit: fitting.SizedRun, reason: str) -> str:
    """Name the dtype of the weights; ``reason`` is the reason for the one that was tried first."""
    if fit.config.model.dtype != config.model.dtype:
        reason = "nothing wider fits"
    weights = fitting.describe_weights(fit.config)
    return f"{weights} ({reason})" if reason else weights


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
    request: ArrangeRequest,
    surveyor: Surveyor,
    screen: Console,
) -> tuple[fitting.SizedRun, Sites]:
    """Adapt the run to the machines' memory and links; also return the sites with those links."""
    any_dtype = "model.dtype" not in request.values
    with status_line.doing("estimating the memory …"):
        fit = fitting.fit_to_memory(
            config, data, sites, fixed, any_dtype, request.fewer_targets, bool(request.again)
        )
    _warn_fewer_lora_targets(screen, config, fit, "would not fit")
    if len(sites.sites) > 1 and not request.again:  # Measuring them takes a while.
        line = "the run fits into memory"
        say_detail(screen, f"{line}, with {fitting.describe_weights(fit.config)}", line)
    sites = surveyor.add_links(sites, config)
    seconds = _estimate_copy_time(fit, sites)
    if request.fewer_targets and fit.config.lora == config.lora and seconds > _COPY_S:
        fewer = fitting.replace_lora_targets(config, request.fewer_targets)
        fit = fitting.fit_to_memory(fewer, data, sites, fixed, any_dtype)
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


def _merge_settings(
    best: Candidate, explicit: dict[str, Any], changes: dict[str, Any]
) -> dict[str, Any]:
    """Return the ``explicit`` settings with those of a candidate, which only fill the gaps."""
    values = {by_name.ALIASES.get(name, name): value for name, value in best.settings.items()}
    values.pop("parallel.sync_every", None)  # The user has given it, in one of two ways.
    values |= explicit
    values |= changes
    # The search has taken what was given for these, and has made it suit the schedule.
    values["pipeline.ahead"] = best.ahead
    if best.tokens is None:
        values["pipeline.microbatches"] = best.microbatches
    if not best.cuts:
        values["pipeline.schedule"] = BY_MODEL
    if best.layout.replicas == 1 and values.get("plan.gradients") == DEFAULT:
        del values["plan.gradients"]  # It is left from earlier replicas, and would be remarked on.
    return values


def _choose_initial_dtype(
    config: Config, request: ArrangeRequest, sites: Sites
) -> tuple[Config, str]:
    """Return the settings with the dtype to try first, and the reason unless it is the default."""
    accelerators = [site for site in sites.sites if site.device != "cpu"]
    allows_bf16 = request.prefers_bf16 and config.lora.rank and "model.dtype" not in request.values
    if config.train.precision in ("auto", "fastest", "fp16"):
        # Any CUDA card holds bfloat16, and converts it to the dtype in which it multiplies.
        can_hold = all(site.has_bf16 or site.device.startswith("cuda") for site in accelerators)
        is_faster = can_hold and any(site.fastest != "float32" for site in accelerators)
    else:
        is_faster = all(site.has_bf16 for site in accelerators)
    if not (allows_bf16 and accelerators and is_faster):
        return config, ""
    model = dataclasses.replace(config.model, dtype="bfloat16")
    return dataclasses.replace(config.draft(), model=model), "they are faster on a GPU"
