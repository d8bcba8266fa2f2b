"""Predict the step times of the pipeline benchmark from measurements of its parts."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping
from typing import Any

from thinwire.app.planning.estimate.step_time import build_row_cost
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
from thinwire.app.planning.simulation.widths import (
    CHANGES,
    GRADIENTS,
    OFF_PAIR,
    CodecChooser,
    Pair,
    pairs_to_measure,
)
from thinwire.app.tools.bench.pipeline.plans import STOCK, Traffic
from thinwire.app.tools.bench.pipeline.workload import Workload
from thinwire.data_parallel.exchanges import exchange
from thinwire.pipeline import Plan

LADDERS = CHANGES, GRADIENTS


class PartTimes:
    """The simulator's inputs: ``link`` as measured by two hosts, and ``compute`` by each stage."""

    def __init__(
        self, workload: Workload, link: list[dict[str, Any]], compute: list[list[float]]
    ) -> None:
        self._real = workload
        self.workload = workload = workload.shrink()
        self.compute = [StageTimes(forward, backward) for forward, backward in compute]
        hosts = [Host(*link[number % 2]["ways"]) for number in range(workload.hosts)]
        self.network = Network(hosts, link[0]["latency"], sending=link[0]["sending"])
        plain = {plan: MessageCost(share * workload.nbytes) for plan, share in STOCK.items()}
        self.edges = {
            (plan, ""): EdgeCost(message, message, is_managed=False)
            for plan, message in plain.items()
        }
        self.overhead = dict.fromkeys(self.edges, 0.0)

    def add(self, pair: Pair, coding: dict[str, Any]) -> None:
        """Add the measured coding cost of a pair of schemes."""
        self.edges[pair] = EdgeCost(
            MessageCost(**coding["forward"]), MessageCost(**coding["backward"])
        )
        self.overhead[pair] = coding["overhead"]

    def job(self, traffic: Traffic, schedule: str) -> StepSpec:
        """Return the step to simulate, at the best depth if the schedule has one."""
        work = self.workload
        job = self._job((traffic.forward, traffic.backward), schedule)
        if traffic.is_tied:
            job = dataclasses.replace(job, rows=self._estimate_rows(traffic))
        if work.replicas > 1:
            weights = work.stage_weights + (work.vocabulary * work.features if work.tied else 0)
            share = 2 * (work.replicas - 1) / work.replicas
            nbytes = share * exchange(traffic.gradients).nbytes((weights,))
            rate = min(self.network.get_rate(0, 1), self.network.get_rate(1, 0))
            exchange_s = 8 * nbytes / rate + 2 * self.network.get_latency(0, 1)
            job = dataclasses.replace(job, exchange=exchange_s)
        return choose_depth(job)

    def _estimate_rows(self, traffic: Traffic) -> RowCost:
        """Return as many rows of the embedding as the real workload uses, each of them shrunk."""
        real = self._real
        plan = Plan(traffic.forward, traffic.backward)
        rows = build_row_cost((real.vocabulary, real.features), plan, real.rows * real.positions)
        return dataclasses.replace(
            rows,
            row_bytes=rows.row_bytes / real.shrinkage,
            gradient_bytes=rows.gradient_bytes / real.shrinkage,
        )

    def _job(self, pair: Pair, schedule: str) -> StepSpec:
        return StepSpec(
            schedule,
            self.workload.stages,
            self.workload.microbatches,
            self.compute,
            [self.edges[pair]] * (self.workload.stages - 1),
            self.network,
            overhead=self.overhead[pair],
            syncs_result=pair[0] not in STOCK,
        )

    def choose(self, schedule: str, codings: Mapping[Pair, Mapping[str, Any]]) -> str:
        """Return the plan that ``auto`` chooses under a schedule; ``codings``: costs by pair of
        schemes."""
        messages = {}
        for pair, coding in codings.items():
            for spec, direction in zip(pair, ("forward", "backward"), strict=True):
                messages[spec] = [MessageCost(**coding[direction])]
        overhead = statistics.median(coding["overhead"] for coding in codings.values())
        job = self._job(("stock fp32", ""), schedule)
        raw = [MessageCost(self.workload.nbytes)]
        chooser = CodecChooser(job, LADDERS, messages, raw, overhead)
        pair = chooser.choose({0: pairs_to_measure(LADDERS)[0]}, can_disable=True)[0]
        self.edges[pair] = chooser.build_edge_cost(0, pair)
        self.overhead[pair] = overhead if pair != OFF_PAIR else 0.0
        return " / ".join(pair)
