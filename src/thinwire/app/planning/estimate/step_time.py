"""Simulate the time of a step from a run's settings, and the share of latency in it."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import nn

import thinwire as tw
from thinwire.app.config.config import Config
from thinwire.app.config.plans import build_plan
from thinwire.app.config.quantities import get_latency, get_rate
from thinwire.app.planning.measure.compute import time_one_pass
from thinwire.app.planning.simulation.costs import (
    EdgeCost,
    Host,
    MessageCost,
    Network,
    RowCost,
    StageTimes,
    StepSpec,
)
from thinwire.app.planning.simulation.depth import choose_depth
from thinwire.app.planning.simulation.run import simulate
from thinwire.app.tasks.base import Model, filter_cross_rank_ties, find_row_tie, map_stage_owners
from thinwire.app.tasks.microbatches import Microbatching
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.schemes import Scheme
from thinwire.schemes.base import STEADY_VISIT
from thinwire.utils.training_modes import keep_training_modes

_REPEATS = 3  # of the forward that is timed; the fastest counts
_TIMED_TOKENS = 128  # of a longer context, which might not fit into memory


class LinkRanks(NamedTuple):
    """An edge that crosses a link, and the ranks of its two stages."""

    edge: int
    upper: int
    lower: int


def list_links(config: Config) -> list[LinkRanks]:
    """List the edges that cross a link; with the memory transport all do."""
    owner = map_stage_owners(config)
    edges = [LinkRanks(edge, owner[edge], owner[edge + 1]) for edge in range(config.num_stages - 1)]
    return [e for e in edges if config.link.transport == "memory" or e.upper != e.lower]


def min_step_seconds(
    config: Config,
    model: Model,
    cached: float,
    stages: Sequence[BuiltInStage],
    device: torch.device,
) -> float:
    """Return a lower bound for the seconds of a step at later visits.

    It is based on this rank's ``stages`` and the emulated link. ``cached`` is the share of samples
    with stored references.
    """
    compute = [StageTimes(0.0, 0.0)] * config.num_stages
    for stage, cost in zip(stages, time_stages(config, model, stages, device), strict=True):
        compute[stage.stage_index] = cost
    edges = [
        _estimate_edge_cost(config, model, number, cached)
        for number in range(config.num_stages - 1)
    ]
    rate = get_rate(config.link) or math.inf
    network = Network([Host(rate, rate)] * config.num_stages, get_latency(config.link))
    return simulate(build_step_spec(config, compute, edges, network)).seconds


def count_critical_latencies(config: Config, schedule: str, depth: int | None = None) -> float:
    """Return how many one-way latencies are on the critical path of a step under ``schedule``.

    ``depth`` is that of Ahead1F1B, if it has been chosen.
    """
    idle = [StageTimes(0.0, 0.0)] * config.num_stages
    job = build_step_without_traffic(config, idle, latency=1.0)
    job = dataclasses.replace(job, schedule=schedule, ahead=depth)
    if config.parallel.data > 1 and config.parallel.sync_every is None:
        job = dataclasses.replace(job, exchange=2.0)  # It has two rounds.
    # a block sums twice in each pass, in one round between two ranks and in two between more
    sums = 4 * config.model.layers / config.ranks * config.pipeline.microbatches
    return simulate(job).seconds + sums * min(config.parallel.tensor - 1, 2)


def estimate_busy_share(config: Config, steps: Sequence[Sequence[int]]) -> float:
    """Return the share of the time in which equal stages compute, if their links take none.

    The ``steps`` are those of ``Microbatching.sample_steps``.
    """
    stages = config.num_stages
    job = build_step_without_traffic(config, [StageTimes(0.5, 0.5)] * stages, steps)
    if job.ahead is None:
        job = choose_depth(job)
    return job.microbatches * stages / config.ranks / simulate(job).seconds


def build_step_spec(
    config: Config,
    compute: Sequence[StageTimes],
    edges: Sequence[EdgeCost],
    network: Network,
    steps: Sequence[Sequence[int]] = (),
) -> StepSpec:
    """Build the simulated step of one replica.

    With the ``steps`` of ``Microbatching.sample_steps``, the costs are those of a mean step,
    divided by the number of micro-batches in the result.
    """
    microbatching = Microbatching.from_config(config)
    filled = max(map(len, steps), default=microbatching.num_microbatches)
    job = StepSpec(
        config.pipeline.schedule,
        config.ranks,
        microbatching.count_schedule_slots(filled),
        compute,
        edges,
        network,
        window=config.pipeline.window,
        in_memory=config.link.transport == "memory",
        ahead=config.pipeline.depth,
    )
    return job.resize_microbatches(steps)


def build_step_without_traffic(
    config: Config,
    compute: Sequence[StageTimes],
    steps: Sequence[Sequence[int]] = (),
    latency: float = 0.0,
) -> StepSpec:
    """Like ``build_step_spec``, but the messages take no time beside the ``latency``."""
    edges = [EdgeCost(MessageCost(0.0), MessageCost(0.0))] * (config.num_stages - 1)
    network = Network([Host()] * config.num_stages, latency)
    return build_step_spec(config, compute, edges, network, steps)


def build_row_cost(shape: Sequence[int], plan: tw.Plan, tokens: float) -> RowCost:
    """Return the rows of a tied embedding of this ``shape``, for micro-batches of ``tokens``."""
    row, gradient = (codec.row_nbytes(shape[1], torch.float32) for codec in plan.row_codecs)
    return RowCost(shape[0], tokens, row, gradient)


def estimate_tied_traffic(config: Config, model: Model) -> tuple[int, RowCost | None]:
    """Return the bytes that a rank sends in a step to sum tied gradients, and the rows
    that are sent instead of an embedding's gradient."""
    plan = build_plan(config.plan)
    ties = filter_cross_rank_ties(config, model.ties)
    row_tie = find_row_tie(config, ties)
    nbytes = sum(plan.tied_exchange.nbytes(tie.shape) for tie in ties if tie != row_tie)
    if row_tie is None:
        return nbytes, None
    tokens = model.meta_input(config.replica_batch).numel() / config.pipeline.microbatches
    return nbytes, build_row_cost(row_tie.shape, plan, tokens)


