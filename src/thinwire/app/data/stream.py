"""Stored texts as one long text, of which any part can be read."""

from __future__ import annotations

import numpy as np

from thinwire.app.data.stored import StoredRecords


class TextStream:
    """The texts of ``records`` one after the other, each followed by ``joint``; places are in
    bytes."""

    def __init__(self, records: StoredRecords, joint: bytes) -> None:
        self.records, self._joint = records, joint
        self._goes_on = records.are_unfinished
        sizes = records.sizes + np.where(self._goes_on, 0, len(joint))
        self.starts = np.concatenate([[0], sizes.cumsum()])

    def __len__(self) -> int:
        return int(self.starts[-1])

    def read(self, first: int, last: int) -> bytes:
        """Return the bytes between two offsets."""
        last = min(last, len(self))
        number = int(np.searchsorted(self.starts, first, "right")) - 1
        parts = []
        while (start := int(self.starts[number])) < last:
            content = self.records.text(number) + (b"" if self._goes_on[number] else self._joint)
            parts.append(content[max(0, first - start) : last - start])
            number += 1
        return b"".join(parts)
