"""AQ-SGD's claim by the clock: the time to float32's loss on two hosts, with real computing.

    sudo .venv/bin/python -m benchmarks.papers.aq_sgd_clock    # 45 minutes

The model, the text and the training are those of `thinwire study aq-sgd`, and `--set` changes them
in the same way. A host is one core in a network namespace. The first block is frozen with the
embedding, so that no plan sends anything for tied weights.

The link gets the bandwidth at which a step of float32 in the GPipe order takes 6.3 times as long
as on an unlimited link, as in the paper's setting. A plan's time is that of its steps and probes
until its validation loss, codec on, is within 0.01 of float32's last one. The start and the
validations are not counted. Short trials find the best schedule for bf16. Two more runs on an
unlimited link show the overhead of compression.

`--set train.steps=8` is a shorter try. `--out` gets the results and their plot. A second start
skips the runs that are there.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

from benchmarks.papers import clock_runs as clock
from benchmarks.papers.clock_runs import Row

#: How many times slower 100 Mbit/s make a step of float32 in `thinwire bench pipeline --paper`.
SLOWDOWN = 6.3
#: Small micro-batches keep both directions of the link busy, and large ones compute faster.
SCHEDULES = [
    f"--pipeline.schedule Ahead1F1B --pipeline.microbatch-tokens {tokens}"
    for tokens in (1, 128, 192)
]
PAPER = "the paper's method"
AQ_SGD = f"--forward delta(int4) --backward int8 {clock.NO_PROBES}"
PLANS = {
    clock.DEFAULT: "",
    "float32, best schedule": f"{clock.FLOAT32} {SCHEDULES[0]}",
    PAPER: f"{AQ_SGD} --plan.dense_epochs 1 {clock.GPIPE}",
    clock.BASELINE: f"{clock.FLOAT32} {clock.GPIPE}",
}
#: These have the schedule of the baseline, so that only their coding differs.
OVERHEADS = {PAPER: f"{AQ_SGD} {clock.GPIPE}", clock.DEFAULT: clock.GPIPE}


def draw_losses(rows: Mapping[str, Row], title: str, file: Path) -> None:
    """Draw each run's validation loss over the time of its steps and probes."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        print("no plot: pip install matplotlib, and start this again", file=sys.stderr)
        return
    figure = Figure(figsize=(9, 4.4), layout="constrained")
    axis = figure.subplots()
    for name, row in rows.items():
        minutes = [seconds / 60 for seconds in row["seconds"]]
        style = {"color": "gray", "linestyle": ":"} if name == clock.UNLIMITED else {"marker": "."}
        axis.plot(minutes, row["val_loss_codec"], label=name, **style)
    label = f"float32's last loss + {clock.MARGIN}"
    target = clock.find_target(rows)
    axis.axhline(target, color="black", linestyle="--", linewidth=0.8, label=label)
    axis.set_xlim(left=0)
    axis.set_xlabel("minutes of training, with coding and probes")
    axis.set_ylabel("validation loss, codec on")
    axis.set_title(title)
    axis.grid(alpha=0.3)
    axis.legend()
    figure.savefig(file, dpi=100)
    print(f"the plot is {file}", file=sys.stderr)


def compare(folder: Path, changes: list[str]) -> None:
    """Make the missing runs, print their table, and draw them."""
    settings = clock.choose_settings(changes)
    runs = clock.Runs("papers.aq_sgd_clock", folder, settings)
    # The runs that computing bounds come first, since the speed of a shared machine drifts.
    unlimited = runs.measure(clock.UNLIMITED, PLANS[clock.BASELINE], clock.UNLIMITED_MBIT)
    overheads = {
        name: runs.measure(f"{name}, unlimited link", options, clock.UNLIMITED_MBIT)
        for name, options in OVERHEADS.items()
    }
    mbit = clock.choose_bandwidth(runs, SLOWDOWN)
    rows = {clock.DEFAULT: runs.measure(clock.DEFAULT, PLANS[clock.DEFAULT], mbit)}
    schedule, _ = clock.try_bf16(runs, SCHEDULES, mbit)
    rows[clock.RIVAL] = runs.measure(clock.RIVAL, f"{clock.BF16} {schedule}", mbit)
    for name, options in PLANS.items():
        rows[name] = runs.measure(name, options, mbit)
    rows[clock.UNLIMITED] = unlimited

    print(clock.format_comparison(rows), end="\n\n")
    for name, row in overheads.items():
        ratio = row["seconds"][-1] / unlimited["seconds"][-1]
        print(f"On an unlimited link, {name} takes {ratio:.3f} times as long as float32.")
    title = f"{settings['model.path']} on two hosts of one CPU core, at {mbit:.2f} Mbit/s"
    draw_losses(rows, title, folder / "clock.png")


if __name__ == "__main__":
    clock.run_command(__doc__, "aq-sgd-clock", compare)
