"""Time many operations so that noise on the machine affects all of them alike.

Each round runs every operation once, in random order and with cold caches, and the median over the
rounds is reported. With one thread, CPU time is measured, which excludes waiting for a core.
"""

from __future__ import annotations

import contextlib
import dataclasses
import random
import statistics
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypeVar

import torch

from thinwire.app.tools.bench import machine

K = TypeVar("K")

_BUDGET_NS = 3_000_000_000  # of one operation over all rounds
_MIN_ROUNDS = 3
_CACHE = Path("/sys/devices/system/cpu/cpu0/cache/index3/size")
_DEFAULT_CACHE = 32 << 20
_MAX_CACHE = 256 << 20


@dataclasses.dataclass(frozen=True)
class TimedOperation:
    """An operation to time, run ``often`` times per round."""

    run: Callable[[], object]
    often: int = 1


@dataclasses.dataclass(frozen=True)
class Timing:
    """Median and quartiles of a run in milliseconds, over ``samples`` runs, and its median page
    faults."""

    ms: float
    ms_low: float
    ms_high: float
    samples: int
    page_faults: float


@dataclasses.dataclass
class _Series:
    task: TimedOperation
    rounds: int
    ns: list[int] = dataclasses.field(default_factory=list)
    faults: list[int] = dataclasses.field(default_factory=list)


def clock(threads: int) -> tuple[str, Callable[[], int]]:
    """Return the name of the clock for this number of threads, and a function that reads it in ns.

    With several threads it is wall-clock time, since threads use CPU time while they wait for each
    other.
    """
    if threads == 1:
        return "process CPU time", time.process_time_ns
    return "wall-clock time", time.perf_counter_ns


def measure(
    tasks: Mapping[K, TimedOperation],
    rounds: int,
    now: Callable[[], int],
    progress: Callable[[str, bool], None],
) -> dict[K, Timing]:
    """Run each task once per round; slow ones only in some of the rounds, but at least three.

    ``progress`` is called with a status line, and whether it starts a new phase.
    """
    # It only reads: dirty cache lines would be written back while the next operation is timed.
    empty_caches = torch.zeros(2 * _cache_nbytes() // 4).sum
    series: dict[K, _Series] = {}
    for done, (key, task) in enumerate(tasks.items()):
        progress(f"warming up {done + 1} of {len(tasks)}", done == 0)
        task.run()  # creates cached inputs
        estimate = max(1, _time_run(task.run, now)[0]) * task.often
        series[key] = _Series(task, min(rounds, max(_MIN_ROUNDS, _BUDGET_NS // estimate)))
    shuffle = random.Random(0).shuffle
    for round_index in range(rounds):
        progress(f"round {round_index + 1} of {rounds}", True)
        order = [s for s in series.values() if _runs_in_round(s, round_index, rounds)]
        order = [s for s in order for _ in range(s.task.often)]
        shuffle(order)
        for operation in order:
            empty_caches()
            ns, faults = _time_run(operation.task.run, now)
            operation.ns.append(ns)
            operation.faults.append(faults)
    return {key: _timing(operation) for key, operation in series.items()}


def _runs_in_round(series: _Series, round_index: int, rounds: int) -> bool:
    return (round_index + 1) * series.rounds // rounds > round_index * series.rounds // rounds


def _time_run(run: Callable[[], object], now: Callable[[], int]) -> tuple[int, int]:
    """Return the nanoseconds and page faults of one run."""
    faults = machine.page_faults()
    start = now()
    run()
    seconds = now() - start
    return seconds, machine.page_faults() - faults


def _timing(series: _Series) -> Timing:
    ns = series.ns * 2 if len(series.ns) == 1 else series.ns
    low, middle, high = statistics.quantiles(ns, n=4, method="inclusive")
    faults = statistics.median(series.faults)
    return Timing(middle / 1e6, low / 1e6, high / 1e6, len(series.ns), faults)


def _cache_nbytes() -> int:
    """Return the size of the L3 cache as Linux reports it, else a typical one."""
    with contextlib.suppress(OSError, ValueError):
        kib = int(_CACHE.read_text().strip().removesuffix("K"))
        return min(kib << 10, _MAX_CACHE)
    return _DEFAULT_CACHE
