"""A table of results, and the statistics and formats that the tables share."""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from scripts.results.sources import Row, Source
from thinwire.app.tools.study.slow_link import interpolate_seconds

WEIGHTED = "Weighted AQ-SGD"


@dataclasses.dataclass(frozen=True)
class Table:
    """The cells of a table, and the stored results that are named below it."""

    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    sources: Sequence[Source] = ()

    def format_markdown(self) -> str:
        lines = [f"| {' | '.join(cells)} |" for cells in (self.header, *self.rows)]
        lines.insert(1, "|" + "---|" * len(self.header))
        if self.sources:
            lines += ["", *(f"* {source.describe()}" for source in self.sources)]
        return "\n".join(lines)

    def get_cell(self, row: str, column: str) -> str:
        """Return the cell in a column, of the row whose first cell is ``row``."""
        (cells,) = (cells for cells in self.rows if cells[0] == row)
        return cells[self.header.index(column)]


def select_rows(rows: Iterable[Row], **fields: Any) -> list[Row]:
    """Return the rows that have these values."""
    return [row for row in rows if fields.items() <= row.items()]


def find_row(rows: Iterable[Row], **fields: Any) -> Row:
    """Return the only row that has these values."""
    (row,) = select_rows(rows, **fields)
    return row


def format_mean(values: Sequence[float], spec: str) -> str:
    """Format the mean of the seeds' values with its standard error, or mark a single seed."""
    mean = format(statistics.mean(values), spec).replace("-", "−")
    if len(values) == 1:
        return f"{mean} (1)"
    error = statistics.stdev(values) / math.sqrt(len(values))
    return f"{mean} ±{error:{spec.lstrip('+')}}"


def format_increase(
    runs: Sequence[Row], baselines: Sequence[Row], score: Callable[[Row], float], digits: int = 4
) -> str:
    """Format by how much runs score higher than the baselines of the same seeds."""
    if not runs:
        return "not run"
    differences = [score(run) - score(find_row(baselines, seed=run["seed"])) for run in runs]
    return format_mean(differences, f"+.{digits}f")


def format_bits(runs: Sequence[Row], key: str = "bits") -> str:
    """Format the mean bits per value of some runs, as forward + backward."""
    means = (statistics.mean(run[key][way] for run in runs) for way in ("forward", "backward"))
    return " + ".join(f"{mean:.1f}" for mean in means)


def format_study_bits(runs: Sequence[Row]) -> str:
    """Format the mean bits per value of a study's runs, whose links all carry as many values."""
    links = [link for run in runs for link in run["links"]]
    means = (
        statistics.mean(link["bits_per_value"] for link in select_rows(links, direction=way))
        for way in ("forward", "backward")
    )
    return " + ".join(f"{mean:.1f}" for mean in means)


def get_study_loss(run: Row, codec: str = "off") -> float:
    return float(find_row(run["scores"], codec=codec)["loss"])


def find_seconds(seconds: Sequence[float], losses: Sequence[float], target: float) -> float | None:
    """Return when a loss falls to the target, from the times and losses of the validations."""
    intervals = [end - start for start, end in itertools.pairwise([0, *seconds])]
    return interpolate_seconds(zip(intervals, losses, strict=True), target)
