"""Find the bottleneck of a run: milliseconds per step of compute, link, latency and codec.

Compute and codec share a stage's thread while the link works beside them, so the largest of the
four is the bottleneck.
"""

from __future__ import annotations

import dataclasses
import math
import os
import re
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from thinwire.app.config.config import BY_REPLICAS, Config
from thinwire.app.config.quantities import get_latency, get_rate
from thinwire.app.planning.estimate.step_time import count_critical_latencies
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.choosing import list_run_budgets
from thinwire.app.tasks.registry import task_of

_UNPAID = " Prediction saves no time unless the link is the bottleneck: by=off disables it."
_NARROWER = (6, 4, 3, 2)  # bits to try next, one after the other
_NOTABLE_SHARE = 0.25  # of a step, from which the waits between stages are named
_MIN_SLOWDOWN = 1.5  # the slowdown from which a comparison is worth running


@dataclasses.dataclass(frozen=True)
class StepCosts:
    """Milliseconds per step, averaged over the run. The parts overlap.

    Attributes:
        step_ms: The whole step.
        compute_ms: The time for which the busiest rank computes.
        link_ms: The time on the busiest rank's link. It is measured on an emulated link. On a real
            one, it is what remains of the step without the stages' work and without filling and
            draining the pipeline. It never exceeds the longest wait of a rank, nor the time of all
            bytes at the measured bandwidth.
        latency_ms: The time that latency adds if no stage is skipped. It is calculated from the
            settings, exactly for one stage a process, and otherwise within 20 %.
        codec_ms: The CPU time in which the busiest rank turns tensors into bytes and back.
        wait_ms: The longest time for which a rank waits, also for other stages.
        exchange_ms: The exchange with other replicas, which the other times include.
        hidden_ms: The part of the exchange that overlaps with steps.
    """

    step_ms: float
    compute_ms: float
    link_ms: float
    latency_ms: float
    codec_ms: float
    wait_ms: float
    exchange_ms: float = 0.0
    hidden_ms: float = 0.0

    @property
    def bottleneck(self) -> str:
        costs = {
            "compute": self.compute_ms,
            "link": self.link_ms,
            "latency": self.latency_ms,
            "codec": self.codec_ms,
        }
        return max(costs, key=lambda name: costs[name])


def compute_step_costs(
    per_rank: list[dict[str, float]],
    steps: int,
    hops: int,
    config: Config,
    latency_s: float = 0.0,
    microbatches: Sequence[int] = (),
    sending_s: float = math.inf,
    depth: int | None = None,
) -> StepCosts:
    """Compute the costs from each rank's ``step_s``, ``compute_s``, ``codec_s``, ``wait_s``,
    ``link_s`` and ``exchange_s``.

    The time of an emulated link is measured. That of a real link is estimated from the waits and
    the sizes of the ``microbatches``, and is at most the ``sending_s`` that all bytes of the run
    need. Latency is the emulated one plus the ``latency_s`` one-way seconds. ``depth`` is the one
    with which Ahead1F1B has ended.
    """

    def ms_per_step(name: str) -> list[float]:
        return [1e3 * rank[name] / steps for rank in per_rank]

    several = config.pipelines > 1
    latency_ms = 0.0
    if hops or several:
        latency_ms = estimate_latency_ms(config, latency_s, depth)
    link_ms = 0.0
    if get_rate(config.link) is not None:
        link_ms = max(ms_per_step("link_s"))
    elif hops or several:
        link_s = estimate_link_time(
            per_rank, config, microbatches, steps * latency_ms / 1e3, sending_s
        )
        link_ms = 1e3 * link_s / steps
    return StepCosts(
        step_ms=max(ms_per_step("step_s")),
        compute_ms=max(ms_per_step("compute_s")),
        link_ms=link_ms,
        latency_ms=latency_ms,
        codec_ms=max(ms_per_step("codec_s")),
        wait_ms=max(ms_per_step("wait_s")),
        exchange_ms=max(ms_per_step("exchange_s")) if several else 0.0,
        hidden_ms=max(1e3 * rank.get("hidden_s", 0.0) / steps for rank in per_rank),
    )


def estimate_latency_ms(config: Config, latency_s: float, depth: int | None) -> float:
    """Return what the emulated latency and the real one of ``latency_s`` add to a step."""
    latencies = count_critical_latencies(config, config.pipeline.schedule, depth)
    return 1e3 * latencies * (get_latency(config.link) + latency_s)


