"""The one rule for rows that can't be used: they are left out and named, unless they are many."""

from __future__ import annotations

import dataclasses
import enum
import re
from collections.abc import Iterable, Mapping

from thinwire.app.data.table import LeftOut, name_rows
from thinwire.utils.errors import DataError

#: A file is refused if more than this share of its rows, and more than so many, are unusable.
_MAX_SHARE = 0.05
_MAX_ROWS = 3
_MAX_SHARE_SO_FAR = 0.5  # of a file's beginning, since unusable rows may stand together
MAX_PLACES = 3  # that are named for one reason
_MAX_REASONS = 12  # of a file; a template may put a row's own words into its message
_OTHER = "other reasons"


class Tried(enum.Enum):
    """The rows of a file that have been tried. Each value has the words for their share."""

    ALL = "{count} of its {total} rows"
    FIRST = "{count} of its first {total} rows"
    #: A random part, which stands for the file.
    DRAWN = "{count} of the {total} rows that were drawn from it"
    #: Some, beside which all others count as usable.
    SOME = "at least {count} of its {total} rows"


class TooManyUnusableError(DataError):
    """Raised for a file of which too many rows can't be used."""


@dataclasses.dataclass(frozen=True)
class Fault:
    """The rows of one file that can't be used for one reason.

    Attributes:
        path: The file.
        kind: The words that tell this reason from others, without the details of a row.
        reason: The whole reason for the first of the rows.
        places: The places of the first rows, such as "line 7".
        count: The number of all these rows.
    """

    path: str
    kind: str
    reason: str
    places: tuple[str, ...]
    count: int = 1

    @classmethod
    def of_row(cls, path: str, place: str, reason: str, kind: str | None = None) -> Fault:
        """Return the fault of one row. By default, only equal reasons are counted together."""
        return cls(path, kind or reason, reason, (place,))

    @property
    def where(self) -> str:
        """The file with its first rows, such as ``chats.jsonl line 3 and line 9``."""
        return name_rows(self.path, self.places, self.count)


class Faults:
    """Counts unusable rows by their file and their reason."""

    def __init__(self, faults: Iterable[Fault] = ()) -> None:
        self._by_file: dict[str, dict[str, Fault]] = {}
        self.extend(faults)

    def add(self, fault: Fault) -> None:
        """Count some more rows."""
        by_kind = self._by_file.setdefault(fault.path, {})
        if fault.kind not in by_kind and len(by_kind) >= _MAX_REASONS:
            fault = dataclasses.replace(fault, kind=_OTHER, reason=_OTHER)
        earlier = by_kind.get(fault.kind)
        if earlier is not None:
            # The rows of large data are met in a random order.
            first = min(earlier, fault, key=lambda x: _rank_place(x.places[0]))
            places = sorted([*earlier.places, *fault.places], key=_rank_place)[:MAX_PLACES]
            fault = dataclasses.replace(first, places=(*places,), count=earlier.count + fault.count)
        by_kind[fault.kind] = fault

    def extend(self, faults: Iterable[Fault]) -> None:
        """Count the rows of all these faults."""
        for fault in faults:
            self.add(fault)

    def to_tuple(self) -> tuple[Fault, ...]:
        """Return all faults, in the order in which their files and reasons were met."""
        return tuple(fault for by_kind in self._by_file.values() for fault in by_kind.values())

    def list_left_out(self) -> list[LeftOut]:
        """Return an entry for each file and reason."""
        return [LeftOut(x.path, x.reason, x.count, x.places) for x in self.to_tuple()]

    def check(self, other_rows: Mapping[str, int], tried: Tried = Tried.ALL) -> None:
        """Raise TooManyUnusableError if a file has too many unusable rows, or nothing else.

        ``other_rows`` has, for each file, the number of its rows that are not counted here.
        """
        share = _MAX_SHARE_SO_FAR if tried is Tried.FIRST else _MAX_SHARE
        for path, by_kind in self._by_file.items():
            faults = sorted(by_kind.values(), key=lambda fault: -fault.count)
            count = sum(fault.count for fault in faults)
            total = count + other_rows.get(path, 0)
            is_empty = count == total and tried is not Tried.DRAWN
            if is_empty or count > max(_MAX_ROWS, share * total):
                raise TooManyUnusableError(_describe_refusal(faults, count, total, tried))


def _rank_place(place: str) -> list[int]:
    return [*map(int, re.findall(r"[0-9]{1,18}", place))]


def _describe_refusal(faults: list[Fault], count: int, total: int, tried: Tried) -> str:
    """Name the most frequent reason with its first row, and then the size of the damage."""
    first, *others = faults
    line = f"{first.path} {first.places[0]}".rstrip() + f": {first.reason}"
    if total == 1:
        return line
    share = tried.value.format(count="none" if count == total else f"{count:,}", total=f"{total:,}")
    if count == total:
        line += f"; {share.removeprefix('at least ')} can be used"
    else:
        line += f"; {share} can't be used, and at most {100 * _MAX_SHARE:g} % are left out"
    for fault in others[: MAX_PLACES - 1]:
        line += f"; {fault.places[0]}: {fault.reason}"
    return line
