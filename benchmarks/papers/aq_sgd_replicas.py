"""AQ-SGD's second claim by the clock: two replicas of two stages, with everything compressed.

    sudo .venv/bin/python -m benchmarks.papers.aq_sgd_replicas    # half an hour

The training and the measure of time are those of `benchmarks.papers.aq_sgd_clock`. Each of the
four hosts is a network namespace with an equal quota of the machine's cores, which needs control
groups. The links get the bandwidth at which a step of float32 in the GPipe order takes 18 times as
long as on an unlimited link, as in the paper's setting with replicas.

Our default runs whole. The losses of float32 and bf16 do not depend on the bandwidth, so they come
from an unlimited link, and their time is that of a step in a run of four steps.

`--out` gets the results. A second start skips the runs that are there.
"""

from __future__ import annotations

from pathlib import Path

from benchmarks.papers import clock_runs as clock
from benchmarks.papers.clock_runs import Row

SLOWDOWN = 18
#: The last stage waits while the first one averages its four blocks.
REPLICAS = ["parallel.data=2", "pipeline.deadline=600"]
SCHEDULES = [clock.GPIPE, "--pipeline.schedule Ahead1F1B"]


def extrapolate(losses: Row, timed: Row) -> Row:
    """Return the row of a run with the ``losses`` of one run, and the time a step of another."""
    seconds = [step * timed["step_s"] for step in losses["steps"]]
    return losses | {"seconds": seconds, "step_s": timed["step_s"], "mbit": timed["mbit"]}


def compare(folder: Path, changes: list[str]) -> None:
    """Make the missing runs, and print their table."""
    settings = clock.choose_settings([*REPLICAS, *changes])
    runs = clock.Runs("papers.aq_sgd_replicas", folder, settings)
    mbit = clock.choose_bandwidth(runs, SLOWDOWN)
    default = runs.measure(clock.DEFAULT, "", mbit)
    baseline = f"{clock.FLOAT32} {clock.GPIPE}"
    float32 = runs.measure(clock.UNLIMITED, baseline, clock.UNLIMITED_MBIT)
    float32_timed = runs.measure(clock.BASELINE, f"{baseline} {clock.TRIAL}", mbit)
    schedule, bf16_timed = clock.try_bf16(runs, SCHEDULES, mbit)
    bf16 = runs.measure("bf16, unlimited link", f"{clock.BF16} {schedule}", clock.UNLIMITED_MBIT)
    rows = {
        clock.DEFAULT: default,
        clock.RIVAL: extrapolate(bf16, bf16_timed),
        clock.BASELINE: extrapolate(float32, float32_timed),
        clock.UNLIMITED: float32,
    }
    print(clock.format_comparison(rows))


if __name__ == "__main__":
    clock.run_command(__doc__, "aq-sgd-replicas", compare)
