"""Plot the speed of whole runs over the bandwidth; needs matplotlib."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

from thinwire.app.tools.bench.link_command import Rows
from thinwire.app.tools.bench.pipeline.plans import CASTS, DEFAULT, FLOAT32, PAPER

_LABELS = {
    FLOAT32: "float32",
    CASTS: "bf16 casts",
    PAPER: "the paper's method",
    DEFAULT: "thinwire's default",
}


def draw_speeds(rows: Rows, title: str, file: Path) -> None:
    """Draw a panel for each length of a run, with a line for each plan, schedule and latency."""
    has_latency = any(row["latency_ms"] for row in rows)
    lines: dict[str, Rows] = {}
    for row in sorted(rows, key=lambda row: row["rate_mbit"]):
        words = [_LABELS.get(row["plan"], row["plan"]), row["schedule"]]
        if has_latency:
            words.append(f"{row['latency_ms']:g} ms")
        lines.setdefault(", ".join(filter(None, words)), []).append(row)
    lengths = [run["epochs"] for run in rows[0]["runs"]]
    rates = sorted({row["rate_mbit"] for row in rows})
    figure = Figure(figsize=(max(4.6 * len(lengths), 8), 4.6), layout="constrained")
    (axes,) = figure.subplots(1, len(lengths), sharey=True, squeeze=False)
    for number, (axis, epochs) in enumerate(zip(axes, lengths, strict=True)):
        for label, line in lines.items():
            speeds = [row["runs"][number]["sequences_per_s"] for row in line]
            axis.plot([row["rate_mbit"] for row in line], speeds, marker="o", label=label)
        axis.set_title("1 epoch" if epochs == 1 else f"{epochs} epochs")
        axis.set_xscale("log")
        axis.set_xticks(rates, [f"{rate:g}" for rate in rates])
        axis.minorticks_off()
        axis.set_xlabel("Mbit/s of each host")
        axis.grid(alpha=0.3)
    axes[0].set_ylabel("sequences a second")
    axes[0].set_ylim(bottom=0)
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.suptitle(title, fontsize=10, wrap=True)
    figure.savefig(file, dpi=100)
