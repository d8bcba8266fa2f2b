"""Sums up the traffic of a script's ranks, for the closing table and the report."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.config.config import Config
from thinwire.launch.coordinator.totals import Totals, completed
from thinwire.launch.script.entry_point import name_of
from thinwire.train.checkpoint import metrics
from thinwire.train.report import overview
from thinwire.train.report.page.report import REPORT
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console, say


def conclude(config: Config, script: Sequence[str], totals: Totals, seconds: float) -> None:
    """Write the summary and the report of a complete run into a new folder, and show them."""
    traffic = completed({"kinds": []}, totals.sums, "overhead and lost machines")
    summary = {"script": [*script], "train_s": seconds, "traffic": traffic}
    screen = console(config.json)
    screen.print()
    overview.traffic_lines(screen, traffic)
    folder = metrics.create_folder(config, name_of(script[0]).removesuffix(".py"))
    metrics.write_json(folder / metrics.SUMMARY, summary)
    overview.write_report(folder, screen)
    say(screen, f"report: {folder / REPORT}")
    if config.json:
        outcome.print_result(summary)
