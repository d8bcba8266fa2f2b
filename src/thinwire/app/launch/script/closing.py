"""Sums up the traffic of a script's ranks, for the closing table and the report."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from thinwire.app.config import by_name
from thinwire.app.config.config import Config
from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.launch.coordinator.totals import TrafficTotals, extend_traffic
from thinwire.app.launch.script.entry_point import display_name
from thinwire.app.runs import out_folder
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.report import overview
from thinwire.app.train.report.page.report import choose_page_path
from thinwire.utils.console import outcome
from thinwire.utils.console.screen import console, say


def report_script_run(
    config: Config, script: Sequence[str], totals: TrafficTotals, seconds: float
) -> None:
    """Write the summary and the report of a complete run into a new folder, and show them."""
    traffic = extend_traffic({"kinds": []}, totals.bytes_by_kind, "overhead and lost machines")
    summary = {"script": [*script], "train_s": seconds, "traffic": traffic}
    screen = console(config.json)
    screen.print()
    overview.print_traffic(screen, traffic)
    # The folder was empty at the start, but the script may have written its results there too.
    paths = []
    if config.out:
        paths = [StoredRun(Path(config.out)).summary_path, Path(config.out, CONFIG_FILE)]
    taken = next(filter(os.path.lexists, paths), None)
    if taken is not None:
        say(screen, f"note: {taken} is there already, so the report gets a new folder")
        config = by_name.build({**by_name.to_values(config), "out": None})
    folder = out_folder.create_run_folder(config, display_name(script[0]).removesuffix(".py"))
    StoredRun(folder).write_summary(summary)
    overview.write_report(folder, screen)
    say(screen, f"report: {choose_page_path(folder)}")
    if config.json:
        outcome.print_result(summary)
