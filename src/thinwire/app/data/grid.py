"""Finds the header among rows of cells, and maps the cells of later rows to its columns.

Tables may have titles above the header, empty rows and columns, rows without their empty last
cells, and lines that end with a separator. All of these are accepted. A row is broken if it may be
a piece of an unquoted text with a separator or a line break.
"""

from __future__ import annotations

import dataclasses
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from thinwire.app.data.broken_rows import BrokenRow

_NUMBERED = "no header: the columns are numbered"
_REMARKS = 10  # rows
_LONGEST_NAME = 40  # characters
_MANY_WORDS = 4  # for the name of a column


@dataclasses.dataclass(frozen=True)
class Shape:
    """The common shape of a table's rows, by which a row that is too short is judged.

    Attributes:
        length: The number of cells in each row, or 0 if that varies.
        filled: The number of cells in the fullest row, without empty cells at its end.
        start: The pattern of the first cell, or None if it may be any text.
        texts: The indices of the columns whose texts may have line breaks.
    """

    length: int = 0
    filled: int = 0
    start: re.Pattern[str] | None = None
    texts: frozenset[int] = frozenset()

    @classmethod
    def from_rows(cls, rows: Sequence[Sequence[Any]], width: int) -> Shape:
        """Return the shape of ``rows`` below a header of ``width`` cells."""
        sizes = [max(p for p, cell in enumerate(row, 1) if has_value(cell)) for row in rows]
        whole = [row for row in rows if len(row) >= width] or rows
        columns = [[str(row[p]) for row in whole if p < len(row)] for p in range(width)]
        return cls(
            width if all(len(row) == width for row in rows) else 0,
            max(sizes, default=0),
            _start([cell.strip() for cell in columns[0]]),
            frozenset(p for p, column in enumerate(columns) if not _are_names(column)),
        )

    def is_begun(self, cells: Sequence[Any]) -> bool:
        """Whether a row with fewer cells than columns lacks its last values, rather than the rest
        of a text that a line break has cut."""
        if self.start is not None:
            return self.start.fullmatch(str(cells[0]).strip()) is not None
        return len(cells) >= self.filled or (len(cells) > 1 and len(cells) - 1 not in self.texts)


@dataclasses.dataclass(frozen=True)
class Header:
    """The columns of a table, with their ``names`` and their ``places`` in a row.

    Attributes:
        first: The number of rows above the first row with values.
        ignored: The places of unnamed columns with row numbers.
        shape: The common shape of the rows.
        notes: Remarks on anything unusual.
        has_names: Whether the table names its columns.
    """

    first: int
    names: tuple[str, ...]
    places: tuple[int, ...]
    ignored: frozenset[int] = frozenset()
    shape: Shape = Shape()
    notes: tuple[str, ...] = ()
    has_names: bool = True

    @property
    def width(self) -> int:
        """How many cells a row has at least."""
        return self.places[-1] + 1

    @property
    def is_plain(self) -> bool:
        """Whether each of these cells belongs to a column."""
        return len(self.places) == self.width

    def fits(self, cells: Sequence[Any]) -> bool:
        """Return whether a row has a cell for each column, and nothing beyond."""
        return len(cells) >= self.width and not any(map(has_value, cells[self.width :]))

    def repeats(self, cells: Sequence[Any]) -> bool:
        """Return whether a row is this header."""
        return [str(cell).strip() for cell in cells if has_value(cell)] == list(self.names)

    def values(self, cells: Sequence[Any]) -> dict[str, Any] | None:
        """Return a row's values by column, or a BrokenRow if they don't fit the columns.

        None where it is empty, or the header once more, as in files that were joined.
        """
        if not any(map(has_value, cells)) or self.repeats(cells):
            return None
        size = max(place for place, cell in enumerate(cells, 1) if has_value(cell))
        if len(cells) < self.width and self.shape.is_begun(cells):
            cells = [*cells, *[""] * (self.width - len(cells))]
        named = {*self.places, *self.ignored}
        is_whole = len(cells) == self.shape.length > self.width  # what follows is a nameless column
        if len(cells) < self.width or any(
            has_value(cells[place])
            for place in range(size)
            if place not in named and not (is_whole and place >= self.width)
        ):
            width = max(size, min(len(cells), self.width))
            return BrokenRow(
                f"has {width} {'field' if width == 1 else 'fields'}, the header {self.width}: a "
                "text with a separator or a line break needs quotes around it",
                "another number of fields than the header",
            )
        return {name: cells[place] for name, place in zip(self.names, self.places, strict=True)}


