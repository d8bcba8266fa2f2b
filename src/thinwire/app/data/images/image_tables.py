"""Finds images in tables, as the datasets library writes them: their files in one column, their
classes in another."""

from __future__ import annotations

import dataclasses
import functools
import io
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from thinwire.app.data import files, labels, places, tables
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.images.image_files import (
    Picture,
    PicturePart,
    Pictures,
    check_train,
    open_image,
)
from thinwire.app.data.splits import Part
from thinwire.app.data.table import LeftOut, Table, unite_sets
from thinwire.utils.errors import DataError

_LABELS = ("label", "labels", "fine label", "class")


def find(path: str, label: str | None, encoding: str | None, validating: bool) -> Pictures | None:
    """Return the images in the tables that ``path`` stands for; None where no column has any.

    ``label``: the column with their classes, None to find it.
    """
    contents = tables.read(path, validating=validating, encoding=encoding)
    root = files.get_roots(path)
    named = places.assign_tables([places.split_below(t.path, root) for t in contents.tables])
    rows_of: dict[Part, list[_Rows]] = {}
    for table, by_name in zip(contents.tables, named, strict=True):
        if rows := _find_rows(table, label):
            is_trained = len(contents.tables) == 1 or table.part == "train"
            part = table.split or (None if is_trained else by_name) or "train"
            rows_of.setdefault(part, []).append(rows)
    if not rows_of:
        return None
    check_train(path, rows_of)
    left_out = list(contents.left_out)
    parts: dict[Part, PicturePart] = {}
    for part, every in rows_of.items():
        read = [label for rows in every for label in rows.labels()]
        kept = [label for label in read if label is not None]
        if len(kept) < len(read):
            left_out.append(LeftOut(f"the {part} split", "no label", len(read) - len(kept)))
        unused = {n: None for r in every for n in r.table.columns if n not in (r.image, r.label)}
        left_out += [LeftOut(f"the column '{n}' of {part}", "not used", len(read)) for n in unused]
        if kept:
            sources = unite_sets(rows.table.sources for rows in every)
            parts[part] = PicturePart(kept, functools.partial(_iter_images, every), sources)
    check_train(path, parts)
    names = next((rows.names for rows in rows_of["train"] if rows.names), None)
    classes = tuple(names or labels.sort_names(parts["train"].labels))
    for part, pictures in parts.items():
        if others := {*pictures.labels} - {*classes}:
            raise DataError(f"{path}: class '{min(others)}' of the {part} split is not trained on")
    columns = dict.fromkeys(name for table in contents.tables for name in table.columns)
    form = contents.tables[0].format
    return Pictures(classes, parts, form, tuple(left_out), tuple(columns))


@dataclasses.dataclass(frozen=True)
class _Rows:
    """The images of a table; ``names``: those of numbered classes."""

    table: Table
    image: str
    label: str
    names: Sequence[str] | None

    def labels(self) -> Iterator[str | None]:
        """Yield the class of each row, None where it has none."""
        for place, row in self.table.rows():
            try:
                yield labels.to_text(row[self.label], self.names)
            except ValueError as error:
                raise DataError(f"{self.table.path} {place}: '{self.label}' {error}") from None


def _iter_images(found: Iterable[_Rows]) -> Iterator[Picture]:
    for rows in found:
        for place, row in rows.table.rows():
            if labels.to_text(row[rows.label], rows.names) is None:
                continue
            where, content = f"{rows.table.path} {place}", _get_bytes(row[rows.image])
            if content is None:
                raise DataError(f"{where}: '{rows.image}' has no image in it")
            yield Picture(where, functools.partial(io.BytesIO, content))


def _get_bytes(value: Any) -> bytes | None:
    """Return the file of an image, as the datasets library stores it, or as bytes alone."""
    value = value.get("bytes") if isinstance(value, dict) else value
    return value if isinstance(value, bytes) else None


def find_image_column(table: Table) -> str | None:
    """Return the column with images, None where a table has none."""
    _, first = next(table.rows(), ("", {}))
    for name, value in first.items():
        if content := _get_bytes(value):
            try:
                with open_image(io.BytesIO(content)):
                    return name
            except DataError:
                raise
            except Exception:  # noqa: BLE001  Pillow raises many kinds for junk
                continue
    return None


def _find_rows(table: Table, given: str | None) -> _Rows | None:
    """Return the columns of a table that has images."""
    image = find_image_column(table)
    if image is None:
        return None
    others = [name for name in table.columns if name != image]
    usual = [name for known in _LABELS for name in others if fold_name(name) == known]
    named = [given] if given in others else [*usual, *(n for n in table.classes if n in others)]
    label = next(iter(named or others), None)
    if label is None or (not named and len(others) > 1) or given not in (None, label):
        shown = ", ".join(others) or "nothing"
        raise DataError(
            f"{table.path} has no column '{given or 'label'}' beside '{image}' but {shown}; name "
            "the one with the classes by --data.label"
        )
    return _Rows(table, image, label, table.classes.get(label))
