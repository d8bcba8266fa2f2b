"""Run the pipeline benchmark: for each rate and latency, predict and measure the step times.

Each link is first measured as ``thinwire doctor`` does, and all step times are predicted from that
alone. Then all plans and schedules are timed in random order, so that noise affects them alike.
"""

from __future__ import annotations

import dataclasses
import random
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.tools.bench.hosts import Ranks, Say, limit, two_hosts
from thinwire.tools.bench.link_command import with_speedups
from thinwire.tools.bench.pipeline import shaped

if TYPE_CHECKING:
    from thinwire.tools.bench.pipeline.workload import Workload

#: torch alone, and the share of float32's bytes that it sends.
STOCK = {"stock fp32": 1.0, "stock bf16": 0.5}
AHEAD = "Ahead1F1B"
AUTO = "auto"
#: Plans by their short names.
NAMED = {
    "fp32": "raw / raw",
    "bf16": "bf16 / bf16",
    "5.9 bits": "predicted(entropy:4,by=mean) / tokenwise:1.9",
    "4.4 bits": "predicted(entropy:3,by=mean) / tokenwise:1.4",
}
FSDP = "fsdp2 lora"
_RANK = "thinwire.tools.bench.pipeline.rank"
_STEPS = 3  # per measurement; the first one, after a pause of the connection, is not counted
_UNSHAPED_RATE = 100e9  # bit/s of the kernel's link when the ranks emulate a slower one


@dataclass(frozen=True)
class PipelineBenchmark:
    """The cases to measure; bandwidths in bit/s, latencies in seconds."""

    rates: Sequence[float]
    latencies: Sequence[float]
    plans: Sequence[str]
    schedules: Sequence[str]
    rounds: int
    workload: Workload
    busy: int = 0


def links(
    course: PipelineBenchmark, say: Say
) -> Iterator[tuple[list[dict[str, Any]], dict[str, Any]]]:
    """Run the benchmark; yields for each link its rows, and the measurements behind the
    predictions."""
    from thinwire.tools.bench.pipeline import activations

    with tempfile.TemporaryDirectory(prefix="thinwire-") as folder:
        say("recording activations", False)
        activations.record(course.workload.model, recorded := Path(folder) / "recorded.safetensors")
        yield from _links(course, recorded, say)


def _links(
    course: PipelineBenchmark, recorded: Path, say: Say
) -> Iterator[tuple[list[dict[str, Any]], dict[str, Any]]]:
    work = dataclasses.asdict(course.workload) | {"recorded": str(recorded)}
    for latency in course.latencies:
        reason = None if latency == 0 else shaped.why_no_latency()
        if reason is not None:
            say(
                f"{reason}: {1e3 * latency:g} ms is emulated in the ranks, stock torch left out",
                True,
            )
        delay = 0.0 if reason else latency
        with two_hosts(_RANK, work, max(course.rates), delay, course.busy) as (ports, ranks):
            for rate in course.rates:
                limit(ports, _UNSHAPED_RATE if reason else rate)
                if reason:
                    ranks.tell(do="emulate", rate=rate, latency=latency)
                elif latency == 0:
                    plain = shaped.plain_rate(ports[0], ports[1], rate)
                    say(f"{_mbit(rate)}: a plain socket has {_mbit(plain)}", True)
                yield _link(course, rate, latency, ranks, say, emulated=reason is not None)


def nothing(course: PipelineBenchmark) -> Iterator[dict[str, Any]]:
    """Yield rows without figures, for machines on which no link can be shaped."""
    for latency in course.latencies:
        for rate in course.rates:
            for plan, schedule in _cells(course):
                yield _row(rate, latency, plan, schedule)


def _cells(course: PipelineBenchmark) -> list[tuple[str, str]]:
    cells = ((plan, schedule) for plan in course.plans for schedule in course.schedules)
    piped = [
        cell for cell in cells if cell[0] != FSDP and (cell[0] not in STOCK or cell[1] != AHEAD)
    ]
    return [(FSDP, ""), *piped] if FSDP in course.plans else piped


def _row(rate: float, latency: float, plan: str, schedule: str, **results: Any) -> dict[str, Any]:
    return {
        "rate_mbit": rate / 1e6,
        "latency_ms": 1e3 * latency,
        "plan": plan,
        "schedule": schedule,
        "ahead": None,
        "tokens_per_s": None,
        "step_ms": None,
        "step_ms_quartiles": None,
        "bytes_forward": None,
        "bytes_backward": None,
        "predicted_ms": None,
        "x_stock": None,
        "x_pipelining": None,
        "x_compression": None,
        "emulated": False,
        **results,
    }


