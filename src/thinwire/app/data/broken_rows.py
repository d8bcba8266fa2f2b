"""The ways in which readers report a fault of one row, after which the next row can be read."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Any

from thinwire.app.data.table import Row
from thinwire.app.data.unusable import Fault
from thinwire.utils.console.words import printable
from thinwire.utils.errors import DataError

#: After so many unusable rows, a file is refused without reading on if they are most of its rows.
PATIENCE = 5000


class CellError(ValueError):
    """A fault in a cell whose message has details of the row. ``kind`` names it without them."""

    def __init__(self, message: str, kind: str) -> None:
        super().__init__(message)
        self.kind = kind


def get_kind(error: ValueError) -> str:
    """Return the words by which an error is counted together with those of other rows."""
    return error.kind if isinstance(error, CellError) else str(error)


class UnusableRowError(DataError):
    """Raised for a row that can't become a record."""

    def __init__(self, path: str, place: str, reason: str, kind: str | None = None) -> None:
        self.fault = Fault.of_row(path, place, printable(reason), kind and printable(kind))
        super().__init__(f"{self.fault.where}: {self.fault.reason}")


class BrokenRow(dict[str, Any]):
    """Stands among the rows of a table for one that could not be parsed. It has no cells.

    Args:
        problem: The end of a sentence about the row, such as "is not valid JSON".
        kind: The problem without the details of this row, if it has any.
    """

    def __init__(self, problem: str, kind: str | None = None) -> None:
        super().__init__()
        self.problem = problem
        self.kind = kind

    def leave_out(self, path: str, place: str) -> UnusableRowError:
        """Return the error by which only this row is left out."""
        return UnusableRowError(path, place, f"the row {self.problem}", self.kind)

    def refuse_file(self, path: str, place: str) -> DataError:
        """Return the error for a file that can't be read without this row."""
        return DataError(f"{path} {place} {self.problem}")


def take_intact(path: str, rows: Iterable[Row], count: int) -> list[Row]:
    """Return the first ``count`` rows that are not broken. Raises DataError if all are broken."""
    intact: list[Row] = []
    refusal = None
    for place, row in itertools.islice(rows, count + PATIENCE):
        if isinstance(row, BrokenRow):
            refusal = refusal or row.refuse_file(path, place)
            continue
        intact.append((place, row))
        if len(intact) == count:
            break
    if refusal is not None and not intact:
        raise refusal
    return intact