def estimate_link_time(
    per_rank: Sequence[Mapping[str, float]],
    config: Config,
    microbatches: Sequence[int],
    latency: float,
    sending: float,
) -> float:
    """Return the time that the ranks have waited for the bandwidth of real links.

    Args:
        per_rank: The times of each rank, whose unit and steps all other times share.
        config: The run's settings.
        microbatches: The sizes of those of a typical step; if it is empty, they are equal.
        latency: The part of the waits that latency explains.
        sending: The time of all pipelines' bytes at the measured bandwidth, which is the limit.
    """
    sizes = microbatches or [1] * config.pipeline.microbatches
    busy = [rank["compute_s"] + rank["codec_s"] for rank in per_rank]
    whole_pipeline = statistics.mean(busy) * min(config.ranks, len(busy))
    # Even without links, the busiest stage idles while the others fill and drain the pipeline.
    bubble = max(0.0, whole_pipeline - max(busy)) * max(sizes) / sum(sizes)
    unexplained = max(rank["step_s"] for rank in per_rank) - max(busy) - bubble
    waited = min(unexplained, *(rank["wait_s"] for rank in per_rank))
    return min(max(0.0, waited - latency), sending)


def describe_bottleneck(
    costs: StepCosts, links: list[dict[str, Any]], config: Config, flag: str
) -> str:
    """Return a sentence with the bottleneck, each cost per step, and the ``flag`` to try next."""
    by = costs.bottleneck
    name = by.capitalize() if by in ("compute", "latency") else f"The {by}"
    reason = ", to see where the link begins to bound" if flag.startswith("--link.rate") else ""
    averaging = ""
    if config.parallel.data > 1:
        averaging = f", and replicas took {costs.exchange_ms:.0f} ms of it to average"
        if costs.hidden_ms:
            averaging += f", and {costs.hidden_ms:.0f} ms beside it"
    idling = ""
    idle_ms = costs.wait_ms - costs.link_ms - costs.latency_ms - costs.exchange_ms
    if config.ranks > 1 and idle_ms > _NOTABLE_SHARE * costs.step_ms:
        idling = f"; a stage waits {idle_ms:.0f} ms for the work of other stages"
    # Means cost little, and a weighted scheme can't do without its table.
    predicts = any(re.search(r"by=(?!mean\b|token,weighted)", link["codec"]) for link in links)
    unpaid = _UNPAID if by != "link" and predicts else ""
    return (
        f"{name} bounds this run: of {costs.step_ms:.0f} ms a step, compute takes "
        f"{costs.compute_ms:.0f} ms, the link {costs.link_ms:.0f} ms, latency "
        f"{costs.latency_ms:.0f} ms and the codec {costs.codec_ms:.0f} ms{averaging}{idling}; "
        f"next try {flag}{reason}.{unpaid}"
    )


def summarize_bottleneck(
    costs: StepCosts, links: list[dict[str, Any]], steps: int, config: Config, flag: str
) -> str:
    """Name the bottleneck and the ``flag`` to try next, in words for a new user. ``steps`` is the
    number of steps that ``links`` have counted."""
    rate = get_rate(config.link)
    by = costs.bottleneck
    if by != "compute" or rate is None or not links or config.parallel.tensor > 1:
        name = {"link": "The link", "codec": "Coding"}.get(by, by.capitalize())
        return f"{name} bounds this run; next try {flag}"
    # The time per step of the busiest link if its values were uncompressed.
    plain_ms = 8e3 * max(int(link["uncompressed_bytes"]) for link in links) / steps / rate
    if plain_ms > 1.1 * costs.step_ms:  # less is within the noise of a step
        return (
            f"Compute bounds this run. Uncompressed its link would, with {plain_ms:.0f} ms a step "
            f"instead of {costs.step_ms:.0f} ms;\nto measure that, add --compare"
        )
    sentence = (
        f"Compute bounds this run: its link was busy {100 * costs.link_ms / costs.step_ms:.0f} % "
        f"of the time, uncompressed {100 * plain_ms / costs.step_ms:.0f} %"
    )
    slower = _break_even_rate_flag(costs, rate)
    longer = plain_ms * costs.compute_ms / max(costs.link_ms, 1e-3) / costs.step_ms
    if longer < _MIN_SLOWDOWN:
        return f"{sentence}; next try {slower}"
    return (
        f"{sentence}.\nOver a link of {slower.split()[1]} uncompressed steps would take about "
        f"{longer:.1f} times as long as now.\nTo see what compression saves there, add: --compare "
        f"--quick {slower}"
    )


