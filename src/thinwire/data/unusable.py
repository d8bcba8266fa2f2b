"""The one rule for rows that can't be used: they are left out and named, unless they are many."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from thinwire.data.table import LeftOut
from thinwire.utils.console.words import listed
from thinwire.utils.errors import DataError

#: A file is refused if more than this share of its rows, and more than so many, are unusable.
_MAX_SHARE = 0.05
_MAX_ROWS = 3
_MAX_SHARE_SO_FAR = 0.5  # of a file's beginning, since unusable rows may stand together
MAX_PLACES = 3  # that are named for one reason
_MAX_REASONS = 12  # of a file; a template may put a row's own words into its message
_OTHER = "other reasons"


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


def name_rows(path: str, places: Sequence[str], count: int) -> str:
    """Return a file with the places of the first of ``count`` rows, if these are known."""
    if not places:
        return path
    others = ["others"] if count > len(places) else []
    return f"{path} {listed([*places, *others])}".rstrip()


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
            places = (*earlier.places, *fault.places)[:MAX_PLACES]
            fault = dataclasses.replace(earlier, places=places, count=earlier.count + fault.count)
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
        return [LeftOut(fault.where, fault.reason, fault.count) for fault in self.to_tuple()]

    def check(self, other_rows: Mapping[str, int], is_whole: bool = True) -> None:
        """Raise TooManyUnusableError if a file has too many unusable rows, or nothing else.

        ``other_rows`` has, for each file, the number of its rows that are not counted here.
        Without ``is_whole``, only the first rows were read, and most of them must be unusable.
        """
        share = _MAX_SHARE if is_whole else _MAX_SHARE_SO_FAR
        for path, by_kind in self._by_file.items():
            faults = sorted(by_kind.values(), key=lambda fault: -fault.count)
            count = sum(fault.count for fault in faults)
            total = count + other_rows.get(path, 0)
            if count == total or count > max(_MAX_ROWS, share * total):
                raise TooManyUnusableError(_describe_refusal(faults, count, total, is_whole))


def _describe_refusal(faults: list[Fault], count: int, total: int, is_whole: bool) -> str:
    """Name the most frequent reason with its first row, and then the size of the damage."""
    first, *others = faults
    line = f"{first.path} {first.places[0]}".rstrip() + f": {first.reason}"
    if total == 1:
        return line
    rows = f"its {total:,} rows" if is_whole else f"its first {total:,} rows"
    share = f"none of {rows}" if count == total else f"{count:,} of {rows}"
    verb = "can" if count == total else "can't"
    line += f"; {share} {verb} be used"
    if count < total:
        line += f", and at most {100 * _MAX_SHARE:g} % are left out"
    for fault in others[: MAX_PLACES - 1]:
        line += f"; {fault.places[0]}: {fault.reason}"
    return line
