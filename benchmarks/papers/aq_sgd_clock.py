"""AQ-SGD's claim by the clock: the time to float32's loss on two hosts, with real computing.

    sudo .venv/bin/python -m benchmarks.papers.aq_sgd_clock

The model, the text and the training are those of `thinwire study aq-sgd`, and `--set` changes them
in the same way. A host is one core in a network namespace. The first block is frozen with the
embedding, so that no plan sends anything for tied weights.

The link gets the bandwidth at which a step of float32 in the GPipe order takes 6.3 times as long
as on an unlimited link, as in the paper's setting. A plan's time is that of its steps and probes
until its validation loss, codec on, is within 0.01 of float32's last one. The start and the
validations are not counted.

Seven runs take over an hour: one on an unlimited link, a trial of the bandwidth, our default,
float32 in two schedules, bf16 casts and the paper's method. `--set train.steps=8` is a shorter try.
`--out` gets the results and their plot. A second start skips the runs that are there.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.common.runs import (
    OUT,
    document,
    download_model,
    guard_shaped_runs,
    read_document,
    train_shaped,
)
from thinwire.app.config import by_name
from thinwire.app.config.spelling import to_toml
from thinwire.app.data import files
from thinwire.app.tools.study import grid
from thinwire.app.tools.study.runner import complete_settings
from thinwire.app.tools.study.slow_link import interpolate_seconds
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.disk import write_atomically
from thinwire.utils.errors import DataError

#: How many times slower 100 Mbit/s make a step of float32 in `thinwire bench pipeline --paper`.
SLOWDOWN = 6.3
MARGIN = 0.01
UNLIMITED_MBIT = 10_000.0
TRIAL_STEPS = 4

UNLIMITED = "float32, unlimited link"
TRIAL = "trial of the bandwidth"
BASELINE = "float32, GPipe order"
FLOAT32 = "--forward raw --backward raw"
GPIPE = "--pipeline.schedule GPipe"
#: With a micro-batch for each sample, both directions of the link are busy nearly all the time.
OVERLAPPED = "--pipeline.schedule Ahead1F1B --pipeline.microbatch-tokens 1"
#: The default follows the unlimited run soonest, since the speed of a shared machine drifts.
PLANS = {
    "thinwire's default": "",
    BASELINE: f"{FLOAT32} {GPIPE}",
    "float32, best schedule": f"{FLOAT32} {OVERLAPPED}",
    "bf16 casts": f"--forward bf16 --backward bf16 {GPIPE}",
    "the paper's method": f"--forward delta(int4) --backward int8 --plan.dense_epochs 1 {GPIPE}",
}
NUM_RUNS = len([UNLIMITED, TRIAL, *PLANS])

Row = dict[str, Any]


def choose_settings(changes: list[str]) -> dict[str, Any]:
    """Return the settings of the study, for two hosts, with the ``changes`` of ``--set``."""
    two_hosts = ["pipeline.stages=2", "train.frozen=1", "threads=1", "link.rate=none"]
    study = grid.read(grid.BUILT_IN_GRIDS / "aq-sgd.toml", instead=[*two_hosts, *changes])
    settings = dict(study.settings)
    changed = {change.partition("=")[0] for change in changes}
    if "pipeline.microbatches" not in changed:
        del settings["pipeline.microbatches"]  # Two hosts need several, and a run chooses them.
    if not changed & {"model.path", "pipeline.cuts"}:
        settings["pipeline.cuts"] = "5"  # DistilGPT2's head computes nearly as much as four blocks.
    return settings


def summarize_run(summary: Mapping[str, Any], records: list[dict[str, Any]]) -> Row:
    """Return the times, losses and bits of a run."""
    steps = [record for record in records if "step_ms" in record]
    probes_s = [step["timers_ms"].get("probe", 0) / 1e3 for step in steps]
    seconds = [step["step_ms"] / 1e3 + probe for step, probe in zip(steps, probes_s, strict=True)]
    losses = {
        entry["step"]: entry["val_loss_codec"] for entry in records if "val_loss_codec" in entry
    }
    losses[len(steps)] = summary["val_loss_codec"]
    sent = sum(link["payload_bytes"] + link["header_bytes"] for link in summary["links"])
    return {
        "steps": list(losses),
        "seconds": [round(sum(seconds[:step]), 2) for step in losses],
        "val_loss_codec": list(losses.values()),
        "val_loss": summary["val_loss"],
        "step_s": statistics.median(seconds[1:] or seconds),  # The first step also allocates.
        "probes_s": sum(probes_s),
        "mbit_a_step": 8 * sent / 1e6 / len(steps),
        "bits_per_value": summary["bits_per_value"],
    }


class Runs:
    """The runs of one comparison, which are stored in ``folder`` as they end."""

    def __init__(self, folder: Path, settings: dict[str, Any]) -> None:
        self._folder = folder
        self._file = folder / "clock.json"
        self._settings = settings
        stored = read_document(self._file)
        if stored["rows"] and stored["settings"] != json.loads(json.dumps(settings)):
            raise ConfigError(f"{folder} has runs with other settings; give another --out")
        self.rows: dict[str, Row] = {row["name"]: row for row in stored["rows"]}

    def measure(self, name: str, options: str, mbit: float) -> Row:
        """Return the row of a run, which is made unless it is stored."""
        if name in self.rows:
            return self.rows[name]
        words = [str(self._write_settings()), *options.split()]
        number = len(self.rows) + 1
        log = self._folder / f"{number}.log"
        progress = f"run {number} of {NUM_RUNS}: {name}; {log} shows its steps"
        print(progress, file=sys.stderr, flush=True)
        began = time.monotonic()
        with log.open("w") as screen:
            run = train_shaped(words, 2, mbit, every=True, own_cores=True, screen=screen)
        row = {"name": name, "options": options, "mbit": mbit, **summarize_run(*run)}
        row["command_s"] = time.monotonic() - began
        self.rows[name] = row
        results = document("papers.aq_sgd_clock", list(self.rows.values()))
        text = json.dumps({"settings": self._settings, **results}, indent=1)
        write_atomically(self._file, text + "\n")
        return row

    def _write_settings(self) -> Path:
        self._folder.mkdir(parents=True, exist_ok=True)
        settings = dict(complete_settings(self._settings, self._folder))
        with blame("data.path", DataError):
            files.check(settings.get("data.path", ""))
        settings["model.path"] = download_model(settings["model.path"])
        file = self._folder / "clock.toml"
        file.write_text(to_toml(by_name.build(settings)), encoding="utf-8")
        return file


def choose_bandwidth(runs: Runs) -> float:
    """Return the Mbit/s at which the baseline's step takes ``SLOWDOWN`` times its unlimited one."""
    unlimited = runs.measure(UNLIMITED, PLANS[BASELINE], UNLIMITED_MBIT)
    wanted_s = SLOWDOWN * unlimited["step_s"]
    mbit_a_step = unlimited["mbit_a_step"]
    # In the GPipe order the two directions take turns. A trial shows what a step takes besides.
    guess = mbit_a_step / (wanted_s - unlimited["step_s"])
    trial = runs.measure(TRIAL, f"{PLANS[BASELINE]} --steps {TRIAL_STEPS}", guess)
    rest_s = trial["step_s"] - mbit_a_step / guess
    return float(mbit_a_step / (wanted_s - rest_s))


