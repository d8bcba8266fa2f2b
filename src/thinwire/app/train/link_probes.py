"""Probes what a run's links really send, and adds bits to the default budgets where that harms.

A training step is the first pass of such a probe. Before the weights change, some of its samples
pass again, and the links then send the errors that they have made.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator

import torch
from rich.console import Console

from thinwire.app.config.config import PlanConfig
from thinwire.app.config.plans import build_plan
from thinwire.app.planning.estimate.step_time import list_links
from thinwire.app.planning.resolve.budgets import add_bits
from thinwire.app.tasks.batches import Batch, epoch_order
from thinwire.app.tasks.microbatches import Shape
from thinwire.app.train import probe
from thinwire.app.train.build import ReplicaBatch, Run
from thinwire.app.train.link_harm import MAX_ADDED_BITS
from thinwire.app.train.report.divergences import describe_added_bits, describe_shortfall
from thinwire.app.train.report.journal import Journal
from thinwire.pipeline.link.probing import ProbePass
from thinwire.schemes.base import STEADY_VISIT
from thinwire.utils.console.screen import say

#: The share of a run's positions that pass again. They add a little less to its bytes.
_SHARE = 0.01
#: The probe of a base sends as much as so many steps of short chats would in a second pass.
_BASE_STEPS = 2.8
_LEAST_STEPS = 200  # A shorter run probes as many positions as one of this length.
_EVERY = 50  # steps
_LEAST_PROBES = 6  # which is two for each kind of visit in three epochs
_WARM_STEPS = 10  # in which the links learn their weights and means


def _count_affordable_steps(steps: int) -> float:
    """Return how many steps' positions pass again; with the base, at most twice the share."""
    share = _SHARE * max(steps, _LEAST_STEPS)
    return min(share, 2 * share - _BASE_STEPS)


def list_probed_steps(steps: int, batch: int) -> range:
    """Return the steps that are probed, in a run whose replicas take ``batch`` samples in each."""
    samples = _count_affordable_steps(steps) * batch  # A probe takes at least one.
    count = max(1, int(min(max(steps / _EVERY, _LEAST_PROBES), samples)))
    interval = max(_WARM_STEPS, -(-steps // count))
    first = min(steps, max(_WARM_STEPS, interval // 2))
    return range(first, steps + 1, interval)


class LinkProbes:
    """Each replica probes its own links, and all its ranks come to the same bits.

    Attributes:
        harm: The results of the probes so far.
        plan: The run's present plan, without the added bits.
    """

    def __init__(self, run: Run, journal: Journal, screen: Console) -> None:
        self._run = run
        self._journal = journal
        self._screen = screen
        self.harm = journal.link_harm
        self._steps = range(0)
        if run.config.train.probe_links and probe.can_probe(run) and not run.needs_closure:
            self._steps = list_probed_steps(run.steps, run.config.replica_batch)
        self.plan = run.config.plan
        if self.harm.added_bits:
            if not (self._steps and self._max_bits):  # The run was resumed with other settings.
                self.harm.added_bits = 0.0
            self._recode(journal.step)

    def rebase(self, step: int, plan: PlanConfig) -> None:
        """Add the bits to another plan, which ``auto`` has chosen after ``step``."""
        self.plan = plan
        self.harm.weight = 0
        if self.harm.added_bits:
            self._recode(step)

    def begin_step(self, step: int, batch: ReplicaBatch) -> probe.Probe | None:
        """Return the probe of a step, if it has one."""
        run = self._run
        if step not in self._steps or step <= run.dense_steps or not self._has_lossy_links():
            return None
        samples, shapes = run.microbatching.split_batch(run.load_batch(batch), run.samples.training)
        share = _count_affordable_steps(run.steps) / len(self._steps)
        positions = min(share * samples.num_tokens, probe.MAX_POSITIONS)
        rows = _choose_rows(samples, probe.list_shapes(run, samples, shapes), positions, step)
        if not any(rows):
            return None
        # The noise of dropout would count as harm, so such a run takes a pass without it.
        is_training = not run.model.is_stochastic
        return probe.Probe(run, samples, shapes, ProbePass(rows, of_links=True), is_training)

    def end_step(self, step: int, batch: ReplicaBatch, finished: probe.Probe | None) -> None:
        """Record the result of a step's probe, and change the bits if it asks for that."""
        if finished is None or finished.result is None:
            return
        result = finished.result
        harm = self.harm
        before = dataclasses.replace(harm)
        self._journal.record_probe(step, dataclasses.asdict(result))
        visit = min(batch.epoch, STEADY_VISIT) if self._run.pipeline.link_schemes.needs_keys else 0
        harm.add_probe(result.kl, result.tokens, visit)
        bound = self.plan.max_kl
        if bound is None or not self._max_bits or step == self._run.steps:
            return
        measured = harm.estimate
        harm.choose_bits(bound, self._max_bits)
        if harm.added_bits != before.added_bits:
            self._recode(step, describe_added_bits(measured, bound, harm.added_bits))
        if harm.is_short and not before.is_short:
            say(self._screen, describe_shortfall(measured, bound, harm.added_bits))

    @contextlib.contextmanager
    def use_all_bits(self) -> Iterator[None]:
        """Give the default budgets of activations as many bits as their codec takes."""
        pipeline = self._run.pipeline
        before = pipeline.plan
        pipeline.recode(build_plan(add_bits(self.plan, math.inf)))
        try:
            yield
        finally:
            pipeline.recode(before)

    @property
    def _max_bits(self) -> float:
        """The most bits that may be added, which is 0 unless the plan has a default budget."""
        can_add = self.plan.max_kl is not None and add_bits(self.plan, 1) != self.plan
        return MAX_ADDED_BITS if can_add else 0.0

    def _has_lossy_links(self) -> bool:
        run = self._run
        if run.microbatching.padded_rows is not None:  # torch's edges take whole batches only.
            return False
        pairs = [run.pipeline.link_schemes.pairs[link.edge] for link in list_links(run.config)]
        return any(pair and not str(pair[0]).startswith("raw") for pair in pairs)

    def _recode(self, step: int, text: str | None = None) -> None:
        plan = add_bits(self.plan, self.harm.added_bits)
        self._run.pipeline.recode(build_plan(plan))
        self._journal.record_plan(step, plan, text)


def _choose_rows(batch: Batch, shapes: list[Shape], positions: float, step: int) -> list[list[int]]:
    """Return the rows of each micro-batch that hold some random samples, and their prefixes."""
    sizes = torch.tensor(probe.measure_rows(batch)).split([shape[0] for shape in shapes])
    prefixes = [probe.count_prefix_rows(shape) for shape in shapes]
    # Few micro-batches need few copies of a prefix, so the samples of each stay together.
    places = []
    costs = []
    for number in epoch_order(len(shapes), step, 0).tolist():
        rows = sizes[number].tolist()
        prefix = sum(length for length, _ in rows[: prefixes[number]])
        for row in epoch_order(len(rows), step, 1).tolist():
            length, targets = rows[row]
            if targets:
                places.append((number, row))
                costs.append((prefix + length, targets))
                prefix = 0
    # The samples behind one that does not fit might need the prefix that was counted with it.
    count = sum(1 for k, place in enumerate(probe.choose_probed(costs, positions)) if k == place)
    chosen: list[list[int]] = [[] for _ in shapes]
    for number, row in sorted(places[:count]):
        chosen[number] = [*(chosen[number] or range(prefixes[number])), row]
    return chosen