def _results(tokens: int, seconds: Sequence[float], sent: Sequence[float]) -> dict[str, Any]:
    """Return the fields of a row from the step times, and the bytes sent by each host."""
    low, middle, high = statistics.quantiles(seconds, n=4)
    return {
        "tokens_per_s": tokens / middle,
        "step_ms": 1e3 * middle,
        "step_ms_quartiles": [1e3 * low, 1e3 * high],
        "bytes_forward": sent[0],
        "bytes_backward": sent[1],
    }


def _link(
    course: PipelineBenchmark, rate: float, latency: float, ranks: Ranks, say: Say, emulated: bool
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return the rows of one link, and the measurements behind the predictions."""
    from thinwire.planning.simulation import simulate
    from thinwire.planning.simulation.widths import pairs_to_measure
    from thinwire.tools.bench.pipeline.predicted_time import LADDERS, PartTimes

    link = f"{_mbit(rate)}, {1e3 * latency:g} ms"
    say(f"{link}: measuring the link", False)
    parts: dict[str, Any] = {name: ranks.tell(do=name) for name in ("link", "compute")}
    parts |= {"rate_mbit": rate / 1e6, "latency_ms": 1e3 * latency}
    costs = PartTimes(course.workload, parts["link"], parts["compute"])
    cells = [cell for cell in _cells(course) if not (emulated and cell[0] in (*STOCK, FSDP))]
    for plan in dict.fromkeys(plan for plan, _ in cells if plan not in (*STOCK, FSDP, AUTO)):
        costs.add(plan, _coding(ranks, specs(plan)))
    plans = {cell: NAMED.get(cell[0], cell[0]) for cell in cells}
    if AUTO in course.plans:
        codings = {pair: _coding(ranks, pair) for pair in pairs_to_measure(LADDERS)}
        plans |= {
            (AUTO, schedule_name): costs.choose(schedule_name, codings)
            for schedule_name in course.schedules
        }
        parts[AUTO] = {
            schedule_name: plans[AUTO, schedule_name] for schedule_name in course.schedules
        }
    jobs = {
        (plan, schedule): costs.job(plans[AUTO, schedule] if plan == AUTO else plan, schedule)
        for plan, schedule in cells
        if plan != FSDP
    }
    say(f"{link}: {len(jobs)} rows predicted", True)
    seconds: dict[tuple[str, str], list[float]] = {cell: [] for cell in cells}
    sent: dict[tuple[str, str], list[float]] = {}
    for number in range(course.rounds):
        for cell in random.sample(cells, len(cells)):
            plan, schedule = cell
            say(f"{link}: round {number + 1}/{course.rounds}, {plan}, {schedule}", False)
            timings = ranks.tell(
                do="steps",
                plan=plans[cell],
                schedule=schedule,
                ahead=jobs[cell].ahead if cell in jobs else None,
                steps=_STEPS,
            )
            sent[cell] = [host["bytes"] / _STEPS for host in timings]
            steps = zip(*(host["seconds"] for host in timings), strict=True)
            seconds[cell] += [max(step) for step in steps][1:]
    rows = []
    for cell in _cells(course):
        row: dict[str, Any] = {"emulated": emulated}
        if cell in jobs:
            row |= {"predicted_ms": 1e3 * simulate(jobs[cell]).seconds, "ahead": jobs[cell].ahead}
        if seconds.get(cell):
            row |= _results(course.workload.tokens, seconds[cell], sent[cell])
        rows.append(_row(rate, latency, *cell, **row))
    return _with_gains(with_speedups(rows)), parts


def _with_gains(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Split each row's speed-up over FSDP2 in two factors: what its schedule gains in bfloat16, and
    what its plan gains over that."""
    times = {(row["plan"], row["schedule"]): row["step_ms"] for row in rows}
    sharded = times.get((FSDP, ""))
    for row in rows:
        casts = [times.get((plan, row["schedule"])) for plan in ("stock bf16", "bf16")]
        if row["step_ms"] and any(casts):
            cast = min(filter(None, casts))
            row["x_pipelining"] = sharded and sharded / cast
            row["x_compression"] = cast / row["step_ms"]
    return rows


def specs(plan: str) -> tuple[str, str]:
    """Split a plan such as ``fp32`` or ``int4 / int8`` into its forward and backward scheme."""
    forward, _, backward = NAMED.get(plan, plan).partition(" / ")
    return forward, backward


def _mbit(rate: float) -> str:
    return f"{rate / 1e6:.4g} Mbit/s"


def _coding(ranks: Ranks, pair: tuple[str, str]) -> dict[str, Any]:
    """Return the coding cost of a pair of schemes, as measured by rank 0."""
    costs: dict[str, Any] = ranks.tell(do="coding", forward=pair[0], backward=pair[1])[0]
    return costs
