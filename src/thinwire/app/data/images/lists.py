"""Finds the classes of images that are not in class folders.

The classes may be in a table beside the images, such as the ``metadata.csv`` of the datasets
library or Kaggle's ``train.csv``, or in file names such as ``cat.7.jpg``.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePosixPath
from typing import Any

from thinwire.app.data import columns, files, labels, places, tables
from thinwire.app.data.broken_rows import BrokenRow, take_intact
from thinwire.app.data.files import File, LeftOver
from thinwire.app.data.images.image_files import PicturePart, Pictures, Placed, check_train
from thinwire.app.data.splits import Part, find_split
from thinwire.app.data.table import Table
from thinwire.app.data.unusable import Faults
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
    claims: list[_Claim] = []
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
            own = find_split(str(row[parts])) if parts else None
            file = index.file(row[column], own or named, table.path)
            name = labels.to_text(row[classes], names)
            if file is None or name is None:
                why = "no picture" if file is None else "no label"
                left.add(f"{table.path} {row[column]}", why)
                continue
            part = file.part or own or folders[file.name] or named or "train"
            length = _count_shared_folders(row[column], file)
            claims.append(_Claim(table.path, str(row[column]), length, name, part, file))
    kept: dict[Part, dict[str, tuple[str, File]]] = defaultdict(dict)
    for claim in _settle_claims(claims, left):
        kept[claim.part].setdefault(claim.file.name, (claim.label, claim.file))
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
    matches = (index.match(row.get(column)) for row in rows)
    return [*{files[0].name: files[0] for files in matches if files}.values()]


@dataclasses.dataclass(frozen=True)
class _Claim:
    """A row that gives an image a class. ``length`` counts the folders that both paths end with."""

    table: str
    written: str
    length: int
    label: str
    part: Part
    file: File


def _settle_claims(claims: Sequence[_Claim], left: LeftOver) -> Iterator[_Claim]:
    """Yield the claims whose paths match their images best. Raises DataError for a tie."""
    best: dict[str, _Claim] = {}
    for claim in claims:
        if claim.length > best.setdefault(claim.file.name, claim).length:
            best[claim.file.name] = claim
    for claim in claims:
        winner = best[claim.file.name]
        folders = _split_cell(claim.written.lower())[:-1]
        if claim.length < winner.length:
            left.add(f"{claim.table} {claim.written}", "no picture")
        elif claim.label == winner.label or folders == _split_cell(winner.written.lower())[:-1]:
            yield claim
        else:
            raise DataError(
                f"{claim.table}: both {winner.written} and {claim.written} could be "
                f"{claim.file.name}; write the paths from the table's folder"
            )


def _split_cell(value: object) -> list[str]:
    """Return the folders and the name in a path, which may come from Windows."""
    *folders, name = _SEPARATORS.split(str(value).strip())
    return [*(folder for folder in folders if folder not in ("", ".", "..")), name]


def _count_shared_folders(value: object, file: File) -> int:
    """Return how many folders at the end of a path in a cell are those of a file."""
    written = reversed(_split_cell(str(value).lower())[:-1])
    actual = reversed(file.name.lower().split("/")[:-1])
    pairs = zip(written, actual, strict=False)
    return sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs))


class _Index:
    """Finds an image by its name in a table: a path, or a file name with or without its ending."""

    def __init__(self, pictures: Iterable[File]) -> None:
        self._files = defaultdict[str, list[File]](list)
        for file in pictures:
            place = PurePosixPath(file.name.lower())
            for name in {place.name, place.stem}:
                self._files[name].append(file)

    def match(self, value: object) -> list[File]:
        """Return the images with the name in a cell that share the longest end of its path."""
        if not isinstance(value, str | int):
            return []
        named = self._files.get(_split_cell(value)[-1].lower(), [])
        if len(named) < 2:
            return named
        lengths = [_count_shared_folders(value, file) for file in named]
        longest = max(lengths)
        return [file for file, length in zip(named, lengths, strict=True) if length == longest]

    def file(self, value: object, part: Part | None, table: str) -> File | None:
        """Return the image that a cell of ``table`` names. Raises DataError for a tie.

        Among those that match equally, the one in the split ``part`` is preferred, then the one
        at that path from the table's folder, and then the one with the same capitals.
        """
        files = self.match(value)
        if len(files) < 2:
            return files[0] if files else None
        written = _split_cell(value)
        whole = "/".join([*table.split("/")[:-1], *written]).lower()
        in_split = [x for x in files if part and part in map(find_split, x.name.split("/")[:-1])]
        files = in_split or files
        beside = [x for x in files if whole in (x.name.lower(), x.name.lower().rpartition(".")[0])]
        if part and not (in_split or beside or _count_shared_folders(value, files[0])):
            return None  # They are the images of other splits.
        files = beside or files
        files = [x for x in files if f"/{x.name}".endswith("/" + "/".join(written))] or files
        if len(files) > 1:
            raise DataError(
                f"{table}: {value} could be {files[0].name} or {files[1].name}; write the paths "
                "from the table's folder"
            )
        return files[0]
