"""Puts each table into its place in a page."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from scripts.results import finetuning, losses, papers, pipelines, replicas, scale
from scripts.results.sources import ROOT
from scripts.results.tables import Table

README = ROOT / "README.md"
RESULTS = ROOT / "docs" / "results.md"
PAGES = (README, RESULTS)
PLACE = re.compile(r"^<!-- (\w+) -->\n.*?^<!-- end -->$", re.M | re.S)
TABLES: dict[str, Callable[[], Table]] = {
    name.removeprefix("tabulate_"): function
    for module in (finetuning, pipelines, losses, replicas, scale, papers)
    for name, function in vars(module).items()
    if name.startswith("tabulate_")
}


def fill_tables(page: Path) -> str:
    """Return the text of a page with the tables that the stored results give."""

    def fill(place: re.Match[str]) -> str:
        # Without its own end, a place reaches to the next table's, and has written text in it.
        if place[1] not in TABLES or place[0].count("<!--") > 2:
            raise ValueError(f"{page}: <!-- {place[1]} --> names no table, or has no <!-- end -->")
        table = TABLES[place[1]]()
        return f"<!-- {place[1]} -->\n\n{table.format_markdown()}\n\n<!-- end -->"

    return PLACE.sub(fill, page.read_text(encoding="utf-8"))
