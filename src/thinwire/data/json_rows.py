"""Reads JSON: rows one after another, with or without a list around them, or in a larger object."""

from __future__ import annotations

import dataclasses
import functools
import io
import itertools
import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from thinwire.data import column_names, conversations, encodings, grid, limits, splits
from thinwire.data.columns import fold_name
from thinwire.data.files import File
from thinwire.data.rules import RULES, switches
from thinwire.data.table import Row, Table
from thinwire.utils.errors import DataError

_CHUNK = 1 << 20  # characters
_BLOCK = 1 << 23  # bytes
_SAMPLE = 1000  # rows that are searched for columns
_BETWEEN = re.compile(r"[\s,]*")
_SPEAKERS = frozenset({"role", "from", "speaker", "author"})
_LINES = (".jsonl", ".ndjson")
_FIRST = 4  # values
_SHOWN = 20  # characters
_MARGIN = 16  # characters at the end of a chunk in which a word or an escape may be cut off


class EmptyError(DataError):
    """A file with an empty list."""


def looks_like_json(file: File, encoding: str) -> bool:
    """Return whether a text begins with JSON objects, rather than with prose in brackets."""
    try:
        first = [value for _, value in itertools.islice(_iter_values(file, encoding), 1, _FIRST)]
    except DataError:
        return False
    return bool(first) and all(isinstance(value, dict) for value in first)


def read(file: File, encoding: str, rules: int = RULES) -> list[Table]:
    """Return the tables in a file; several where it has a list of rows for each split."""
    values = _iter_values(file, encoding)
    with_list = next(values)[1]
    first = next(values, None)
    if first is None:
        raise EmptyError(f"{file.name} has no records")
    form = "json" if with_list else "jsonl"
    keys = []
    if isinstance(first[1], dict) and switches(rules).converts_chat_forms:
        keys = [*map(fold_name, first[1])]
    has_ids = any(map(column_names.is_chat_id, keys))
    if with_list and conversations.is_message(first[1]) and not has_ids:  # one list a conversation
        return [_read_lists(file.name, form, lambda: _iter_values(file, encoding, enter=False))]
    if with_list and isinstance(first[1], list):
        return [_read_lists(file.name, form, lambda: _iter_values(file, encoding))]
    is_row = file.ending in _LINES and any(key in column_names.CONTENTS for key in keys)
    if not with_list and isinstance(first[1], dict) and not is_row and next(values, None) is None:
        return _read_object(file, first[1])

    def rows() -> Iterator[Row]:
        for where, value in itertools.islice(_iter_values(file, encoding), 1, None):
            if isinstance(value, str):
                value = {"text": value}
            if not isinstance(value, dict):
                raise DataError(f'{file.name} {where} is not a JSON object like {{"text": "…"}}')
            yield where, value

    blocks = None
    if not with_list and encoding.startswith("utf-8") and switches(rules).copies_json_blocks:
        blocks = functools.partial(_iter_blocks, file)
    return [dataclasses.replace(_make_table(file.name, form, rows), blocks=blocks)]


def _iter_blocks(file: File) -> Iterator[bytes]:
    with file.open() as stream:
        while block := stream.read(_BLOCK):
            yield block + stream.readline(limits.LONGEST_ROW)


def _read_lists(
    name: str, form: str, values: Callable[[], Iterator[tuple[str, Any]]], part: str | None = None
) -> Table:
    """A table whose rows are lists: of the messages of a conversation, or of cells, perhaps below
    a header. ``values``: as ``_iter_values`` gives them."""

    def lists() -> Iterator[tuple[str, list[Any]]]:
        for where, value in itertools.islice(values(), 1, None):
            if not isinstance(value, list):
                raise DataError(f"{name} {where} is not a list like the rows above")
            yield where, value

    sample = [value for _, value in itertools.islice(lists(), _SAMPLE)]
    if sample[0] and conversations.is_message(sample[0][0]):
        return _make_table(name, form, lambda: ((w, {"messages": v}) for w, v in lists()), part)
    header = grid.find_header(sample)
    if header is None:
        raise DataError(f"{name} has no records")

    def rows() -> Iterator[Row]:
        for where, cells in itertools.islice(lists(), header.first, None):
            if (row := header.values(cells, f"{name} {where}")) is not None:
                yield where, row

    return Table(name, form, header.names, rows, part, notes=header.notes)


