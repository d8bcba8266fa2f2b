"""Reads JSON: rows one after another, with or without a list around them, or in a larger object."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from thinwire.app.data import column_names, conversations, encodings, grid, limits, splits
from thinwire.app.data.broken_rows import BrokenRow, take_intact
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.files import File
from thinwire.app.data.json_values import iter_values
from thinwire.app.data.table import Row, Table
from thinwire.utils.errors import DataError

SAMPLE = 1000  # rows that are searched for columns
_SPEAKERS = frozenset({"role", "from", "speaker", "author"})
_LINES = (".jsonl", ".ndjson")
_LONGEST_STRAY = 1 << 20  # characters
_FIRST = 4  # values
_NO_OBJECT = 'is not a JSON object like {"text": "…"}'


class EmptyError(DataError):
    """A file with an empty list."""


def looks_like_json(file: File) -> bool:
    """Return whether a text begins with JSON objects, rather than with prose in brackets."""
    try:
        first = [value for _, value in itertools.islice(iter_values(file), 1, _FIRST)]
    except DataError:
        return False
    return bool(first) and all(type(value) is dict for value in first)  # A BrokenRow is none.


def has_broken_start(table: Table) -> bool:
    """Return whether one of the rows that are searched for columns could not be parsed."""
    return any(isinstance(row, BrokenRow) for _, row in itertools.islice(table.rows(), SAMPLE))


def read(file: File, has_texts: bool = True) -> list[Table]:
    """Return the tables in a file; several where it has a list of rows for each split.

    With ``has_texts``, the usual keys of texts and of chats' ids show that an object is a row.
    """
    try:
        return _read_values(file, has_texts, enter=True)
    except DataError:
        if not _has_stray_first_line(file):
            raise
    return _read_values(file, has_texts, enter=False)


def _has_stray_first_line(file: File) -> bool:
    """Return whether lines of objects follow one that only seems to begin a list around them."""
    with encodings.open_text(file) as text:
        first = text.readline(_LONGEST_STRAY).strip()
        second = text.readline(_LONGEST_STRAY).strip()
    is_closed = first.startswith("[") and first.count("[") <= first.count("]")
    has_rows = "{" in first  # They would all be left out as one.
    return is_closed and not has_rows and second.startswith("{") and second.endswith("}")


def _read_values(file: File, has_texts: bool, enter: bool) -> list[Table]:
    values = iter_values(file, enter)
    with_list = next(values)[1]
    start = next(values, None)
    if start is None:
        raise EmptyError(f"{file.name} has no records")
    first: tuple[str, Any] = take_intact(file.name, itertools.chain([start], values), 1)[0]
    if with_list and isinstance(first[1], list):
        following = [*itertools.islice(values, 2)]
        if following and all(type(value) is dict for _, value in following):
            first = following[0]  # The list is a stray one among objects.
    form = "json" if with_list else "jsonl"
    keys = []
    if has_texts and isinstance(first[1], dict):
        keys = [*map(fold_name, first[1])]
    has_ids = any(map(column_names.is_chat_id, keys))
    if with_list and conversations.is_message(first[1]) and not has_ids:  # one list a conversation
        return [_read_lists(file.name, form, lambda: iter_values(file, enter=False))]
    if with_list and isinstance(first[1], list):
        return [_read_lists(file.name, form, lambda: iter_values(file))]
    is_row = file.ending in _LINES and any(key in column_names.CONTENTS for key in keys)
    if not with_list and isinstance(first[1], dict) and not is_row:
        second = next(values, None)
        if second is None and first[1] is start[1]:
            return _read_object(file, first[1])
        if file.ending not in _LINES:  # One object beside garbage is not a file of lines.
            take_intact(file.name, itertools.chain([second or start], values), 1)

    def rows() -> Iterator[Row]:
        for where, value in itertools.islice(iter_values(file, enter), 1, None):
            if isinstance(value, str):
                value = {"text": value}
            yield where, value if isinstance(value, dict) else BrokenRow(_NO_OBJECT)

    return [_make_table(file.name, form, rows)]


def _read_lists(
    name: str, form: str, values: Callable[[], Iterator[tuple[str, Any]]], part: str | None = None
) -> Table:
    """A table whose rows are lists: of the messages of a conversation, or of cells, perhaps below
    a header. ``values``: as ``iter_values`` gives them."""

    def lists() -> Iterator[tuple[str, Any]]:
        for where, value in itertools.islice(values(), 1, None):
            if not isinstance(value, list | BrokenRow):
                value = BrokenRow("is not a list like the rows above")
            yield where, value

    def chats() -> Iterator[Row]:
        for where, value in lists():
            yield where, value if isinstance(value, BrokenRow) else {"messages": value}

    sample: list[Any] = [value for _, value in take_intact(name, lists(), SAMPLE)]
    if sample[0] and conversations.is_message(sample[0][0]):
        return _make_table(name, form, chats, part)
    header = grid.find_header(sample)
    if header is None:
        raise DataError(f"{name} has no records")

    def rows() -> Iterator[Row]:
        above = header.first
        for where, cells in lists():
            if isinstance(cells, BrokenRow):
                yield where, cells
            elif above:
                above -= 1
            elif (row := header.values(cells)) is not None:
                yield where, row

    return Table(name, form, header.names, rows, part, notes=header.notes)


def _make_table(
    name: str, form: str, rows: Any, part: str | None = None, notes: tuple[str, ...] = ()
) -> Table:
    """Return a table whose columns are the keys of its first rows; gaps are None."""
    empty = dict.fromkeys(key for _, row in take_intact(name, rows(), SAMPLE) for key in row)
    limits.check_columns(name, len(empty))

    def fill_rows() -> Iterator[Row]:
        for where, row in rows():
            if len(row) == len(empty) or isinstance(row, BrokenRow):
                yield where, row
            else:
                yield where, {**empty, **row}

    return Table(name, form, tuple(empty), fill_rows, part, notes=notes)


def _read_object(file: File, value: dict[str, Any], part: str | None = None) -> list[Table]:
    """Return the tables in a file that is one object, or in its member for the split ``part``."""
    if value and all(
        splits.find_split(key) and isinstance(value[key], list | dict) for key in value
    ):
        inside = {key: {"": v} if isinstance(v, list) else v for key, v in value.items()}
        return [table for key, inner in inside.items() for table in _read_object(file, inner, key)]
    is_chat = any(isinstance(inner, list) and _are_messages(inner) for inner in value.values())
    lists = {} if is_chat else {key: rows for key, rows in value.items() if _are_rows(rows)}
    if not lists and file.ending not in _LINES and (inner := _find_wrapper(value)):
        return _read_object(file, inner, part)
    if len(value) == 1:
        lists |= {key: rows for key, rows in value.items() if _are_cells(rows)}
    if not lists and not is_chat and file.ending not in _LINES:
        lists = _find_damaged_rows(value)
    if len(lists) > 1:
        raise DataError(
            f"{file.name} has several lists of records: {', '.join(lists)}; save each as a file"
        )
    notes: tuple[str, ...] = ()
    form = "json"
    if lists:
        [(key, records)] = lists.items()
        notes = (f"the records are under '{key}'",) if key else ()
    elif file.ending in _LINES:
        form, records = "jsonl", [value]
    else:
        records = _transpose(value) or [value]
    place = "line" if form == "jsonl" else "row"
    rows = [(f"{place} {number}", record) for number, record in enumerate(records, 1)]
    if isinstance(records[0], list):
        table = _read_lists(file.name, form, lambda: iter([("", None), *rows]), part)
    else:
        table = _make_table(file.name, form, lambda: iter(rows), part, notes)
    beside = [name for name in value if name not in lists] if lists else []
    table.omitted.update({name: f"the key '{name}' beside the records" for name in beside})
    return [table]


def _are_rows(value: Any) -> bool:
    """Return whether it is a list of records; the messages of one conversation are none."""
    are_objects = isinstance(value, list) and all(isinstance(record, dict) for record in value)
    return are_objects and bool(value) and not _are_messages(value)


def _find_damaged_rows(value: dict[str, Any]) -> dict[str, list[dict[str, Any]]]:
    """Return the only list in ``value`` by its key, if most of its items are records."""
    keys = [key for key, inner in value.items() if isinstance(inner, list)]
    if len(keys) != 1 or any(fold_name(key) in column_names.CONTENTS for key in value):
        return {}
    items = value[keys[0]]
    objects = [item for item in items if isinstance(item, dict)]
    # A list of conversations is read as a column, which may have gaps.
    if 2 * len(objects) <= len(items) or conversations.is_conversation(objects[0]):
        return {}
    return {keys[0]: [x if isinstance(x, dict) else BrokenRow(_NO_OBJECT) for x in items]}


def _find_wrapper(value: dict[str, Any]) -> dict[str, Any] | None:
    """Return the only object in ``value``, if it has a list of records."""
    inside = [inner for inner in value.values() if isinstance(inner, dict)]
    return inside[0] if len(inside) == 1 and any(map(_are_rows, inside[0].values())) else None


def _are_cells(value: Any) -> bool:
    """Return whether it is a list of rows of cells, or of conversations."""
    return (
        isinstance(value, list)
        and bool(value)
        and all(isinstance(row, list) and len(row) > 1 for row in value)
    )


def _are_messages(value: list[Any]) -> bool:
    return any(isinstance(message, dict) and _SPEAKERS & message.keys() for message in value)


def _transpose(value: Mapping[str, Any]) -> list[dict[str, Any]] | None:
    """Return the records of an object with a list, or an object by row numbers, for each column.

    pandas writes these two, and one with ``columns`` and ``data``, and one by row numbers.
    """
    columns = list(value.values())
    if value.keys() >= {"columns", "data"} and isinstance(value["data"], list):
        return [dict(zip(value["columns"], row, strict=True)) for row in value["data"]]
    if any(isinstance(column, list) and _are_messages(column) for column in columns):
        return None
    if columns and all(isinstance(column, list) for column in columns):
        if len({len(column) for column in columns}) == 1:
            return [dict(zip(value, row, strict=True)) for row in zip(*columns, strict=True)]
    elif columns and all(isinstance(column, dict) for column in columns):
        if not all(key.isdecimal() for column in columns for key in column):
            return columns
        keys = dict.fromkeys(key for column in columns for key in column)
        return [{name: value[name].get(key) for name in value} for key in keys]
    return None