def find_seconds(row: Row, target: float) -> float | None:
    """Return the seconds in which a run reaches the ``target``, or None if it does not."""
    intervals = [end - start for start, end in itertools.pairwise([0, *row["seconds"]])]
    return interpolate_seconds(zip(intervals, row["val_loss_codec"], strict=True), target)


def format_table(rows: Mapping[str, Row], target: float) -> str:
    """Return the comparison as a table in Markdown."""
    baseline_s = find_seconds(rows[BASELINE], target)
    heading = ["", "Bits forward + back", "Seconds a step", "Seconds to the loss", "Times as fast"]
    heading += ["Last loss", "Seconds of all steps", "Of the whole command"]
    lines = [f"| {' | '.join(heading)} |", "|" + "---|" * len(heading)]
    for name, row in rows.items():
        seconds = find_seconds(row, target)
        bits = row["bits_per_value"]
        cells = [name, f"{bits['forward']:.1f} + {bits['backward']:.1f}", f"{row['step_s']:.1f}"]
        if seconds is None:
            cells += ["never", "–"]
        else:
            cells += [f"{seconds:.0f}", f"{baseline_s / seconds:.2f}"]
        cells.append(f"{row['val_loss_codec'][-1]:.4f}")
        cells += [f"{row['seconds'][-1]:.0f}", f"{row['command_s']:.0f}"]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def draw_losses(rows: Mapping[str, Row], target: float, title: str, file: Path) -> None:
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
        style = {"color": "gray", "linestyle": ":"} if name == UNLIMITED else {"marker": "."}
        axis.plot(minutes, row["val_loss_codec"], label=name, **style)
    label = f"float32's last loss + {MARGIN}"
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
    settings = choose_settings(changes)
    runs = Runs(folder, settings)
    mbit = choose_bandwidth(runs)
    for name, options in PLANS.items():
        runs.measure(name, options, mbit)

    rows = {name: runs.rows[name] for name in [*PLANS, UNLIMITED]}
    target = rows[BASELINE]["val_loss_codec"][-1] + MARGIN
    slowdown = rows[BASELINE]["step_s"] / rows[UNLIMITED]["step_s"]
    title = f"{settings['model.path']} on two hosts of one CPU core, at {mbit:.2f} Mbit/s"
    print(f"{title}. The loss to reach is {target:.4f}.")
    print(f"A step of {BASELINE}, takes {slowdown:.2f} times as long as on an unlimited link.\n")
    print(format_table(rows, target))
    draw_losses(rows, target, title, folder / "clock.png")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of all runs"
    )
    parser.add_argument(
        "--out", type=Path, default=OUT / "aq-sgd-clock", metavar="DIR", help="default: %(default)s"
    )
    options = parser.parse_args()
    with guard_shaped_runs(parser):
        compare(options.out, options.set)


if __name__ == "__main__":
    main()
