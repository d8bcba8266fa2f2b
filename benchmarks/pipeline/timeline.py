"""Draw the manual's timeline of one step under two schedules, from the traces of real runs.

python -m benchmarks.pipeline.timeline docs/images/timeline.svg
"""

from __future__ import annotations

import argparse
import itertools
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

RUN = "--quick --steps 8 --trace 4 --threads 1 --link.rate 10mbit --link.latency 40ms"
RUN += " --train.batch 32 --pipeline.microbatches 8"
SCHEDULES = {"1F1B": "", "Ahead1F1B": "--pipeline.ahead 8"}
COLOURS = {"forward": "#1d6fb8", "backward": "#c2571a"}


def passes(schedule: str) -> list[dict]:
    """The forward and backward passes of the last traced step."""
    with tempfile.TemporaryDirectory() as folder:
        words = f"-m thinwire train {RUN} --pipeline.schedule {schedule} {SCHEDULES[schedule]}"
        subprocess.run([sys.executable, *words.split(), "--out", f"{folder}/run"], check=True)
        events = json.loads(Path(folder, "run", "trace.json").read_text())["traceEvents"]
    found = [one for one in events if one["ph"] == "X" and one["name"].split(",")[0] in COLOURS]
    for one, wait in itertools.product(found, (one for one in events if one["name"] == "wait")):
        end, resumed = one["ts"] + one["dur"], wait["ts"] + wait["dur"]
        if wait["pid"] == one["pid"] and one["ts"] <= wait["ts"] and resumed <= end:
            one.update(ts=resumed, dur=end - resumed)  # a pass begins by waiting for its input
    return [one for one in found if one["args"]["step"] == found[-1]["args"]["step"]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path, help="the SVG file to write")
    path = parser.parse_args().file
    figure = Figure((7.6, 2.9), layout="constrained")
    for axes, schedule in zip(figure.subplots(2, sharex=True), SCHEDULES, strict=True):
        events = passes(schedule)
        for name, colour in COLOURS.items():
            own = [one for one in events if one["name"].startswith(name)]
            starts = [(one["ts"] - events[0]["ts"]) / 1e3 for one in own]
            stages, widths = [one["name"][-7:] for one in own], [one["dur"] / 1e3 for one in own]
            axes.barh(stages, widths, left=starts, color=colour, label=name, edgecolor="white")
        axes.invert_yaxis()
        axes.set_title(schedule, loc="left", fontsize=10)
        axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="center right", frameon=False)
    axes.set_xlabel("milliseconds of one step, at 10 Mbit/s and a round trip of 80 ms")
    with mpl.rc_context({"svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})


if __name__ == "__main__":
    main()