def find_header(rows: Sequence[Sequence[Any]]) -> Header | None:
    """Return the header, given the first rows of a table; None where no row has a value."""
    filled = [sum(map(has_value, row)) for row in rows]
    at = _find_header_row(rows, filled)
    if at is None:
        return None
    cells = [str(cell).strip() if has_value(cell) else "" for cell in rows[at]]
    below = [row for row, count in zip(rows[at + 1 :], filled[at + 1 :], strict=True) if count > 0]
    notes = [f"header in row {at + 1}"] if any(filled[:at]) else []
    has_names = not _is_data(cells, below)
    if not has_names:
        cells = [f"column {place}" for place in range(1, len(cells) + 1)]
        notes, at = [_NUMBERED], at - 1
    elif below and _are_numbered(below, len(cells)):
        cells.insert(0, "")
    names: dict[str, int] = {}
    ignored = set()
    for place, name in enumerate(cells):
        values = [row[place] for row in below if place < len(row) and has_value(row[place])]
        if not name and 2 * len(values) <= len(below):
            if values:  # remarks, or a fault in some of the rows
                notes.append(f"column {place + 1} has no name, and is left out")
            continue
        if not name and place == 0 and all(str(value).isdecimal() for value in values):
            ignored.add(place)
            continue
        unique = name or f"column {place + 1}"
        if unique in names:
            unique = f"{name} ({place + 1})"
            notes.append(f"a second column '{name}' is called '{unique}'")
        names[unique] = place
    shape = Shape.from_rows(below, len(cells))
    return Header(
        at + 1,
        tuple(names),
        tuple(names.values()),
        frozenset(ignored),
        shape,
        tuple(notes),
        has_names,
    )


def has_value(cell: Any) -> bool:
    """Return whether there is more than blanks in a cell."""
    return cell is not None and (not isinstance(cell, str) or (cell != "" and not cell.isspace()))


def _are_names(values: Sequence[str]) -> bool:
    """Return whether values are words or come again, so that nobody has put line breaks in them."""
    return not any(" " in value.strip() for value in values) or 2 * len({*values}) <= len(values)


def _start(values: Sequence[str]) -> re.Pattern[str] | None:
    """How the first cell of a row looks: a number, one of some names, or a key with a digit."""
    if not values or not _are_names(values):
        return None
    if all(map(str.isdecimal, values)):
        return re.compile(r"\d+")
    if 2 * len({*values}) <= len(values):
        return re.compile("|".join(map(re.escape, {*values})))
    return re.compile(r"\S*\d\S*") if all(re.search(r"\d", value) for value in values) else None


def _find_header_row(rows: Sequence[Sequence[Any]], filled: list[int]) -> int | None:
    """The first row that is no title; one with a date or a number above a gap is a remark."""
    usual = _find_usual_width(filled)
    candidates = [
        i
        for i, count in enumerate(filled)
        if count > 0 and (not _is_title(count, usual) or _names_all_but_first(rows[i], usual))
    ]
    if not candidates:
        return None
    first = candidates[0]
    gap = filled.index(0, first) if 0 in filled[first : first + _REMARKS] else None
    below = [i for i in candidates if gap is not None and i > gap]
    if below and _has_number(rows[first]) and not _has_number(rows[below[0]]):
        return below[0]
    return first


def _has_number(row: Sequence[Any]) -> bool:
    return any(str(cell).strip()[:1].isdecimal() for cell in row)


def _find_usual_width(filled: list[int]) -> int:
    """How many cells of a row are filled; of two numbers that are as frequent, the larger."""
    counts = Counter(count for count in filled if count > 0)
    return max(counts, key=lambda count: (counts[count], count), default=0)


def _is_title(count: int, usual: int) -> bool:
    """Whether a row with few filled cells is a title, a remark or the names of several columns."""
    return usual > 1 and count <= max(1, usual // 2)


def _are_numbered(rows: Sequence[Sequence[Any]], width: int) -> bool:
    """Return whether each row has its number before the ``width`` columns, as R writes them."""
    return all(
        len(row) == width + 1 and str(row[0]) == str(number) for number, row in enumerate(rows, 1)
    )


def _names_all_but_first(row: Sequence[Any], usual: int) -> bool:
    """Return whether a row is the header of a table whose first column has only numbers of rows."""
    return usual > 1 and not has_value(row[0]) and all(map(has_value, row[1:usual]))


def _is_data(cells: list[str], below: Sequence[Sequence[Any]]) -> bool:
    """Whether the first row is one like the others: a value of it comes again, or is a number as
    those below, and another one is no name.

    A header that comes again as a whole is one, of files that were joined.
    """
    columns = [[str(row[p]).strip() for row in below if p < len(row)] for p in range(len(cells))]
    repeats = [cell in column for cell, column in zip(cells, columns, strict=True)]
    numbers = [
        cell.isdecimal() and bool(column) and all(map(str.isdecimal, column))
        for cell, column in zip(cells, columns, strict=True)
    ]
    texts = [
        len(c) > _LONGEST_NAME or len(c.split()) >= _MANY_WORDS or c.endswith((".", "!"))
        for c in cells
    ]
    questions = [cell.endswith(("?", ":")) for cell in cells]  # may be names, as in surveys

    def are_apart(these: Iterable[bool], others: Iterable[bool]) -> bool:
        """Whether a named cell is one of ``these``, and another cell one of the ``others``."""
        one = {place for place, is_so in enumerate(these) if is_so and cells[place]}
        other = {place for place, is_so in enumerate(others) if is_so}
        return bool(one and other) and len(one | other) > 1

    no_names = (text or cell.isdecimal() for text, cell in zip(texts, cells, strict=True))
    statements = (text and not asks for text, asks in zip(texts, questions, strict=True))
    return not all(repeats) and (are_apart(repeats, no_names) or are_apart(numbers, statements))
