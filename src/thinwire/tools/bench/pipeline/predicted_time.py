"""Predict the step times of the pipeline benchmark from measurements of its parts."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Any

from thinwire.planning.simulation import (
    EdgeCost,
    Host,
    MessageCost,
    Network,
    StageTimes,
    StepSpec,
    choose_depth,
)
from thinwire.planning.simulation.widths import (
    CHANGES,
    GRADIENTS,
    OFF_PAIR,
    CodecChooser,
    Pair,
    pairs_to_measure,
)
from thinwire.tools.bench.pipeline.driver import STOCK
from thinwire.tools.bench.pipeline.workload import Workload

LADDERS = CHANGES, GRADIENTS


class PartTimes:
    """The simulator's inputs: ``link`` and ``compute`` as measured by both hosts."""

    def __init__(
        self, workload: Workload, link: list[dict[str, Any]], compute: list[list[float]]
    ) -> None:
        self.workload = workload
        self.compute = [StageTimes(*times) for times in compute]
        hosts = [Host(*end["ways"]) for end in link]
        self.network = Network(hosts, link[0]["latency"], sending=link[0]["sending"])
        plain = {plan: MessageCost(share * workload.nbytes) for plan, share in STOCK.items()}
        self.edges = {
            plan: EdgeCost(message, message, is_managed=False) for plan, message in plain.items()
        }
        self.overhead = dict.fromkeys(STOCK, 0.0)

    def add(self, plan: str, coding: dict[str, Any]) -> None:
        """Add the measured coding cost of a plan."""
        self.edges[plan] = EdgeCost(
            MessageCost(**coding["forward"]), MessageCost(**coding["backward"])
        )
        self.overhead[plan] = coding["overhead"]

    def job(self, plan: str, schedule: str) -> StepSpec:
        """Return the step to simulate, at the best depth if the schedule has one."""
        return choose_depth(self._job(plan, schedule))

    def _job(self, plan: str, schedule: str) -> StepSpec:
        return StepSpec(
            schedule,
            2,
            self.workload.microbatches,
            self.compute,
            [self.edges[plan]],
            self.network,
            overhead=self.overhead[plan],
            syncs_result=plan not in STOCK,
        )

    def choose(self, schedule: str, codings: Mapping[Pair, Mapping[str, Any]]) -> str:
        """Return the plan that ``auto`` chooses under a schedule; ``codings``: costs by pair of
        schemes."""
        messages = {}
        for pair, coding in codings.items():
            for spec, direction in zip(pair, ("forward", "backward"), strict=True):
                messages[spec] = [MessageCost(**coding[direction])]
        overhead = statistics.median(coding["overhead"] for coding in codings.values())
        job = self._job("stock fp32", schedule)
        raw = [MessageCost(self.workload.nbytes)]
        chooser = CodecChooser(job, LADDERS, messages, raw, overhead)
        chosen = chooser.choose({0: pairs_to_measure(LADDERS)[0]}, can_disable=True)
        plan = " / ".join(chosen[0])
        self.edges[plan] = chooser.build_edge_cost(0, chosen[0])
        self.overhead[plan] = overhead if chosen[0] != OFF_PAIR else 0.0
        return plan
