"""Run the pipeline benchmark: for each rate and latency, predict and measure the step times.

Each link is first measured as ``thinwire doctor`` does, and all step times are predicted from that
alone. Then all plans and schedules are timed in random order, so that noise affects them alike.

The hosts run the shrunk workload over links that are as many times slower, and some rows run in
slow motion. All figures of a row are converted back.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import random
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.tools.bench.hosts import Ranks, Say, pick_burst, start_hosts
from thinwire.app.tools.bench.link_command import Rows, add_speedups
from thinwire.app.tools.bench.pipeline import runs, shaped
from thinwire.app.tools.bench.pipeline.plans import (
    AUTO,
    FSDP,
    PAPER,
    STOCK,
    Case,
    Traffic,
    list_cases,
    resolve_traffic,
)

if TYPE_CHECKING:
    from thinwire.app.planning.simulation.costs import StepSpec
    from thinwire.app.tools.bench.pipeline.workload import Workload

_RANK = "thinwire.app.tools.bench.pipeline.rank"
#: A shorter step is timed twice in a round, after one that ends the pause of the connections.
_LONG_STEP_S = 3.0
_UNSHAPED_RATE = 100e9  # bit/s
#: More than two hosts share this machine's cores. Their work, which is a step without sleeps and
#: slow links, should take at most a tenth of a step. Beyond a fifth they often wait for a core.
_GOOD_WORK_SHARE = 0.1
_MAX_WORK_SHARE = 0.2
_MILD_SLOWDOWN = 5.0  # Beyond it, the last few percent are not worth the minutes.

#: The seconds and bytes of one step, by host.
_Step = Sequence[dict[str, float]]


@dataclass(frozen=True)
class PipelineBenchmark:
    """The cases to measure; bandwidths in bit/s, latencies in seconds.

    Attributes:
        schedules: The schedules of every plan. If None, each plan has its own.
        epochs: The lengths of the runs that are compared.
        slowdown: The factor by which time is slowed. If None, it is chosen for each row.
    """

    rates: Sequence[float]
    latencies: Sequence[float]
    plans: list[str]
    schedules: list[str] | None
    rounds: int
    workload: Workload
    busy: int = 0
    epochs: Sequence[int] = (3, 10)
    slowdown: int | None = None

    @property
    def cases(self) -> list[Case]:
        """The rows of each link."""
        return list_cases(self.plans, self.schedules)


def links(course: PipelineBenchmark, say: Say) -> Iterator[tuple[Rows, dict[str, Any]]]:
    """Run the benchmark; yields for each link its rows, and the measurements behind the
    predictions.

    Keys:
        rate_mbit, latency_ms, emulated: The link, and whether its latency is emulated.
        plan, schemes: The row's plan, and the schemes that it stands for.
        schedule, ahead: The schedule, and the micro-batches by which its stages run ahead.
        step_ms, step_ms_quartiles, tokens_per_s: The speed of a step in later epochs.
        predicted_ms: The time that the simulation has predicted for such a step.
        bytes_forward, bytes_backward: The bytes of such a step in each direction.
        x_stock: The speed-up over the best of torch's pipelines.
        x_pipelining, x_compression: The speed-up of the row's schedule in bfloat16 over FSDP2, and
            the further speed-up from its compression.
        slowdown: The factor by which stages and links were slowed for the measurement.
        epochs: The figures of the first, the second and later epochs. Beside a row's times and
            bytes, each has ``sequences_per_s``, ``bits_forward``, ``bits_backward``,
            ``bytes_tied_rows``, ``bytes_tied_gradients``, ``bytes_replicas``,
            ``bytes_busiest_host`` (with TCP's headers) and ``cpu_share``. ``coding_ms`` is the time
            for which the busiest stage has encoded and decoded.
        runs: For each number of ``epochs``, the ``sequences_per_s`` of a whole run, and its
            speed-ups ``x_float32_gpipe``, ``x_float32_best``, ``x_bf16`` and ``x_paper``.
    """
    from thinwire.app.tools.bench.pipeline import activations

    work = course.workload
    with tempfile.TemporaryDirectory(prefix="thinwire-") as folder:
        say("recording activations", False)
        activations.record(work.model, recorded := Path(folder) / "recorded.safetensors")
        settings = dataclasses.asdict(work) | {"recorded": str(recorded)}
        for latency in course.latencies:
            reason = None if latency == 0 else shaped.why_no_latency()
            if reason is not None:
                emulation = f"{1e3 * latency:g} ms is emulated in the ranks, stock torch left out"
                say(f"{reason}: {emulation}", True)
            say(f"starting {work.hosts} hosts, each of which loads torch", True)
            delay = 0.0 if reason else latency
            hosts = start_hosts(_RANK, work.hosts, settings, _UNSHAPED_RATE, delay, course.busy)
            with hosts as (network, ranks):
                session = _Session(course, network, ranks, latency, reason is not None, say)
                for rate in course.rates:
                    yield session.measure_link(rate)


def nothing(course: PipelineBenchmark) -> Iterator[dict[str, Any]]:
    """Yield rows without figures, for machines on which no link can be shaped."""
    for latency in course.latencies:
        for rate in course.rates:
            for case in course.cases:
                yield _build_row(rate, latency, case)


def _build_row(rate: float, latency: float, case: Case) -> dict[str, Any]:
    unknown = (
        "ahead schemes tokens_per_s step_ms step_ms_quartiles bytes_forward bytes_backward "
        "predicted_ms x_stock x_pipelining x_compression slowdown epochs runs"
    )
    return {
        "rate_mbit": rate / 1e6,
        "latency_ms": 1e3 * latency,
        **case._asdict(),
        **dict.fromkeys(unknown.split()),
        "emulated": False,
    }


@dataclass
class _Trial:
    """A row that is being measured, with its steps in the first, second and later epochs."""

    traffic: Traffic
    job: StepSpec | None = None
    predicted_s: float | None = None
    slowdown: float = 1.0
    first: list[_Step] = field(default_factory=list)
    second: list[_Step] = field(default_factory=list)
    later: list[_Step] = field(default_factory=list)


class _Session:
    """The running hosts, which keep their pipelines from one bandwidth to the next."""

    def __init__(
        self,
        course: PipelineBenchmark,
        network: shaped.ShapedNetwork,
        ranks: Ranks,
        latency: float,
        is_emulated: bool,
        say: Say,
    ) -> None:
        self._course = course
        self._network = network
        self._ranks = ranks
        self._latency = latency
        self._is_emulated = is_emulated
        self._say = say
        self._link: tuple[float, float] | None = None
        self._codings: dict[tuple[str, str], dict[str, Any]] = {}
        #: The seconds of a step at full speed, for each pipeline that has been warmed up.
        self._work_s: dict[tuple[Traffic, str], float] = {}
        #: Batch 0 has the samples of later epochs, and each other one is visited only twice.
        self._new_batches = itertools.count(1)

    def measure_link(self, rate: float) -> tuple[Rows, dict[str, Any]]:
        """Return the rows of one link, and the measurements behind the predictions."""
        course = self._course
        scale = course.workload.shrinkage
        name = f"{_mbit(rate)}, {1e3 * self._latency:g} ms"
        self._set_link(rate / scale, self._latency)
        if self._latency == 0:
            first, second, *_ = self._network.hosts
            plain = scale * shaped.plain_rate(first, second, rate / scale)
            self._say(f"{_mbit(rate)}: a plain socket has {_mbit(plain)}", True)
        self._say(f"{name}: measuring the link", False)
        parts = {"rate_mbit": rate / 1e6, "latency_ms": 1e3 * self._latency}
        trials = self._predict(parts)
        predicted = sum(trial.job is not None for trial in trials.values())
        self._say(f"{name}: {predicted} rows predicted", True)
        for case, trial in trials.items() if course.rounds else ():
            self._say(f"{name}: warming up {case.plan}, {case.schedule}", False)
            self._warm_up(case, trial)
        for number in range(course.rounds):
            for case in random.sample(list(trials), len(trials)):
                trial = trials[case]
                line = f"{name}: round {number + 1}/{course.rounds}, {case.plan}, {case.schedule}"
                seconds = trial.slowdown * (trial.predicted_s or 0)
                is_long = seconds >= _LONG_STEP_S
                self._say(f"{line}, about {seconds:.0f} s a step" if is_long else line, is_long)
                self._set_link(rate / scale / trial.slowdown, self._latency * trial.slowdown)
                self._time_round(case, trial, is_long)
        rows = []
        for case in course.cases:
            row = _build_row(rate, self._latency, case) | {"emulated": self._is_emulated}
            rows.append(row | _summarize(trials[case], course.workload) if case in trials else row)
        return runs.compare_runs(_add_gains(add_speedups(rows)), course.epochs), parts

    def _set_link(self, rate: float, latency: float) -> None:
        """Give every host this bandwidth and latency."""
        if (rate, latency) == self._link:
            return
        self._link = rate, latency
        if self._is_emulated:
            self._ranks.tell(do="emulate", rate=rate, latency=latency)
        else:
            self._network.reshape(rate, pick_burst(rate), latency)

    def _predict(self, parts: dict[str, Any]) -> dict[Case, _Trial]:
        """Measure the link, the stages and the codecs into ``parts``, and simulate every row."""
        from thinwire.app.planning.simulation.run import simulate
        from thinwire.app.planning.simulation.widths import pairs_to_measure
        from thinwire.app.tools.bench.pipeline.predicted_time import LADDERS, PartTimes

        work = self._course.workload
        parts["link"] = self._ranks.tell(do="link")[:2]
        parts["compute"] = self._ranks.tell(do="compute")[: work.stages]
        costs = PartTimes(work, parts["link"], parts["compute"])
        trials = {}
        for case in self._course.cases:
            plan, schedule = case
            if self._is_emulated and plan in (*STOCK, FSDP):
                continue
            if plan == AUTO:
                codings = {pair: self._measure_coding(pair) for pair in pairs_to_measure(LADDERS)}
                plan = costs.choose(schedule, codings)
                parts.setdefault(AUTO, {})[schedule] = plan
            trials[case] = trial = _Trial(resolve_traffic(plan, work))
            if plan == FSDP:
                continue
            if case.plan not in (*STOCK, AUTO):
                costs.add(trial.traffic[:2], self._measure_coding(trial.traffic[:2]))
            trial.job = costs.job(trial.traffic, schedule)
            trial.predicted_s = simulate(trial.job).seconds
        return trials

    def _measure_coding(self, pair: tuple[str, str]) -> dict[str, Any]:
        """Return the coding cost of a pair of schemes, as measured by rank 0."""
        if pair not in self._codings:
            costs = self._ranks.tell(do="coding", forward=pair[0], backward=pair[1])
            self._codings[pair] = costs[0]
        return self._codings[pair]

    def _warm_up(self, case: Case, trial: _Trial) -> None:
        """Visit batch 0 twice at full speed unless that was done, and choose the row's slowdown."""
        if trial.predicted_s is None:  # FSDP2 has no state, and its first step is not counted.
            return
        key = trial.traffic, case.schedule
        if key not in self._work_s:
            self._set_link(_UNSHAPED_RATE, 0.0)
            _, step = self._run_steps(case, trial, [0, 0], slowdown=0)
            self._work_s[key] = max(host["seconds"] for host in step)
        if self._course.slowdown is not None:
            trial.slowdown = self._course.slowdown
        elif self._course.workload.hosts > 2:
            trial.slowdown = _choose_slowdown(self._work_s[key] / trial.predicted_s)

    def _time_round(self, case: Case, trial: _Trial, is_long: bool) -> None:
        """Time steps of later epochs, and of the first two if the plan sends other bytes there."""
        import thinwire as tw

        skipped, timed = (0, 1) if is_long else (1, 2)
        batches = [0] * (skipped + timed)
        is_ours = trial.traffic.backward not in ("", "off")
        # The paper's first epoch is that of float32, and its second one is like all later ones.
        if is_ours and case.plan != PAPER and tw.scheme(trial.traffic.forward).has_first:
            batches += [next(self._new_batches)] * 2
        steps = self._run_steps(case, trial, batches, trial.slowdown)[skipped:]
        trial.later += steps[:timed]
        trial.first += steps[timed : timed + 1]
        trial.second += steps[timed + 1 :]

    def _run_steps(
        self, case: Case, trial: _Trial, batches: list[int], slowdown: float
    ) -> list[_Step]:
        by_host = self._ranks.tell(
            do="steps",
            traffic=trial.traffic,
            schedule=case.schedule,
            batches=batches,
            slowdown=slowdown,
            ahead=trial.job.ahead if trial.job else None,
        )
        return list(zip(*by_host, strict=True))


def _choose_slowdown(work_share: float) -> float:
    """Return by how much to slow a step of which the hosts' work takes this share."""
    wanted = min(work_share / _GOOD_WORK_SHARE, _MILD_SLOWDOWN)
    needed = work_share / _MAX_WORK_SHARE
    return round(max(wanted, needed, 1.0), 1)


def _summarize(trial: _Trial, work: Workload) -> dict[str, Any]:
    """Return the fields of a row that its own prediction and steps give."""
    fields: dict[str, Any] = {"schemes": trial.traffic._asdict()}
    if trial.job is not None and trial.predicted_s is not None:
        fields |= {"predicted_ms": 1e3 * trial.predicted_s, "ahead": trial.job.ahead}
    if not trial.later:
        return fields
    kinds = trial.first or trial.later, trial.second or trial.later, trial.later
    epochs = [_summarize_epoch(steps, trial.slowdown, work) for steps in kinds]
    released = ["tokens_per_s", "step_ms", "step_ms_quartiles", "bytes_forward", "bytes_backward"]
    fields |= {name: epochs[-1][name] for name in released}
    return fields | {"slowdown": trial.slowdown, "epochs": epochs}


def _summarize_epoch(steps: list[_Step], slowdown: float, work: Workload) -> dict[str, Any]:
    """Return the figures of a step in one kind of epoch, at the real size and speed."""
    durations = [max(host["seconds"] for host in step) for step in steps]
    # statistics.quantiles needs two values.
    quartiles = statistics.quantiles(durations, n=4) if len(steps) > 1 else durations * 3
    low, middle, high = (seconds / slowdown for seconds in quartiles)

    def means_by_host(name: str) -> list[float]:
        hosts = zip(*steps, strict=True)
        return [statistics.fmean(step[name] for step in host) for host in hosts]

    forward = work.shrinkage * means_by_host("forward")[0]
    backward = work.shrinkage * means_by_host("backward")[1]
    values = work.tokens * work.features
    cores = len(os.sched_getaffinity(0))
    return {
        "step_ms": 1e3 * middle,
        "step_ms_quartiles": [1e3 * low, 1e3 * high],
        "tokens_per_s": work.replicas * work.tokens / middle,
        "sequences_per_s": work.replicas * work.microbatches * work.rows / middle,
        "bytes_forward": forward,
        "bytes_backward": backward,
        "bits_forward": 8 * forward / values,
        "bits_backward": 8 * backward / values,
        "bytes_tied_rows": work.shrinkage * max(means_by_host("rows")),
        "bytes_tied_gradients": work.shrinkage * max(means_by_host("tied")),
        "bytes_replicas": work.shrinkage * max(means_by_host("replicas")),
        "bytes_busiest_host": work.shrinkage * max(means_by_host("wire")),
        "coding_ms": 1e3 * max(means_by_host("coding_s")) / slowdown,
        "cpu_share": sum(means_by_host("cpu_s")) / statistics.fmean(durations) / cores,
    }


def _add_gains(rows: Rows) -> Rows:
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


def _mbit(rate: float) -> str:
    return f"{float(f'{rate / 1e6:.4g}'):g} Mbit/s"
