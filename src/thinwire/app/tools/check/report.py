"""Show the results of ``thinwire check`` as a table or as JSON."""

from __future__ import annotations

import dataclasses
import platform
from collections.abc import Sequence
from typing import Any

import torch
from rich import box
from rich.console import Console
from rich.table import Table

from thinwire.app.tools.check.requirement import Result
from thinwire.app.tools.check.suite import Report
from thinwire.utils.console.words import counted, printable

_STYLES = {"passed": "green", "failed": "bold red", "not applicable": "dim"}


def show(screen: Console, report: Report) -> None:
    """Print a row for each requirement, then a line with the counts."""
    table = Table(
        title=f"{report.kind} {report.spec}",
        title_justify="left",
        title_style="bold",
        box=box.SIMPLE_HEAD,
        padding=(0, 1, 0, 0),
    )
    table.add_column("requirement", no_wrap=True)
    table.add_column("result", no_wrap=True)
    table.add_column("what was found", overflow="fold")
    for result in report.results:
        table.add_row(
            result.requirement,
            f"[{_STYLES[result.status]}]{result.status}[/]",
            printable(_finding(result)).replace("[", r"\["),
        )
    screen.print(table)
    screen.print(f"{summary(report)}\n", soft_wrap=True, markup=False)


def _finding(result: Result) -> str:
    if result.status != "failed":
        return result.note or ""
    variant = f"{result.given}: " if result.given else ""
    return f"{variant}{result.found}; expected: {result.expected}"


def summary(report: Report) -> str:
    """Return the numbers of passed and failed requirements, on one line."""
    failed, total = len(report.failed), len(report.results)
    left_out = sum(result.status == "not applicable" for result in report.results)
    passed = total - failed - left_out
    return (
        f"{report.spec}: {counted(total, 'requirement')}: {passed} passed, {failed} failed, "
        f"{left_out} not applicable"
    )


def document(reports: Sequence[Report]) -> dict[str, Any]:
    """Return all reports as JSON values.

    Keys:
        ok: Whether all requirements hold.
        torch, python: The versions of torch and Python.
        checked: Each checked ``spec``, with its ``kind``, ``ok`` and ``requirements``. Each
            ``requirement`` has what is ``expected``, its ``status``, the smallest input for which
            it has failed (``given``), what was ``found``, and a ``note``.
    """
    return {
        "ok": not any(report.failed for report in reports),
        "torch": torch.__version__,
        "python": platform.python_version(),
        "checked": [
            {
                "spec": report.spec,
                "kind": report.kind,
                "ok": not report.failed,
                "requirements": [dataclasses.asdict(result) for result in report.results],
            }
            for report in reports
        ],
    }


def complaint(reports: Sequence[Report]) -> str | None:
    """Return one line with the failed requirements; None if there are none."""
    failures = [
        f"{report.spec} fails {', '.join(report.failed)}" for report in reports if report.failed
    ]
    return "; ".join(failures) or None