def suggest_flag(
    costs: StepCosts, links: list[dict[str, Any]], config: Config, depth: int | None = None
) -> str:
    """Return the command-line option whose change would reveal or gain the most."""
    by = costs.bottleneck
    if config.parallel.tensor > 1 and by != "compute":
        return "--parallel.tensor 1"  # its sums are most of the bytes and of the waits
    if by == "link":
        return _suggest_link_flag(links, config)
    if by == "latency":
        ahead = "GPipe" if config.ranks == config.num_stages else "LoopedBFS"
        schedule = config.pipeline.schedule
        fewest = count_critical_latencies(config, ahead)
        if schedule != "V1F1B" and fewest < count_critical_latencies(config, schedule, depth):
            return f"--pipeline.schedule {ahead}"
        return f"--train.batch {2 * config.train.batch}"
    if by == "codec":
        return _suggest_codec_flag(config)
    return _suggest_compute_flag(costs, links, config)


def _suggest_link_flag(links: list[dict[str, Any]], config: Config) -> str:
    slowest = max(
        links, key=lambda link: link["payload_bytes"] + link["header_bytes"], default=None
    )
    if slowest is not None and slowest["direction"] == "exchange":
        return _suggest_exchange_flag(slowest, config)
    direction = "forward" if slowest is None else str(slowest["direction"])
    spec = getattr(config.plan, direction)
    bits = budgets.parse_bit_budget(spec)
    if bits is not None:
        caches = config.plan.forward.startswith("delta")
        forward, backward = list_run_budgets(config, caches)[-1]
        default = backward if direction == "backward" else forward
        if bits > (budgets.parse_bit_budget(default) or 0):
            return f"--{direction} '{default}'"
        return task_of(config).suggest_more_compute(config)
    match = re.search(r"int(\d)", spec)
    if match is None:
        return "--forward 'delta(int4)'" if direction == "forward" else "--backward int8"
    fewer = [bits for bits in _NARROWER if bits < int(match.group(1))]
    if not fewer:  # nothing narrower: give the link more compute to hide behind
        return task_of(config).suggest_more_compute(config)
    narrower = spec[: match.start(1)] + str(fewer[0]) + spec[match.end(1) :]
    return f"--{direction} '{narrower}'" if "(" in narrower else f"--{direction} {narrower}"


def _suggest_exchange_flag(counters: dict[str, Any], config: Config) -> str:
    """Return an option that reduces the traffic between replicas."""
    if counters["bits_per_value"] > 8:
        return f"--gradients {BY_REPLICAS}"
    return f"--parallel.sync-every {2 * (config.parallel.sync_every or 5)}"


def _suggest_codec_flag(config: Config) -> str:
    for direction in ("forward", "backward"):
        spec = getattr(config.plan, direction)
        if "(" in spec:
            return f"--{direction} int8"
        if spec.startswith("int"):
            return f"--{direction} bf16"
    return "--forward off --backward off"


def _suggest_compute_flag(costs: StepCosts, links: list[dict[str, Any]], config: Config) -> str:
    nproc = config.ranks
    stages = config.num_stages
    replicas = config.parallel.data
    cores = os.cpu_count() or 1
    has_cores = stages > 1 and stages * replicas <= cores and config.is_on_cpu
    if config.link.transport == "memory" and has_cores:
        return f"--link.transport gloo --nproc {stages * replicas}"
    task = task_of(config)
    can_be_cut = config.pipeline.cuts is None and task.count_blocks(config) >= 2 * stages
    twice = 2 * (config.nproc or 1)
    is_alone = (config.machines or 1) == 1  # The cores of other machines are not known here.
    can_double = is_alone and config.is_on_cpu and cores >= twice and can_be_cut
    if can_double and config.link.transport == "gloo":
        return f"--nproc {twice}"
    if not links and nproc > 1 and not config.plan.auto:  # torch's own operations on all edges
        return "--forward 'delta(int4)' --backward int8"
    rate = get_rate(config.link)
    if rate is None or not links:  # more micro-batches: less of the step filling and draining
        if config.pipeline.microbatch_tokens is not None:
            return f"--train.batch {2 * config.train.batch}"
        count = 2 * config.pipeline.microbatches
        min_batch = task.min_rows * count
        larger = (
            f" --train.batch {2 * config.train.batch}" if min_batch > config.replica_batch else ""
        )
        return f"--pipeline.microbatches {count}{larger}"
    return _break_even_rate_flag(costs, rate)


def _break_even_rate_flag(costs: StepCosts, rate: float) -> str:
    """Return the option for the bandwidth at which the link would take as long as compute."""
    kbit = max(1.0, rate * costs.link_ms / costs.compute_ms / 1e3)
    return f"--link.rate {kbit:.0f}kbit" if kbit < 1e3 else f"--link.rate {kbit / 1e3:.0f}mbit"
