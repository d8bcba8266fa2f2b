"""Picks some rows from all over a table, at almost no cost for the others."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any

from thinwire.app.data import image_values

OBJECTS = "objects"  # the column in which ms-swift has the values of these marks
_BOX_MARK = re.compile("<bbox>|<ref-object>")
_MOST = 128  # rows
_RANGE = 1 << 32
#: Multiples of the golden ratio spread evenly, and don't follow a pattern in the rows.
_STEP = 0x9E3779B9


@dataclasses.dataclass(frozen=True)
class Pick:
    """A row that has become a record, with only the beginnings of its embedded images."""

    place: str
    row: Mapping[str, Any]
    has_images: bool


class RowPicks:
    """Keeps up to 128 rows, which are spread evenly over those that it is offered.

    Attributes:
        first_box: The place of a row that has the mark of a box beside ``OBJECTS``.
    """

    def __init__(self) -> None:
        self._picks: dict[int, Pick] = {}  # by their ranks, of which the lowest are kept
        self._bound = _RANGE
        self._count = 0
        self.first_box: str | None = None

    def to_list(self) -> list[Pick]:
        """Return the picked rows in their order."""
        return [*self._picks.values()]

    def add(self, place: str, row: Mapping[str, Any], has_images: bool) -> None:
        """Offer the next row."""
        self._look_for_box(place, row)  # It is a fault even if few rows have one.
        rank = self._count * _STEP % _RANGE
        self._count += 1
        if rank < self._bound:
            self._keep(rank, Pick(place, image_values.abridge(row), has_images))

    def _look_for_box(self, place: str, row: Mapping[str, Any]) -> None:
        if self.first_box is None and row.get(OBJECTS):
            cells = [cell for name, cell in row.items() if name != OBJECTS]
            if _BOX_MARK.search(str(image_values.abridge(cells))):
                self.first_box = place

    def _keep(self, rank: int, pick: Pick) -> None:
        self._picks[rank] = pick
        if len(self._picks) > _MOST:
            self._bound //= 2
            self._picks = {at: kept for at, kept in self._picks.items() if at < self._bound}
