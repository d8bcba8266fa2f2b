"""Finds tables whose images or boxes would not reach a model that sees, whatever their form."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from thinwire.app.data import column_detection, image_values
from thinwire.app.data.broken_rows import UnusableRowError
from thinwire.app.data.images import chat_files
from thinwire.app.data.row_picks import OBJECTS, Pick
from thinwire.app.data.rows import RowReader
from thinwire.utils.console.words import printable
from thinwire.utils.errors import DataError

_TEXT_ALONE = "set --data.max-pixels 0 to train on the text alone"
_ENDING = re.compile(rf"{image_values.ENDING}(?![A-Za-z0-9])")
_EMBEDDED = re.compile(r"data:image/[\w.+-]+;base64,")
#: Signs after which a path may begin within a text.
_BORDER = re.compile(r"""[\s<>"'`|()\[\]{}=,:\uff1a]""")
_MOST_CHARACTERS = 20_000  # of a text that are searched
_LONGEST_PATH = 300  # characters
_MOST_PATHS = 24  # that are looked up for one cell
_MOST_TRIED = 200  # rows with which an option is tried


def describe(reader: RowReader) -> str | None:
    """Return the refusal of a table that was read without the images or boxes of its rows."""
    if not reader.wanted.images:
        return None
    picks = reader.account.picks.to_list()
    refusal = _describe_images(reader, picks) or _describe_boxes(reader)
    return refusal and printable(refusal)


def _describe_images(reader: RowReader, picks: list[Pick]) -> str | None:
    losses: list[tuple[Pick, str]] = []
    others = 0
    for pick in picks:
        column = None if pick.has_images else _find_image_column(pick.row, reader)
        if column is None:
            others += 1
        else:
            losses.append((pick, column))
        if 2 * others >= len(picks):
            break
    if len(losses) <= others:
        return None
    first, column = losses[0]
    remedy = "to train on them, write chats with their paths in a column 'images'"
    if option := _find_option(reader, column):
        remedy = f"to train on them, set --data.text {shlex.quote(option)}"
    return (
        f"{reader.table.path}: most rows have an image that the model would not see, as "
        f"{first.place} has in '{column}'; {remedy}, or {_TEXT_ALONE}"
    )


def _describe_boxes(reader: RowReader) -> str | None:
    place = reader.account.picks.first_box
    if place is None or OBJECTS in reader.columns.used:
        return None
    return (
        f"{reader.table.path} {place}: <bbox> and <ref-object> would be trained as words, since "
        f"the column '{OBJECTS}' is not read; write its values into the messages, or {_TEXT_ALONE}"
    )


def _find_image_column(row: Mapping[str, Any], reader: RowReader) -> str | None:
    """Return the first column in which a row embeds an image, or names one that exists."""
    folders = reader.image_folders
    for name, cell in row.items():
        texts = [*_iter_texts(cell)]
        if any(image_values.is_embedded(text) or _EMBEDDED.search(text) for text in texts):
            return name
        paths = itertools.chain.from_iterable(map(_iter_paths, texts))
        for path in itertools.islice(paths, _MOST_PATHS):
            if chat_files.find_file(path, folders) or chat_files.guess_file(path, folders):
                return name
    return None


def _iter_texts(cell: Any) -> Iterator[str]:
    """Yield the beginning of each text in a cell, however deep it is. Bytes come as base64."""
    rest = [cell]
    while rest:
        match rest.pop():
            case str(text):
                yield text[:_MOST_CHARACTERS]
            case bytes(content):
                yield from image_values.list_sources(content[:_LONGEST_PATH])
            case list(items):
                rest += items
            case dict(fields):
                rest += fields.values()


def _iter_paths(text: str) -> Iterator[str]:
    """Yield the pieces of a text that may be paths of images, which may have blanks."""
    for ending in _ENDING.finditer(text):
        before = text[max(0, ending.start() - _LONGEST_PATH) : ending.start()].rpartition("\n")[2]
        starts = [0, *(border.end() for border in _BORDER.finditer(before))]
        word = before[starts[-1] :]
        if not word.startswith("//"):  # That is the rest of a URL.
            yield from (before[start:] + ending[0] for start in reversed(starts[-6:]))


def _find_option(reader: RowReader, column: str) -> str | None:
    """Return the ``--data.text`` with which the images in a column are read, if a trial works."""
    found = reader.columns
    others = [name for name in (*found.text, found.answer) if name and name != column]
    option = ",".join([column, *others])
    wanted = dataclasses.replace(reader.wanted, text=option)
    table = reader.table
    picks = reader.account.picks.to_list()
    with contextlib.suppress(DataError):
        rows = [pick.row for pick in picks]
        names = [*dict.fromkeys(name for row in rows for name in row)]
        trial = RowReader(
            table, column_detection.detect_columns(names, rows, wanted, table.path), wanted
        )
        # The first rows have embedded images whole, and the picked ones are from all over.
        first_rows = itertools.islice(table.rows(), _MOST_TRIED)
        for place, row in itertools.chain(first_rows, ((x.place, x.row) for x in picks)):
            with contextlib.suppress(UnusableRowError):
                record = trial.record(place, row)
                if record is not None and record.images:
                    return option
    return None
