"""Finds the classes of images that are not in class folders.

The classes may be in a table beside the images, such as the ``metadata.csv`` of the datasets
library or Kaggle's ``train.csv``, or in file names such as ``cat.7.jpg``.
"""

from __future__ import annotations

import dataclasses
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePosixPath
from typing import Any

from thinwire.data import columns, files, labels, places, tables
from thinwire.data.broken_rows import BrokenRow, take_intact
from thinwire.data.files import File, LeftOver
from thinwire.data.images.image_files import PicturePart, Pictures, Placed, check_train
from thinwire.data.splits import Part, find_split
from thinwire.data.table import Table
from thinwire.data.unusable import Faults
from thinwire.utils.errors import DataError

_HEAD = 200  # rows by which columns are recognised
_FILE = "file_name"  # where the datasets library has it
_ENDINGS = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".ndjson", ".parquet", ".xlsx")
_EXAMPLE = re.compile(r"(sample_?)?submission.*", re.IGNORECASE)  # has made-up classes
_NUMBERED = re.compile(r"(.*[^\W\d_])[\W_]*\d+[\W\d_]*")  # a name and a number
_CAMERAS = re.compile(
    r"(img|image|dsc\w?|dscn|pict?|picture|photo|pxl|dji|gopr|mvi|scan|frame|screen ?shot)\b.*",
    re.IGNORECASE,
)
_SEPARATORS = re.compile(r"[/\\]+")


def has_metadata(beside: Iterable[File]) -> bool:
    """Return whether a ``metadata.*`` label file exists. It takes precedence over folder names."""
    return any(_get_stem(file) == "metadata" and file.ending in _ENDINGS for file in beside)


def find(
    path: str,
    found: Sequence[Placed],
    beside: Iterable[File],
    label: str | None,
    left: LeftOver,
    rules: int,
) -> Pictures | None:
    """Return the images with the classes that a table ``beside`` them names, or None.

    ``label`` is the column with the classes, or None to detect it. An image's split comes from its
    row, else from its folder, else from the name of the table.
    """
    index, folders = _Index(file for _, file in found), _find_splits(found, rules)
    kept: dict[Part, dict[str, tuple[str, File]]] = defaultdict(dict)
    used: dict[str, None] = {}
    sources: set[str] = set()
    lists, root = [*_iter_tables(beside, left)], files.get_roots(path, rules)
    by_name = places.assign_tables([places.split_below(table.path, root) for table in lists], rules)
    for table, named in zip(lists, by_name, strict=True):
        rows = [row for _, row in take_intact(table.path, table.rows(), _HEAD)]
        column = _find_file_column(table, rows, index)
        if column is None:
            continue
        others = [name for name in table.columns if name != column]
        has_label = label is None or columns.fold_name(label) in map(columns.fold_name, others)
        classes = columns.find_label(others, rows, label, table.path) if has_label else None
        if classes is None:
            left.add(table.path, "no column with classes")
            continue
        used |= dict.fromkeys(table.columns)
        parts = columns.find_split(others, rows)
        sources.update(table.sources)
        names = table.classes.get(classes)
        labelled = [row for row in rows if labels.to_text(row[classes], names) is not None]
        if 2 * len(_list_images(labelled, column, index)) <= len(rows):
            # Without the images that have no label, the column would not be recognised.
            sources.update(*(file.sources for file in _list_images(rows, column, index)))
        for row in _iter_intact_rows(table, left):
            file = index.file(row[column], named)
            name = labels.to_text(row[classes], names)
            if file is None or name is None:
                why = "no picture" if file is None else "no label"
                left.add(f"{table.path} {row[column]}", why)
                continue
            own = parts and find_split(str(row[parts]))
            part = file.part or own or folders[file.name] or named or "train"
            kept[part].setdefault(file.name, (name, file))
    if not kept:
        return None
    check_train(path, kept)
    pictures = _build_splits(kept, found, tuple(used), left)
    # A table is recognised by the images of all splits, also of one that is replaced later.
    train = dataclasses.replace(pictures.parts["train"], sources=pictures.sources | sources)
    return dataclasses.replace(pictures, parts={**pictures.parts, "train": train})


