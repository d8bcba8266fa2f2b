"""Stored texts as one long text, of which any part can be read."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from thinwire.app.data.stored import StoredRecords


class TextStream:
    """The texts of ``records`` one after the other, each followed by ``joint``; places are in
    bytes."""

    def __init__(self, records: StoredRecords, joint: bytes = b"") -> None:
        self.records, self._joint = records, joint
        self._goes_on = records.are_unfinished
        sizes = records.sizes + np.where(self._goes_on, 0, len(joint))
        self.starts = np.concatenate([[0], sizes.cumsum()])

    def __len__(self) -> int:
        return int(self.starts[-1])

    def parts(self, first: int, last: int) -> Iterator[tuple[bytes, bool]]:
        """Yield the bytes of each text between two offsets, and whether the text ends there."""
        last = min(last, len(self))
        number = int(np.searchsorted(self.starts, first, "right")) - 1
        while (start := int(self.starts[number])) < last:
            goes_on = self._goes_on[number]
            content = self.records.text(number) + (b"" if goes_on else self._joint)
            is_whole = self.starts[number + 1] <= last
            yield content[max(0, first - start) : last - start], is_whole and not goes_on
            number += 1

    def read(self, first: int, last: int) -> bytes:
        """Return the bytes between two offsets."""
        return b"".join(content for content, _ in self.parts(first, last))