def _estimate_edge_cost(config: Config, model: Model, number: int, cached: float) -> EdgeCost:
    """Return the messages at an edge for a micro-batch of later visits."""
    rows = config.microbatch_rows
    values = model.boundary_numel(number)
    schemes = build_plan(config.plan).schemes(number)
    if schemes is None:  # left to torch, which sends float32
        forward = back = 4.0 * values
    else:
        forward, back = (sample_bytes(values, scheme, cached) for scheme in schemes)
    side = model.find_side_tensor([number])
    if side is not None:
        spec = side.choose_spec("off" if schemes is None else str(schemes[0]))
        forward += tw.scheme(spec).stateless().nbytes_at(0, model.meta_boundary(number, 1).numel())
    gradient = MessageCost(rows * back) if model.has_gradients(number) else None
    return EdgeCost(MessageCost(rows * forward), gradient, is_managed=schemes is not None)


def time_stages(
    config: Config, model: Model, stages: Sequence[BuiltInStage], device: torch.device
) -> list[StageTimes]:
    """Estimate the compute time of each stage per micro-batch, from a forward timed on zeros.

    These are the stages that will train, so they must not get gradients or draw random numbers, as
    they would in ``time_stage``. The fastest pass counts, since the result is a lower bound.
    """
    costs = []
    short = model.copy_for_length(min(_TIMED_TOKENS, model.meta_input(1).shape[1]))
    factor = model.meta_input(1).numel() / short.meta_input(1).numel()
    with torch.no_grad(), keep_training_modes(*stages):
        for stage in stages:
            stage.eval()
            rows = config.microbatch_rows
            examples, _ = short.meta_stage_io(stage.stage_index, config.num_stages, rows)
            inputs = [torch.zeros_like(x, device=device) for x in examples]
            forward = factor * min(time_one_pass(stage, inputs)[0] for _ in range(_REPEATS))
            # a backward takes twice one forward pass, where there is something to learn
            backward = 2 * _trainable_share(stage) * forward / model.forward_passes
            costs.append(StageTimes(forward, backward))
    return costs


def _trainable_share(stage: nn.Module) -> float:
    """Return the share of a stage's parameters that are trained."""
    sizes = [(p.numel(), p.requires_grad) for p in stage.parameters()]
    return sum(n for n, is_trained in sizes if is_trained) / max(sum(n for n, _ in sizes), 1)


def sample_bytes(values: int, scheme: Scheme, cached: float) -> float:
    """Return the average bytes of a sample's activation at later visits.

    ``cached`` is the share of samples with stored references.
    """
    later = scheme.nbytes_at(STEADY_VISIT, values)
    first = scheme.nbytes_at(0, values)
    return cached * later + (1 - cached) * first if scheme.has_first else later
