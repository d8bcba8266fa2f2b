"""Timed runs of DistilGPT2 on shaped hosts, for the benchmarks of AQ-SGD's two headlines."""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import time
from collections.abc import Callable, Mapping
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

STAGES = 2
MARGIN = 0.01
UNLIMITED_MBIT = 10_000.0
TRIAL = "--steps 4"

DEFAULT = "thinwire's default"
UNLIMITED = "float32, unlimited link"
BASELINE = "float32, GPipe order"
RIVAL = "bf16, best schedule"
GPIPE = "--pipeline.schedule GPipe"
#: Only thinwire measures what its links cost the model, so no other plan pays for that.
NO_PROBES = "--train.probe-links false"
FLOAT32 = f"--forward raw --backward raw --gradients raw {NO_PROBES}"
BF16 = f"--forward bf16 --backward bf16 --gradients bf16 {NO_PROBES}"

Row = dict[str, Any]


def choose_settings(changes: list[str]) -> dict[str, Any]:
    """Return the settings of `thinwire study aq-sgd` for two stages, with these ``changes``."""
    hosts = [f"pipeline.stages={STAGES}", "train.frozen=1", "threads=1", "link.rate=none"]
    study = grid.read(grid.BUILT_IN_GRIDS / "aq-sgd.toml", instead=[*hosts, *changes])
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
    sent += max((exchange["sent_bytes"] for exchange in summary.get("exchanges", [])), default=0)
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
    """The runs of the benchmark ``script``, which are stored in ``folder`` as they end."""

    def __init__(self, script: str, folder: Path, settings: dict[str, Any]) -> None:
        self._script = script
        self._folder = folder
        self._file = folder / "clock.json"
        self._settings = settings
        stored = read_document(self._file)
        if stored["rows"] and stored["settings"] != json.loads(json.dumps(settings)):
            raise ConfigError(f"{folder} has runs with other settings; give another --out")
        self._rows: dict[str, Row] = {row["name"]: row for row in stored["rows"]}

    def measure(self, name: str, options: str, mbit: float) -> Row:
        """Return the row of a run, which is made unless it is stored."""
        if name in self._rows:
            return self._rows[name]
        words = [str(self._write_settings()), *options.split()]
        number = len(self._rows) + 1
        log = self._folder / f"{number}.log"
        print(f"run {number}: {name}; {log} shows its steps", file=sys.stderr, flush=True)
        hosts = STAGES * self._settings.get("parallel.data", 1)
        began = time.monotonic()
        with log.open("w") as screen:
            run = train_shaped(words, hosts, mbit, every=True, equal_cpus=True, screen=screen)
        row = {"name": name, "options": options, "mbit": mbit, **summarize_run(*run)}
        row["command_s"] = time.monotonic() - began
        self._rows[name] = row
        results = document(self._script, list(self._rows.values()))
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


def choose_bandwidth(runs: Runs, slowdown: float) -> float:
    """Return the Mbit/s at which the baseline's step takes ``slowdown`` times its unlimited one."""
    unlimited = runs.measure(UNLIMITED, f"{FLOAT32} {GPIPE}", UNLIMITED_MBIT)
    wanted_s = slowdown * unlimited["step_s"]
    mbit_a_step = unlimited["mbit_a_step"]
    # In the GPipe order the two directions take turns. A trial shows what a step takes besides.
    guess = mbit_a_step / (wanted_s - unlimited["step_s"])
    trial = runs.measure("trial of the bandwidth", f"{FLOAT32} {GPIPE} {TRIAL}", guess)
    rest_s = trial["step_s"] - mbit_a_step / guess
    return float(mbit_a_step / (wanted_s - rest_s))


def try_bf16(runs: Runs, schedules: list[str], mbit: float) -> tuple[str, Row]:
    """Time a few steps of bf16 in each of the ``schedules``, and return the best with its row."""
    trials = {
        schedule: runs.measure(f"trial of bf16, {schedule}", f"{BF16} {schedule} {TRIAL}", mbit)
        for schedule in schedules
    }
    return min(trials.items(), key=lambda trial: trial[1]["step_s"])


def find_seconds(row: Row, target: float) -> float | None:
    """Return the seconds in which a run reaches the ``target``, or None if it does not."""
    intervals = [end - start for start, end in itertools.pairwise([0, *row["seconds"]])]
    return interpolate_seconds(zip(intervals, row["val_loss_codec"], strict=True), target)


def find_target(rows: Mapping[str, Row]) -> float:
    """Return the loss that the runs have to reach."""
    return rows[BASELINE]["val_loss_codec"][-1] + MARGIN


def format_comparison(rows: Mapping[str, Row]) -> str:
    """Return the time that each plan needs for the target, as Markdown."""
    target = find_target(rows)
    slowdown = rows[BASELINE]["step_s"] / rows[UNLIMITED]["step_s"]
    heading = ["", "Bits forward + back", "Seconds a step", "Seconds to the loss"]
    heading += [f"Times as fast as {RIVAL}", f"As {BASELINE}", "Last loss"]
    setting = (
        f"At {rows[BASELINE]['mbit']:.2f} Mbit/s, a step of {BASELINE}, takes {slowdown:.2f} times "
        f"as long as on an unlimited link. The loss to reach is {target:.4f}."
    )
    lines = [setting, "", f"| {' | '.join(heading)} |", "|" + "---|" * len(heading)]
    references_s = [find_seconds(rows[name], target) for name in (RIVAL, BASELINE)]
    for name, row in rows.items():
        seconds = find_seconds(row, target)
        bits = row["bits_per_value"]
        cells = [name, f"{bits['forward']:.1f} + {bits['backward']:.1f}", f"{row['step_s']:.2f}"]
        cells.append(f"{seconds:.0f}" if seconds else "never")
        cells += [f"{other / seconds:.2f}" if other and seconds else "–" for other in references_s]
        cells.append(f"{row['val_loss_codec'][-1]:.4f}")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def run_command(description: str, name: str, compare: Callable[[Path, list[str]], None]) -> None:
    """Read the command line, and call ``compare`` with the folder and the changed settings."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of all runs"
    )
    parser.add_argument(
        "--out", type=Path, default=OUT / name, metavar="DIR", help="default: %(default)s"
    )
    options = parser.parse_args()
    with guard_shaped_runs(parser):
        compare(options.out, options.set)
