"""Copies stored records into arrays for another machine, and back into a folder there."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from thinwire.app.data.stored import StoredRecords
from thinwire.utils.array_file import Spool

_BLOCK = 1 << 23  # bytes that are in memory at a time


def pack_records(records: StoredRecords, spool: Spool) -> None:
    """Add an array for each file of the records' folder, without the texts that were left out."""
    content = np.memmap(records.folder / "content", np.uint8, "r")
    starts = records.rows["start"]
    ends = starts + records.sizes
    is_last = np.append(starts[1:] != ends[:-1], True)  # of a run of adjacent records
    is_first = np.roll(is_last, 1)
    for start, end in zip(starts[is_first].tolist(), ends[is_last].tolist(), strict=True):
        _append_blocks(spool, "content", content[start:end])
        spool.append("content", np.zeros(1, np.uint8))  # ``is_continued`` needs the gap.
    rows = records.rows.copy()
    strides = np.where(is_last, records.sizes + 1, records.sizes)
    rows["start"] = strides.cumsum(dtype=np.int64) - strides
    spool.append("rows", rows.view(np.uint8))
    spool.append("about.json", np.fromfile(records.folder / "about.json", np.uint8))


def unpack_records(arrays: Mapping[str, np.ndarray], scratch: Path | None) -> StoredRecords:
    """Return the records in the arrays of ``pack_records``. Their open file outlives its folder."""
    spool = Spool(scratch)
    for name in ("content", "rows", "about.json"):
        _append_blocks(spool, name, arrays[name])
    return StoredRecords(spool.arrays["rows"].path.parent)


def _append_blocks(spool: Spool, name: str, values: np.ndarray) -> None:
    for start in range(0, len(values), _BLOCK):
        spool.append(name, values[start : start + _BLOCK])
