"""Measurements for ``auto``: the links, stages and codecs before a run's first step, and the links
occasionally during training."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.config.plans import OFF
from thinwire.app.planning.estimate.step_time import (
    LinkRanks,
    build_step_spec,
    estimate_tied_traffic,
)
from thinwire.app.planning.measure.link import PROBES, probe_link
from thinwire.app.planning.measure.network import NetworkSurvey
from thinwire.app.planning.simulation.costs import MessageCost, Network, Route, Routes, StageTimes
from thinwire.app.planning.simulation.widths import CodecChooser, pairs_to_measure
from thinwire.app.tasks.base import Model
from thinwire.app.train.build import Run, build_transports
from thinwire.app.train.place import RankPlace
from thinwire.app.train.timing import measure_edge_costs, measure_side_costs, time_stages
from thinwire.counters import Tally
from thinwire.pipeline.single_process import own_group

_TOLERANCE = 1.01  # finer gradients are taken where a step takes at most this much longer
_MIN_SPEEDUP = 1.1  # how much faster steps must be for a resumed run to change its exchange
_PROBE_S = 0.05  # how long a probe message should occupy its link
_PROBED_BYTES = 8 << 10, 512 << 10


def merge_slowest_routes(measured: Iterable[tuple[int, int, Sequence[Any]]]) -> Routes:
    """Merge the measurements of all replicas, keeping the worst, since a step waits for it."""
    routes: Routes = {}
    for first, second, numbers in measured:
        pairs = zip(routes.get((first, second), Route(*numbers)), Route(*numbers), strict=True)
        latency, *rates, is_relayed = pairs
        worst: list[Any] = [max(latency), *map(min, rates), any(is_relayed)]
        routes[first, second] = Route(*worst)
    return routes


def measure_pipeline(
    config: Config,
    model: Model,
    place: RankPlace,
    links: list[LinkRanks],
    ladders: tuple[Sequence[str], Sequence[str]],
    target_share: float = 1.0,
) -> tuple[CodecChooser, Routes]:
    """Measure links, stages and codecs (collective); returns the same on all ranks.

    ``target_share`` is the share of the positions that have a target.
    """
    pairs = [(min(k.upper, k.lower), max(k.upper, k.lower)) for k in links]
    survey = _measure_links(config, place, pairs)
    routes = [(*pair, survey.routes[pair]) for pair in survey.details]
    stage_times = time_stages(config, model, place, target_share)
    stages = {str(stage.stage_index): times for stage, times in stage_times}
    by_rank = ranks.gather_json([routes, stages])
    slowest_routes = merge_slowest_routes(route for measured, _ in by_rank for route in measured)
    compute: dict[int, StageTimes] = {}
    for _, rank_stages in by_rank:  # A step waits for the slowest replica of each stage.
        for stage, (forward, backward) in rank_stages.items():
            worst = compute.get(int(stage), StageTimes(0.0, 0.0))
            compute[int(stage)] = StageTimes(
                max(worst.forward, forward), max(worst.backward, backward)
            )
    with own_group() as group:
        codings = _measure_coding_costs(config, model, ladders, group) if place.rank == 0 else None
    codings = ranks.gather_json(codings)[0]
    assert codings is not None
    times = [compute[stage] for stage in range(config.num_stages)]
    tied, tied_rows = estimate_tied_traffic(config, model)
    job = dataclasses.replace(
        build_step_spec(config, times, [], Network.from_links(config.ranks, slowest_routes)),
        tied=tied,
        rows=tied_rows,
    )
    rows = config.microbatch_rows
    coded = _parse_message_costs(codings["messages"])
    side = _parse_message_costs(codings["side"])
    raw = [
        MessageCost(4.0 * rows * model.boundary_numel(edge))
        for edge in range(config.num_stages - 1)
    ]
    return CodecChooser(job, ladders, coded, raw, codings["overhead"], side=side), slowest_routes


def _measure_links(
    config: Config, place: RankPlace, pairs: Sequence[tuple[int, int]], of_replicas: bool = False
) -> NetworkSurvey:
    """Measure links in each pipeline, or else in each group of replicas (collective)."""
    transports = build_transports(config, place)[:2]
    transport = transports[of_replicas]
    assert transport is not None
    survey = NetworkSurvey([transport], config.pipeline.first_deadline, is_detailed=True)
    survey.measure(pairs)
    ranks.barrier()
    for transport_to_close in filter(None, transports):
        transport_to_close.close()
    return survey


def _measure_coding_costs(
    config: Config, model: Model, ladders: tuple[Sequence[str], Sequence[str]], group: Any
) -> dict[str, Any]:
    """Measure the cost of each scheme on every edge, as JSON values."""
    messages: dict[str, list[Any]] = {spec: [] for specs in ladders for spec in specs}
    overheads = [0.0]
    for forward, backward in pairs_to_measure(ladders):
        costs = measure_edge_costs(config, model, (forward, backward), group)
        messages[forward] = [_message_cost_to_json(cost.edge.forward) for cost in costs]
        messages[backward] = [_message_cost_to_json(cost.edge.backward) for cost in costs]
        overheads += [cost.overhead for cost in costs]
    side = {}
    if model.side_tensor is not None and ladders[0]:
        for forward in (*ladders[0], OFF):
            side_costs = measure_side_costs(config, model, forward, group)
            side[forward] = [*map(_message_cost_to_json, side_costs)]
    return {"messages": messages, "side": side, "overhead": statistics.median(overheads)}


def _parse_message_costs(messages: Mapping[str, Any]) -> dict[str, list[MessageCost]]:
    return {spec: [MessageCost(*x) for x in by_edge] for spec, by_edge in messages.items()}


def _message_cost_to_json(message: MessageCost | None) -> list[float]:
    assert message is not None
    return [message.nbytes, message.encode, message.decode]


def estimate_probe_time(routes: Routes) -> float:
    """Return the most seconds that ``probe_links`` may take."""
    return sum(
        PROBES * (8 * _probe_size(route) / rate + 4 * route.latency)
        for route in routes.values()
        for rate in (route.out, route.back)
    )


def probe_links(
    run: Run, last_routes: Routes, sent: Tally | None = None
) -> list[tuple[int, int, Route]]:
    """Measure links with a few messages between two steps (collective). Returns those that begin at
    this rank, as ``merge_slowest_routes`` takes them. Routes without a latency are pinged too."""
    transport = run.pipeline.transport
    rank = transport.address
    routes = []
    # Even ranks begin with the next stage and odd ones with the previous, so that both ends of a
    # link measure it at the same time, and disjoint links are measured in parallel.
    for first, second in sorted(last_routes, key=lambda pair: pair[0] % 2):
        if rank in (first, second):
            route = last_routes[first, second]
            peer = first + second - rank
            size = _probe_size(route)
            latency, rate_out, rate_in = probe_link(transport, peer, size, sent, route.latency)
            if rank == first:
                # A probe does not saturate both directions, so those rates are scaled.
                there_busy = route.out_busy * rate_out / route.out
                back_busy = route.back_busy * rate_in / route.back
                probed = Route(latency, rate_out, rate_in, there_busy, back_busy, route.is_relayed)
                routes.append((first, second, probed))
    return routes


def _probe_size(route: Route) -> int:
    """Return the size in bytes of a probe message."""
    low, high = _PROBED_BYTES
    return int(min(max(_PROBE_S * min(route.out, route.back) / 8, low), high))


def choose_exchange(
    config: Config,
    model: Model,
    place: RankPlace,
    specs: Mapping[str, float],
    saved_spec: str | None = None,
) -> str:
    """Choose the exchange of the replicas' gradients (collective).

    ``specs`` has the bits per value of each spec, the finest first. The result is the first spec
    with which a step is about as fast as with the fastest. A resumed run keeps its ``saved_spec``,
    unless another one makes steps clearly faster.
    """
    links = _measure_links(config, place, [(0, 1)], of_replicas=True).details.values()
    rates = [min(link.rate_out, link.rate_in, *link.duplex_rates) for link in links]
    rate: float = min(rate for by_rank in ranks.gather_json(rates) for rate in by_rank)
    step = sum(sum(times) for _, times in time_stages(config, model, place))
    step *= config.pipeline.microbatches * (config.parallel.sync_every or 1)
    slowest_s = float(max(ranks.gather_json(step)))
    sent = 2 * model.num_trainable / config.ranks  # values, once to be summed, once as sums
    seconds = {spec: slowest_s + sent * bits / rate for spec, bits in specs.items()}
    saved_spec = ranks.gather_json(saved_spec)[0]
    return pick_finest_fast_spec(seconds, saved_spec)


def pick_finest_fast_spec(seconds: Mapping[str, float], saved_spec: str | None) -> str:
    """Choose as ``choose_exchange`` does, by the ``seconds`` of a step with each spec."""
    fastest = min(seconds.values())
    if saved_spec is not None and seconds.get(saved_spec, math.inf) <= _MIN_SPEEDUP * fastest:
        return saved_spec
    return next(spec for spec, step_s in seconds.items() if step_s <= _TOLERANCE * fastest)