def _make_table(
    name: str, form: str, rows: Any, part: str | None = None, notes: tuple[str, ...] = ()
) -> Table:
    """Return a table whose columns are the keys of its first rows; gaps are None."""
    empty = dict.fromkeys(key for _, row in itertools.islice(rows(), _SAMPLE) for key in row)
    limits.check_columns(name, len(empty))

    def fill_rows() -> Iterator[Row]:
        for where, row in rows():
            yield where, row if len(row) == len(empty) else {**empty, **row}

    return Table(name, form, tuple(empty), fill_rows, part, notes=notes)


def _iter_values(file: File, encoding: str, enter: bool = True) -> Iterator[tuple[str, Any]]:
    """First whether a list is around the values, then each with the line where it begins.

    Commas between them are as good as line ends, since people have both, and so are the ends of
    lists in files that were joined. ``enter``: a list is around the values, and not one of them.
    """
    with encodings.open_text(file, encoding) as stream:
        text = _Text(stream, file.name)
        in_list = enter and text.next() == "["
        yield "", in_list
        if in_list:
            text.at += 1
        while character := text.next():
            where = f"line {text.line}"
            if not in_list or character != "]":
                yield where, text.value()
                continue
            text.at += 1
            if not (character := text.next()):
                return
            if character != "[":
                raise DataError(f"{file.name} line {text.line} goes on after the end of its list")
            text.at += 1
        if in_list:
            raise DataError(f"{file.name} ends within its list: fetch it again")


class _Text:
    """A text with one JSON value after another, of which a part at a time is in memory."""

    def __init__(self, stream: io.TextIOWrapper, name: str) -> None:
        self._stream, self._name = stream, name
        self._buffer = ""
        self._decode = json.JSONDecoder().raw_decode
        self.at, self.line = 0, 1

    def next(self) -> str:
        """Return the first character of the next value, or what ends the list; empty at the end."""
        while True:
            match = _BETWEEN.match(self._buffer, self.at)
            assert match is not None
            self._advance(match.end())
            if self.at < len(self._buffer):
                return self._buffer[self.at]
            if not self._read_on():
                return ""

    def value(self) -> Any:
        """Return the value that begins here."""
        while True:
            try:
                value, end = self._decode(self._buffer, self.at)
            except RecursionError:
                raise DataError(f"{self._name} line {self.line} is nested too deep") from None
            except json.JSONDecodeError as error:
                # The json module has one class for all errors, so only their texts tell them apart.
                is_cut = error.msg.startswith("Unterminated")
                if (is_cut or error.pos > len(self._buffer) - _MARGIN) and self._read_on():
                    continue
                self._advance(error.pos)
                reason = error.msg.removesuffix(" at")
                if reason == "Invalid control character" and self._buffer[self.at] in "\r\n":
                    reason = "a text does not end before the line does"
                there = self._buffer[self.at : self.at + _SHOWN].partition("\n")[0]
                raise DataError(
                    f"{self._name} line {self.line} is not valid JSON: {reason}"
                    + (f", not {there!r}" if there and error.msg.startswith("Expecting") else "")
                ) from None
            if end > len(self._buffer) - _MARGIN and self._read_on():
                continue  # a number may go on
            self._advance(end)
            return value

    def _advance(self, to: int) -> None:
        self.line += self._buffer.count("\n", self.at, to)
        self.at = to

    def _read_on(self) -> bool:
        """Add as much as is left, so that a long value is not begun too often."""
        left = len(self._buffer) - self.at
        if left > limits.LONGEST_ROW:
            raise limits.too_long(f"the JSON value in {self._name} line {self.line}")
        more = self._stream.read(max(_CHUNK, left))
        if more:
            self._buffer, self.at = self._buffer[self.at :] + more, 0
        return bool(more)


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
