"""The plot of a study: the loss by step and by bytes, and the final scores; needs matplotlib."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib

matplotlib.use("Agg")
from matplotlib import pyplot, ticker
from matplotlib.lines import Line2D

from thinwire.app.tools.study.results import Result
from thinwire.app.tools.study.tables import codecs_and_metric

_MARKERS = "oxv^"
_LOSS_TICKS = (1, 1.5, 2, 2.5, 3, 3.5, 4, 5, 6, 8)  # in each power of ten
_SHORT_NAME = 40  # characters; three such names fit side by side in a large font


def draw(findings: Mapping[str, Any], curves: Mapping[str, Sequence[Result]], file: Path) -> None:
    """Draw each plan's validation loss by step and by the MB so far, and its final scores.

    A plan has the same colour in all panels.
    """
    names = [plan["name"] for plan in findings["plans"] if plan["runs"]]
    palette = pyplot.get_cmap("tab10" if len(names) <= 10 else "tab20")
    colours = {name: palette(number % 20) for number, name in enumerate(names)}
    height = 4.6 + 0.16 * max(0, len(names) - 4)
    figure, axes = pyplot.subplots(1, 3, figsize=(13, height), layout="constrained")
    by_step, by_bytes, final = axes
    _draw_curves(by_step, by_bytes, curves, colours, findings["baseline"])
    _draw_scores(final, findings, colours)
    for axis in (by_bytes, final):
        axis.set_xscale("log")
        axis.xaxis.set_major_locator(ticker.LogLocator(subs=(1, 3)))
        axis.xaxis.set_major_formatter("{x:g}")
        axis.xaxis.set_minor_formatter(ticker.NullFormatter())
    for axis in axes:
        axis.grid(alpha=0.3)
    lines = [Line2D([], [], color=colour, marker=".", linewidth=1) for colour in colours.values()]
    font_size = 10 if max(map(len, names)) <= _SHORT_NAME else 7
    figure.legend(lines, colours, loc="outside lower center", ncols=3, fontsize=font_size)
    figure.suptitle(findings["title"])
    figure.savefig(file, dpi=100)
    pyplot.close(figure)


def _draw_scores(axis: Any, findings: Mapping[str, Any], colours: Mapping[str, Any]) -> None:
    plans = [plan for plan in findings["plans"] if plan["runs"]]
    codecs, metric = codecs_and_metric(findings)
    markers = dict(zip(codecs, _MARKERS, strict=False))
    for plan in plans:
        for codec, marker in markers.items():
            if codec in plan["scores"]:
                score = plan["scores"][codec][metric]
                axis.errorbar(
                    plan["mbytes"],
                    score["mean"],
                    yerr=score["error"] or 0.0,
                    fmt=marker,
                    markersize=5,
                    color=colours[plan["name"]],
                )
    shapes = [Line2D([], [], color="gray", marker=m, linewidth=0) for m in markers.values()]
    axis.legend(shapes, [f"codec {codec}" for codec in markers], fontsize=7)
    axis.set_xlabel("MB a run, all links")
    axis.set_ylabel(f"{metric}, {findings['split']} split")


def _draw_curves(
    by_step: Any,
    by_bytes: Any,
    curves: Mapping[str, Sequence[Result]],
    colours: Mapping[str, Any],
    baseline: str,
) -> None:
    """Draw the validation losses of each plan's first seed, which all plans have."""
    for name, runs in curves.items():
        if runs:
            points = runs[0]["curve"]
            steps = [point["step"] for point in points]
            sent = [sum(point["bytes"].values()) / 1e6 for point in points]
            losses = [point["val_loss_codec"] for point in points]
            width = 5 if name == baseline else 1  # Good plans would hide a thin baseline.
            by_step.plot(steps, losses, ".-", linewidth=width, color=colours[name])
            by_bytes.plot(sent, losses, ".-", linewidth=width, color=colours[name])
    for axis in (by_step, by_bytes):
        axis.set_yscale("log")  # A plan that diverges would flatten all others.
        axis.yaxis.set_major_locator(ticker.LogLocator(subs=_LOSS_TICKS))
        axis.yaxis.set_major_formatter("{x:g}")
        axis.yaxis.set_minor_formatter(ticker.NullFormatter())
        axis.set_ylabel("validation loss, codec on (first seed)")
    by_step.set_xlabel("step")
    by_bytes.set_xlabel("MB so far, all links")
