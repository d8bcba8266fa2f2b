"""Keeps the cells of a few unusable rows from deciding on the columns of a whole table."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable
from typing import Any

from thinwire.app.data import conversations, media_columns
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.columns import Columns, MediaError, Rows
from thinwire.app.data.rows import is_filled


def detect_beside_media(detect: Callable[[Rows], Columns], rows: Rows) -> Columns:
    """Return the columns that ``detect`` finds, with those of unreadable media as ``refused``."""
    try:
        return detect(rows)
    except MediaError as error:
        name = error.column
        cells = [row[name] for row in rows if is_filled(row.get(name))]
        if not any(media_columns.is_medium(fold_name(name), cell) for cell in cells):
            raise  # No single rows are to blame.
        found = detect_beside_media(detect, [{**row, name: None} for row in rows])
        refused = {name: error.reason} | dict(found.refused)
        return dataclasses.replace(found, refused=tuple(refused.items()))


def blank_odd_cells(rows: Rows) -> Rows:
    """Return the rows without the cells that have another type than most of their column."""
    types = [
        {name: _name_type(cell) for name, cell in row.items() if is_filled(cell)} for row in rows
    ]
    filled = Counter(name for of_row in types for name in of_row)
    counts = Counter(pair for of_row in types for pair in of_row.items())
    usual = {name: kind for (name, kind), count in counts.items() if 2 * count > filled[name]}
    blanked = []
    for row, of_row in zip(rows, types, strict=True):
        odd = [name for name, kind in of_row.items() if usual.get(name, kind) != kind]
        odd += [name for name, cell in row.items() if cell in ([], {}) and usual.get(name) == "str"]
        blanked.append({**row, **dict.fromkeys(odd)})
    return blanked


def _name_type(cell: Any) -> str:
    if conversations.is_conversation(cell):
        return "conversation"
    if isinstance(cell, int | float):
        return "number"
    return type(cell).__name__
