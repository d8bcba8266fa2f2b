"""The plans of the pipeline benchmark: what each name sends between stages and between replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from thinwire.app.tools.bench.pipeline.workload import Workload

#: torch alone, and the share of float32's bytes that it sends.
STOCK = {"stock fp32": 1.0, "stock bf16": 0.5}
FSDP = "fsdp2 lora"
AUTO = "auto"
FLOAT32 = "fp32"
CASTS = "bf16"
#: The method of the AQ-SGD paper, whose first epoch is that of ``FLOAT32``.
PAPER = "paper"
#: The choice of ``thinwire train`` for all weights of a pretrained language model.
DEFAULT = "default"
#: Plans by their short names.
NAMED = {
    FLOAT32: "raw / raw",
    CASTS: "bf16 / bf16",
    "5.9 bits": "predicted(entropy:4,by=mean) / tokenwise:1.9",
    "4.4 bits": "predicted(entropy:3,by=mean) / tokenwise:1.4",
}
#: Its authors' code has a 16-bit scale for each channel of 1,024 tokens, and 16-bit references.
_PAPER_SCHEMES = "delta(int4:group=1024,symmetric,ref=bf16) / int8:group=1024,symmetric"
#: That code averages with error feedback and a scale for 512 values. The paper gives it four bits.
_PAPER_GRADIENTS = "ef(int4:group=512,symmetric)"
#: Like that code, these leave the two copies of a tied embedding untied, and have the GPipe order.
BASELINES = (*STOCK, FLOAT32, CASTS, PAPER)
GPIPE = "GPipe"
AHEAD = "Ahead1F1B"


class Case(NamedTuple):
    """A row of the benchmark, by the names that the user sees."""

    plan: str
    schedule: str


class Traffic(NamedTuple):
    """What a plan sends.

    Attributes:
        forward: The scheme of activations; for torch alone, a key of ``STOCK`` or ``FSDP``.
        backward: The scheme of their gradients.
        gradients: The exchange between replicas.
        is_tied: Whether the first and the last stage share their embedding.
    """

    forward: str
    backward: str
    gradients: str
    is_tied: bool


def split_plan(plan: str) -> tuple[str, str]:
    """Split a plan such as ``fp32`` or ``int4 / int8`` into its forward and backward scheme."""
    forward, _, backward = NAMED.get(plan, plan).partition(" / ")
    return forward, backward


def resolve_traffic(plan: str, workload: Workload) -> Traffic:
    """Return what a plan other than ``auto`` sends."""
    from thinwire.app.planning.resolve.budgets import ALL_WEIGHTS_EXCHANGE, default_schemes
    from thinwire.data_parallel import reducer
    from thinwire.pipeline.plan import exact_or

    is_tied = workload.tied and plan not in BASELINES
    if plan in (*STOCK, FSDP):
        return Traffic(plan, "", "bf16" if plan == "stock bf16" else "raw", is_tied)
    if plan == PAPER:
        return Traffic(*split_plan(_PAPER_SCHEMES), _PAPER_GRADIENTS, is_tied)
    forward, backward = split_plan(plan)
    if plan == DEFAULT:
        forward, backward = default_schemes(workload.stages - 1, caches=True, trains_all=True)
        return Traffic(forward, backward, ALL_WEIGHTS_EXCHANGE, is_tied)
    return Traffic(forward, backward, exact_or(backward, reducer.DEFAULT), is_tied)


def list_cases(plans: list[str], schedules: list[str] | None) -> list[Case]:
    """Return each plan under each schedule, or without ``schedules`` in its own order."""
    cases = []
    for plan in plans:
        for schedule in schedules or _usual_schedules(plan):
            if plan == PAPER:
                cases.append(Case(FLOAT32, schedule))
            if plan != FSDP and (plan not in STOCK or schedule != AHEAD):
                cases.append(Case(plan, schedule))
    if FSDP in plans:
        cases.insert(0, Case(FSDP, ""))
    return list(dict.fromkeys(cases))


def _usual_schedules(plan: str) -> list[str]:
    if plan == FLOAT32:
        return [GPIPE, AHEAD]
    return [GPIPE] if plan in BASELINES else [AHEAD]
