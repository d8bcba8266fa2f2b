"""Keeps the records that are validated or tested on out of those that are trained on."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from thinwire.data.record import RecordList
from thinwire.data.splits import part_of
from thinwire.data.stored import StoredRecords, keys_of
from thinwire.data.table import LeftOut


def removed(
    train: RecordList | StoredRecords, held: Iterable[RecordList | StoredRecords]
) -> list[LeftOut] | None:
    """Take the records of ``held`` out of ``train``; if that would leave none, return None instead.

    A file with such records that is not called ``train`` is probably the whole data set. Its copies
    of records in a file that is called so are taken out too.
    """
    others = [keys_of(part) for part in held]
    if not others or not (leaks := np.isin(keys := keys_of(train), np.concatenate(others))).any():
        return []
    if leaks.all():
        return None
    paths, files = train.files()
    is_named = np.array([part_of(path.rpartition("/")[2]) == "train" for path in paths])[files]
    copies = np.isin(files, files[leaks]) & ~is_named & ~leaks & np.isin(keys, keys[is_named])
    train.keep(~(leaks | copies))
    reasons = {"also validated or tested on": leaks, "also in the file to train on": copies}
    return [
        LeftOut(paths[file], why, int(count))
        for why, rows in reasons.items()
        for file, count in zip(*np.unique(files[rows], return_counts=True), strict=True)
    ]
