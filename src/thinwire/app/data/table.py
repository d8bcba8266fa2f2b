"""The contents of a data file: a table of rows, or one text."""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.app.data.splits import Part
from thinwire.utils.console.words import listed

#: Where a row stands, as people look for it ("line 7", "row 7"), and its values by column.
#: The values are a ``BrokenRow`` if the row could not be parsed.
Row = tuple[str, dict[str, Any]]


class Span(NamedTuple):
    """Some rows of a ``file``, which has the same name here however a path spells it."""

    file: str
    first: int = 0
    end: int = sys.maxsize

    def overlaps(self, other: Span) -> bool:
        """Return whether a row is in both."""
        return self.file == other.file and max(self.first, other.first) < min(self.end, other.end)


WHOLE = Span("")


@dataclasses.dataclass(frozen=True)
class Table:
    """Rows with named columns, which each call of ``rows`` reads again.

    Attributes:
        path: The name in messages, such as ``reviews.zip/train.csv``.
        format: csv, tsv, json, jsonl, parquet, arrow or xlsx.
        part: The split that the file itself names for these rows.
        classes: The names of numbered labels, by column.
        notes: Remarks on how it was read, such as ``encoding cp1252``.
        item_classes: The names of numbered labels in lists, by column.
        split: The split that a card or ``#SPLIT`` puts all rows in, whatever names and columns say.
        omitted: Why pieces of the file are in no row, by their places. ``rows`` adds to it.
        sources: The files on disk that it takes to find these rows.
        is_named: Whether it is named, itself or by a folder that has no texts beside its tables.
    """

    path: str
    format: str
    columns: tuple[str, ...]
    rows: Callable[[], Iterator[Row]]
    part: str | None = None
    classes: Mapping[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    notes: tuple[str, ...] = ()
    item_classes: Mapping[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    split: Part | None = None
    span: Span = WHOLE
    omitted: dict[str, str] = dataclasses.field(default_factory=dict)
    sources: frozenset[str] = frozenset()
    is_named: bool = False


@dataclasses.dataclass(frozen=True)
class Document:
    """A file that is one text, which ``parts`` yields a part at a time.

    ``split``, ``span``, ``sources`` and ``is_named`` are as in ``Table``, with lines as rows.
    """

    path: str
    parts: Callable[[], Iterator[str]]
    notes: tuple[str, ...] = ()
    split: Part | None = None
    span: Span = WHOLE
    sources: frozenset[str] = frozenset()
    is_named: bool = False

    @property
    def text(self) -> str:
        """The whole text."""
        return "".join(self.parts())


def unite_sets(sources: Iterable[frozenset[str]]) -> frozenset[str]:
    """Return the union of sets, of which many may be the same large one."""
    return frozenset[str]().union(*set(sources))


@dataclasses.dataclass(frozen=True)
class LeftOut:
    """Something that is not trained on, and why.

    Attributes:
        count: How many there are of its kind.
        places: The places of the first ones, if they are rows of the file ``what``.
    """

    what: str
    why: str
    count: int = 1
    places: Sequence[str] = dataclasses.field(default=(), compare=False)

    def __str__(self) -> str:
        what = name_rows(self.what, self.places, self.count)
        return f"{what}{f' ({self.count:,})' if self.count > 1 else ''}: {self.why}"

    def to_json(self) -> dict[str, Any]:
        """Return the entry of a report, which has ``places`` only if there are any."""
        places = {"places": [*self.places]} if self.places else {}
        return {"what": self.what, "why": self.why, "count": self.count, **places}


def name_rows(path: str, places: Sequence[str], count: int) -> str:
    """Return a file with the places of the first of ``count`` rows, if these are known."""
    if not places:
        return path
    others = ["others"] if count > len(places) else []
    return f"{path} {listed([*places, *others])}".rstrip()


def count_causes(left_out: Iterable[LeftOut]) -> dict[str, int]:
    """Return how many things were left out, by the reason."""
    counts = Counter[str]()
    for thing in left_out:
        counts[thing.why] += thing.count
    return dict(counts)


@dataclasses.dataclass(frozen=True)
class Contents:
    """The tables and texts under one ``--data.path``, in the order of their names."""

    tables: tuple[Table, ...]
    documents: tuple[Document, ...]
    left_out: tuple[LeftOut, ...] = ()
