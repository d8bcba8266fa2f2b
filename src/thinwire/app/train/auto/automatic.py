"""``--forward auto``, ``--backward auto`` and ``--gradients auto``: choose the fewest bits that let
communication hide behind compute, and no fewer.

Before training, links, stages and codecs are measured, and ``simulation.widths`` chooses the
schemes. During training, compute times, coding errors and links are measured again; an edge changes
its bits when the same choice comes up twice in a row. A change that needs another pipeline, such as
compressing an edge that was left to torch, saves the run and restarts it from there. All ranks
change together, between two steps.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rich.console import Console

import thinwire as tw
from thinwire import ranks
from thinwire.app.config.config import LAYERS, Config, ConfigError, PlanConfig, ResolvedConfig
from thinwire.app.config.plans import OFF, build_plan, write_edges
from thinwire.app.planning.estimate.step_time import list_links
from thinwire.app.planning.resolve import budgets, combinations
from thinwire.app.planning.resolve.choosing import list_run_budgets
from thinwire.app.planning.resolve.replication import check_replicas, expand_local_steps
from thinwire.app.planning.simulation.costs import Network, Routes
from thinwire.app.planning.simulation.widths import (
    CHANGES,
    GRADIENTS,
    GRADIENTS_FAR,
    OFF_PAIR,
    VALUES,
    CodecChooser,
    Pair,
    Pairs,
)
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.microbatches import estimate_run_lengths, make_timing_setup
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.auto import measurements
from thinwire.app.train.build import Run
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report.journal import Journal
from thinwire.data_parallel.exchanges import exchange
from thinwire.data_parallel.reducer import DEFAULT
from thinwire.utils.spec import respell_spec

#: Exchanges of the replicas' gradients, the finest first, with their bits per value.
_EXCHANGE_BITS = {"raw": 32.0, "bf16": 16.0, DEFAULT: 4.3}
#: The same where layers may differ; runs that started without this continue without it.
#: The last one sends what two steps have learned.
_SPARSEST = "local(sparseloco:0.25/sign2,decay=0.95,every=2,lr=1,momentum=0)"
_ADAPTIVE_BITS = {"raw": 32.0, "bf16": 16.0, f"adaptive({DEFAULT})": 4.3, _SPARSEST: 1.1}
_PROBE_SHARE = 0.01  # of the training time, for probing links
_PROBE_SHARE_SLOW = 0.1  # the same once steps have become slower
_SLOWDOWN = 1.3
_LINK_CHANGE = 1.25  # smaller changes of a link's rate count as noise
_RESTART_SPEEDUP = 1.1  # a restart has to make steps this much faster,
_RESTART_GAIN_S = 20.0  # and save this much time in all, twice as much after each restart
_RECENT = 20  # steps


class Replan(Exception):
    """Raised after ``step`` steps when the new plan needs another pipeline."""

    def __init__(self, step: int) -> None:
        super().__init__(step)
        self.step = step


@dataclasses.dataclass
class AutoPlanner:
    """The measurements of a run and the plan chosen from them.

    Attributes:
        routes: The measured route between each two ranks.
        pairs: The forward and backward scheme of each edge.
        restarts: How often the run was restarted for a new plan.
        probed_at: When the links were last measured.
    """

    config: Config
    chooser: CodecChooser
    routes: Routes
    pairs: Pairs
    restarts: int = 0
    probed_at: float = dataclasses.field(default_factory=time.monotonic)
    _proposed: Pairs = dataclasses.field(default_factory=dict)
    _exchange_pays: bool = False
    _last_choice: tuple[tuple[Any, ...], Pairs, Pairs] | None = None
    _step_s: float | None = None  # duration of a step when links were last measured

    @property
    def plan(self) -> PlanConfig:
        """The plan as settings: the most common pair of schemes, and the edges that differ."""
        if not self.pairs:  # only the exchange of gradients is automatic
            return self.config.plan
        compressed = [pair for pair in self.pairs.values() if pair != OFF_PAIR]
        common_pair = statistics.mode(compressed) if compressed else OFF_PAIR
        exceptions = {edge: pair for edge, pair in self.pairs.items() if pair != common_pair}
        tied = self.config.plan.tied  # Naming an exchange would send an embedding's whole gradient.
        if self.chooser.job.rows is None:
            tied = str(build_plan(self.config.plan).tied_exchange)  # as steps were simulated
        return dataclasses.replace(
            self.config.plan,
            forward=common_pair[0],
            backward=common_pair[1],
            edges=write_edges(exceptions),
            tied=tied,
        )

    def begin(self, run: Run, journal: Journal) -> None:
        """Record the first plan, and learn from the run which share of its samples it caches."""
        journal.record_plan(journal.step, run.config.plan)
        self.chooser.cached = run.cached_share

    def update_compute_times(self, seconds: Mapping[int, float]) -> None:
        """Update the compute time of each stage, in seconds per step."""
        job = self.chooser.job
        compute = list(self.chooser.job.compute)
        for stage, measured in seconds.items():
            expected = compute[stage].forward + compute[stage].backward
            if measured and expected:
                compute[stage] = compute[stage].scale(measured / job.microbatches / expected)
        self.chooser.job = dataclasses.replace(job, compute=compute)

    def should_probe(self, since_s: float, step_s: float) -> bool:
        """Return whether to probe the links: occasionally, and sooner after steps have become
        slower. Where all edges are left to torch, only then."""
        if self._step_s is None:
            self._step_s = step_s
        slower = step_s > _SLOWDOWN * self._step_s
        if not self.routes or (set(self.pairs.values()) == {OFF_PAIR} and not slower):
            return False
        share = _PROBE_SHARE_SLOW if slower else _PROBE_SHARE
        return measurements.estimate_probe_time(self.routes) < share * since_s

    def update_routes(self, probed: Routes, step_s: float) -> None:
        """Update the routes whose rate has clearly changed."""
        self.probed_at = time.monotonic()
        self._step_s = step_s
        for pair, route in probed.items():
            rates = zip(route[1:3], self.routes[pair][1:3], strict=True)
            ratios = [new / old for new, old in rates]
            if max(*ratios, *(1 / ratio for ratio in ratios)) > _LINK_CHANGE:
                self.routes[pair] = route
        network = Network.from_links(self.config.ranks, self.routes)
        self.chooser.job = dataclasses.replace(self.chooser.job, network=network)

    def propose_schemes(self, steps_left: int, is_first: bool = False) -> tuple[Pairs | None, bool]:
        """Return new pairs of schemes, and whether they need another pipeline.

        The pairs are None unless the same were chosen twice in a row. ``is_first`` says that the
        samples are still on their first visit.
        """
        inputs = self._choice_cache_key(is_first)
        if self._last_choice is None or self._last_choice[0] != inputs:
            chosen = self.chooser.choose(self.pairs, is_first=is_first)
            with_torch = chosen
            # If all edges are compressed, leaving one to torch gains next to nothing.
            if OFF_PAIR in self.pairs.values():
                with_torch = self.chooser.choose(self.pairs, can_disable=True, is_first=is_first)
            self._last_choice = inputs, chosen, with_torch
        _, chosen, with_torch = self._last_choice
        needs_restart = with_torch != chosen and self._is_restart_worthwhile(
            self.chooser.step_seconds(chosen), self.chooser.step_seconds(with_torch), steps_left
        )
        before = self._proposed
        self._proposed = with_torch if needs_restart else chosen
        if needs_restart:
            return (with_torch if before == with_torch else None), True
        agreed = {
            edge: self._keep_repeated_choices(edge, pair, before) for edge, pair in chosen.items()
        }
        return (agreed if agreed != self.pairs else None), False

    def _keep_repeated_choices(self, edge: int, pair: Pair, last_choice: Pairs) -> Pair:
        """Return ``pair`` with only those schemes changed that were also chosen last time, since
        noise may change a single choice."""
        previous = last_choice.get(edge, OFF_PAIR)
        current = self.pairs[edge]
        forward, backward = (
            spec if spec == earlier else present
            for spec, earlier, present in zip(pair, previous, current, strict=True)
        )
        return forward, backward

    def _choice_cache_key(self, is_first: bool) -> tuple[Any, ...]:
        """Return the rounded inputs of a choice, which is only repeated when they change: it takes
        long compared to a step of a small model."""
        widths = self.chooser
        job = self.chooser.job
        errors = [*widths.errors.items(), *widths.first_errors.items()]
        return (
            is_first,
            tuple(self.pairs.items()),
            tuple(_round_log_scale(times.forward + times.backward) for times in job.compute),
            tuple(_round_log_scale(rate) for route in self.routes.values() for rate in route[1:3]),
            tuple((key, used, _round_log_scale(error)) for key, (used, error) in errors),
        )

    def _is_restart_worthwhile(self, current_s: float, expected_s: float, steps_left: int) -> bool:
        """Return whether a restart pays off over ``steps_left`` steps; never with local steps, or
        if replicas may be lost."""
        if self.config.parallel.sync_every is not None or self.config.parallel.is_tolerant:
            return False
        return (
            current_s > _RESTART_SPEEDUP * expected_s
            and steps_left * (current_s - expected_s) > _RESTART_GAIN_S * 2**self.restarts
        )

    def vote_to_coarsen(self, exchange_s: float, step_s: float, steps_left: int) -> bool:
        """Return whether coarser gradients would pay off, for the second time in a row.

        ``exchange_s`` is the time per step spent on their exchange. A run never returns to finer
        gradients, which make no step shorter.
        """
        bits = (_EXCHANGE_BITS | _ADAPTIVE_BITS).get(self.config.plan.gradients, 0.0)
        saved = exchange_s * (1 - min(_EXCHANGE_BITS.values()) / max(bits, 1.0))
        automatic = "gradients" in self.config.plan.auto.split() and self.config.parallel.data > 1
        pays = automatic and self._is_restart_worthwhile(step_s, step_s - saved, steps_left)
        confirmed = pays and self._exchange_pays
        self._exchange_pays = pays
        return confirmed


def _round_log_scale(value: float) -> int:
    """Round on a logarithmic scale, in steps of about 20 %."""
    return round(5 * math.log(value)) if value > 0 else 0


def is_early_in_epoch(step: int, steps_per_epoch: int) -> bool:
    """Return whether ``auto`` always measures this step: the first two of each epoch but the first,
    since activation changes shrink from visit to visit."""
    return step > steps_per_epoch and (step - 1) % steps_per_epoch < 2


def candidate_schemes(config: Config) -> tuple[Sequence[str], Sequence[str]]:
    """Return the forward and backward schemes to choose from, the finest first; a scheme that was
    set is the only choice."""
    plan = config.plan
    automatic = config.plan.auto.split()
    caches = tw.scheme(plan.forward).has_first
    forward: Sequence[str] = CHANGES if caches else VALUES
    backward: Sequence[str] = GRADIENTS if config.num_stages == 2 else GRADIENTS_FAR
    if budgets.parse_bit_budget(plan.forward) is not None:
        pairs = list_run_budgets(config, caches)
        forward = list(dict.fromkeys(pair[0] for pair in pairs))
        backward = list(dict.fromkeys(pair[1] for pair in pairs))
    return (
        forward if "forward" in automatic else [str(tw.scheme(plan.forward))],
        backward if "backward" in automatic else [str(tw.scheme(plan.backward))],
    )


def choose_initial_plan(
    config: ResolvedConfig,
    data: Data,
    place: RankPlace,
    screen: Console,
    restarts: int = 0,
    saved_spec: str | None = None,
) -> tuple[ResolvedConfig, AutoPlanner | None]:
    """Measure links, stages and codecs, and choose the first plan (collective).

    ``restarts`` says how often the run was restarted for a new plan. ``saved_spec`` is the exchange
    of gradients that a resumed run has used so far.
    """
    automatic = config.plan.auto.split()
    if "gradients" in automatic and config.parallel.data == 1:
        screen.print("auto: there is one replica, so no gradients are averaged", markup=False)
        automatic = [name for name in automatic if name not in ("gradients", LAYERS)]
    if not automatic:
        return config, None
    task = task_of(config)
    model = task.build_model(config, data)
    samples = task.build_splits(config, data).suit_model(model)
    extent = estimate_run_lengths(config, samples.training)
    timed, model = make_timing_setup(config, model, extent)
    links = list_links(config)
    if "gradients" in automatic:
        specs = _EXCHANGE_BITS
        if LAYERS in automatic:
            specs = _filter_compatible_specs(config, _ADAPTIVE_BITS)
        saved_spec = _find_saved_spec(config, specs, saved_spec)
        spec = measurements.choose_exchange(timed, model, place, specs, saved_spec)
        config = _replace_exchange(config, spec)
        screen.print(f"auto: gradients {spec}", soft_wrap=True, markup=False)
    if not links or not {"forward", "backward"} & set(automatic):
        widths, routes = measurements.measure_pipeline(
            timed, model, place, [], ([], []), extent.trained
        )
        return config, AutoPlanner(config, widths, routes, {}, restarts)
    screen.print("auto: measuring links, stages and codecs")
    widths, routes = measurements.measure_pipeline(
        timed, model, place, links, candidate_schemes(config), extent.trained
    )
    initial = config.plan.forward, config.plan.backward
    pairs = dict.fromkeys((link.edge for link in links), initial)
    may_leave = not config.has_own_widths  # torch's own operations would pad every micro-batch.
    pairs = _broadcast_scheme_pairs(widths.choose(pairs, may_leave) if place.rank == 0 else None)
    planner = AutoPlanner(config, widths, routes, pairs, restarts)
    config = ResolvedConfig.freeze(config, plan=planner.plan)
    planner.config = config
    if place.rank == 0:
        expected_ms = 1e3 * widths.step_seconds(pairs)
        torch_ms = 1e3 * widths.step_seconds(dict.fromkeys(pairs, OFF_PAIR))
        expected = f"; {expected_ms:.0f} ms a step are expected, {torch_ms:.0f} by torch alone"
        screen.print(f"auto: {describe_plan(config.plan)}{expected}", soft_wrap=True, markup=False)
    return config, planner


def _find_saved_spec(config: Config, specs: Iterable[str], saved_spec: str | None) -> str | None:
    """Return the one of ``specs`` that a resumed run has stored as ``saved_spec``, if any."""
    if saved_spec is None:
        return None
    for spec in specs:
        stored = _replace_exchange(config, spec).plan.gradients
        if respell_spec(stored, exchange) == respell_spec(saved_spec, exchange):
            return spec
    return None


def _filter_compatible_specs(config: Config, specs: Mapping[str, float]) -> dict[str, float]:
    """Return those of ``specs`` that are compatible with the other settings."""
    compatible = {}
    for spec, bits in specs.items():
        with contextlib.suppress(ConfigError):
            _replace_exchange(config, spec)
            compatible[spec] = bits
    return compatible


def _replace_exchange(config: Config, spec: str) -> ResolvedConfig:
    """Return ``config`` with the exchange ``spec``. Raises ConfigError if they do not combine."""
    plan = dataclasses.replace(config.plan, gradients=spec)
    config = expand_local_steps(dataclasses.replace(config.draft(), plan=plan))
    check_replicas(config)
    combinations.check_features(config)
    return ResolvedConfig.freeze(config)


def describe_plan(plan: PlanConfig) -> str:
    """Describe the schemes of a plan."""
    if plan.forward == OFF:
        return "no link is worth compressing for; edges are left to torch"
    exceptions = f"; other edges {plan.edges}" if plan.edges else ""
    return f"forward {plan.forward}, backward {plan.backward}{exceptions}"


def _broadcast_scheme_pairs(pairs: Pairs | None) -> Pairs:
    """Return the choice of rank 0 on all ranks, since their sums may differ in the last digits."""
    items = ranks.gather_json(None if pairs is None else list(pairs.items()))[0]
    return {int(edge): (forward, backward) for edge, (forward, backward) in items}


def update_plan(planner: AutoPlanner, run: Run, journal: Journal, step: int) -> PlanConfig | None:
    """Change the plan after a measured step if that pays off (collective). Returns the new plan, or
    None. Raises Replan if it needs a restart."""
    is_first = step <= run.steps_per_epoch
    _record_coding_errors(planner, run, visit=(step - 1) // run.steps_per_epoch)
    stages = [stage.stage_index for stage in run.stages]
    step_s = statistics.median(journal.clock.steps_ms[-_RECENT:]) / 1e3
    remaining = run.steps - step
    timings = {
        "compute": {str(stage): journal.compute_s / len(stages) for stage in stages},
        "since": time.monotonic() - planner.probed_at,
        "step": step_s,
        "exchange": journal.exchange_s,
    }
    all_timings = ranks.gather_json(timings)
    compute: dict[int, float] = {}
    for rank_timings in all_timings:  # a step waits for the slowest replica
        for stage, seconds in rank_timings["compute"].items():
            compute[int(stage)] = max(seconds, compute.get(int(stage), 0.0))
    planner.update_compute_times(compute)
    step_s = all_timings[0]["step"]
    exchange_s = min(rank_timings["exchange"] for rank_timings in all_timings)
    if planner.vote_to_coarsen(exchange_s, step_s, remaining):
        raise Replan(step)
    if planner.should_probe(all_timings[0]["since"], step_s):
        probes = ranks.gather_json(measurements.probe_links(run, planner.routes))
        planner.update_routes(measurements.merge_slowest_routes(itertools.chain(*probes)), step_s)

    # The leading rank decides, and all others take its decision.
    decided: Any = None
    if run.is_leader:
        pairs, needs_restart = planner.propose_schemes(remaining, is_first)
        decided = None if pairs is None else [list(pairs.items()), needs_restart]
    decided = next(filter(None, ranks.gather_json(decided)), None)
    if decided is None:
        return None
    items, needs_restart = decided
    if needs_restart:
        raise Replan(step)
    planner.pairs = {int(edge): (forward, backward) for edge, (forward, backward) in items}
    plan = planner.config.plan
    run.pipeline.recode(tw.Plan(plan.forward, plan.backward, planner.pairs, plan.tied))
    return planner.plan


def _record_coding_errors(planner: AutoPlanner, run: Run, visit: int) -> None:
    """Record the coding errors of the last step, in which most samples had been seen ``visit``
    times."""
    if planner.plan.forward == OFF:
        return
    for report in run.pipeline.fidelity_reports():
        edge = report["edge"]
        error = report["relative_error"]
        direction = 1 if report["direction"] == "backward" else 0  # the index in a pair
        pair = planner.pairs.get(edge)
        if pair is None or error is None:
            continue
        scheme = tw.scheme(pair[direction])
        if not scheme.has_first:
            planner.chooser.errors[edge, direction] = pair[direction], error
        elif visit == 0:
            planner.chooser.first_errors[edge] = str(scheme.codec_at(visit)), error
        else:
            planner.chooser.errors[edge, direction] = str(scheme.codec_at(visit)), error