def from_names(found: Sequence[Placed], left: LeftOver, rules: int) -> Pictures | None:
    """Images whose names are that of their class and a number; None where they are not."""
    kept: dict[Part, dict[str, tuple[str, File]]] = defaultdict(dict)
    folders = _find_splits(found, rules)
    for _, file in found:
        part = folders[file.name] or "train"
        if match := _NUMBERED.fullmatch(PurePosixPath(file.name).stem):
            kept[part][file.name] = (match[1], file)
        elif part == "train":
            return None
    counts = Counter(name for name, _ in kept["train"].values())
    if len(counts) < 2 or min(counts.values()) < 2 or any(map(_CAMERAS.fullmatch, counts)):
        return None
    pictures = _build_splits(kept, found, (), left)
    return dataclasses.replace(pictures, notes=("the classes are in the names of the images",))


def _build_splits(
    kept: dict[Part, dict[str, tuple[str, File]]],
    found: Sequence[Placed],
    names: tuple[str, ...],
    left: LeftOver,
) -> Pictures:
    """Build the splits; equal labels become one class."""
    listed = {name for part in kept.values() for name in part}
    for _, file in found:
        if file.name not in listed:
            left.add(file.name, "no label")
    spelled = Counter(label for part in kept.values() for label, _ in part.values())
    same = labels.assign_classes(spelled)
    parts = {part: _build_split(inside.values(), same) for part, inside in kept.items()}
    classes = tuple(labels.sort_names(parts["train"].labels))
    for part, pictures in parts.items():
        if others := {*pictures.labels} - {*classes}:
            raise DataError(f"class '{min(others)}' of the {part} split is not trained on")
    return Pictures(classes, parts, "images", tuple(left), names)


def _build_split(found: Iterable[tuple[str, File]], same: dict[str, str]) -> PicturePart:
    ordered = sorted(found, key=lambda pair: pair[1].name)
    return PicturePart.from_files([(same[label], file) for label, file in ordered])


def _iter_tables(beside: Iterable[File], left: LeftOver) -> Iterator[Table]:
    for file in beside:
        if file.ending in _ENDINGS and not _EXAMPLE.fullmatch(_get_stem(file)):
            yield from tables.read_file(file, left)
        else:
            left.add(file.name, "no picture")


def _iter_intact_rows(table: Table, left: LeftOver) -> Iterator[dict[str, Any]]:
    """Yield the rows that could be parsed. Raises DataError if too many could not."""
    faults = Faults()
    intact = 0
    for place, row in table.rows():
        if isinstance(row, BrokenRow):
            fault = row.leave_out(table.path, place).fault
            faults.add(fault)
            left.add(fault.where, fault.kind)
        else:
            intact += 1
            yield row
    faults.check({table.path: intact})


def _get_stem(file: File) -> str:
    return PurePosixPath(file.name).name.partition(".")[0]


def _find_splits(found: Sequence[Placed], rules: int) -> dict[str, Part | None]:
    """Return the split that the folders of each image name."""
    named = places.assign_tables([place[:-1] for place, _ in found], rules)
    return {file.name: file.part or part for (_, file), part in zip(found, named, strict=True)}


def _find_file_column(table: Table, rows: columns.Rows, index: _Index) -> str | None:
    """Return the column that names the most images, in most of its rows."""
    named = {name: len(_list_images(rows, name, index)) for name in table.columns}
    best = max(named, key=lambda name: (named[name], name == _FILE), default=None)
    return best if best is not None and 2 * named[best] > len(rows) else None


def _list_images(rows: columns.Rows, column: str, index: _Index) -> list[File]:
    """Return the distinct images that a column names."""
    found = (index.file(row.get(column), None) for row in rows)
    return [*{file.name: file for file in found if file}.values()]


class _Index:
    """Finds an image by its name in a table: a path, or a file name with or without its ending."""

    def __init__(self, pictures: Iterable[File]) -> None:
        self._files = defaultdict[str, list[File]](list)
        for file in pictures:
            place = PurePosixPath(file.name.lower())
            for name in {place.name, place.stem}:
                self._files[name].append(file)

    def file(self, value: object, part: Part | None) -> File | None:
        """Return the image that a cell names.

        If several have that name, the one in the named folder is preferred, and then the one in the
        split ``part``.
        """
        if not isinstance(value, str | int):
            return None
        *folders, name = _SEPARATORS.split(str(value).strip().lower())
        found = self._files.get(name, [])
        if len(found) > 1:
            end = "/".join(("", *folders[-1:], name))
            found = [f for f in found if folders and end in f.name.lower()] or [
                f for f in found if part in map(find_split, PurePosixPath(f.name).parts[:-1])
            ]
        return found[0] if found else None
