"""Compare whole runs of several epochs, from the step times of each kind of epoch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from thinwire.app.tools.bench.link_command import Rows
from thinwire.app.tools.bench.pipeline.plans import CASTS, DEFAULT, FLOAT32, GPIPE, PAPER
from thinwire.utils.console.words import listed

_FLOAT32_PLANS = (FLOAT32, "stock fp32")
#: The fields of a run that compare it with a baseline, and the words for that baseline.
_RATIOS = {
    "x_float32_gpipe": "float32 in the GPipe order",
    "x_float32_best": "float32 in its best order",
    "x_bf16": "bf16 casts",
    "x_paper": "the paper's method",
}


def compare_runs(rows: Rows, lengths: Sequence[int]) -> Rows:
    """Add ``runs`` to the timed rows of one link: the speed over so many epochs, and its ratio to
    that of each baseline. Of several rows of a baseline, the fastest counts."""
    timed = [row for row in rows if row["epochs"]]
    first_epochs = {row["schedule"]: row["epochs"][0] for row in timed if row["plan"] == FLOAT32}
    for row in timed:
        if row["plan"] == PAPER:
            row["epochs"][0] = first_epochs[row["schedule"]]
    float32 = [row for row in timed if row["plan"] in _FLOAT32_PLANS]
    # With the GPipe order alone, no better one has been looked for.
    has_other_order = any(row["schedule"] != GPIPE for row in float32)
    baselines = {
        "x_float32_gpipe": [row for row in float32 if row["schedule"] == GPIPE],
        "x_float32_best": float32 if has_other_order else [],
        "x_bf16": [row for row in timed if row["plan"] in (CASTS, "stock bf16")],
        "x_paper": [row for row in timed if row["plan"] == PAPER],
    }
    for row in timed:
        row["runs"] = []
        for epochs in lengths:
            speed = _mean_speed(row, epochs)
            run: dict[str, Any] = {"epochs": epochs, "sequences_per_s": speed}
            for name, others in baselines.items():
                speeds = [_mean_speed(other, epochs) for other in others]
                run[name] = speed / max(speeds) if speeds else None
            row["runs"].append(run)
    return rows


def _mean_speed(row: dict[str, Any], epochs: int) -> float:
    """Return the sequences a second of a whole run."""
    counts = 1, min(epochs - 1, 1), max(epochs - 2, 0)
    kinds = zip(counts, row["epochs"], strict=True)
    seconds: float = sum(count / kind["sequences_per_s"] for count, kind in kinds)
    return epochs / seconds


def summarize_runs(rows: Rows) -> list[str]:
    """Return sentences on the default at the lowest bandwidth, and on the rows in slow motion."""
    lines = []
    defaults = [row for row in rows if row["plan"] == DEFAULT and row["runs"]]
    if defaults:
        row = min(defaults, key=lambda row: (row["rate_mbit"], row["latency_ms"], row["step_ms"]))
        for run in row["runs"]:
            ratios = [f"{run[k]:.2f} times {words}" for k, words in _RATIOS.items() if run[k]]
            epochs = "one epoch" if run["epochs"] == 1 else f"{run['epochs']} epochs"
            line = (
                f"Over {epochs} at {row['rate_mbit']:g} Mbit/s, the default trains "
                f"{run['sequences_per_s']:,.2f} sequences a second"
            )
            lines.append(f"{line}: {listed(ratios)}." if ratios else f"{line}.")
    slowdowns = [row["slowdown"] for row in rows if (row["slowdown"] or 1) > 1]
    if slowdowns:
        lines.append(
            f"Time was slowed up to {max(slowdowns):g} times in {len(slowdowns)} of {len(rows)} "
            "rows, to keep this machine's cores from being the limit. Stages and links were slowed "
            "alike, and the figures are converted back, so coding counts that much less."
        )
    return lines
