"""Finds the classes of images that are not in class folders.

The classes may be in a table beside the images, such as the ``metadata.csv`` of the datasets
library or Kaggle's ``train.csv``, or in file names such as ``cat.7.jpg``.

Tables name an image loosely: by a path from any folder, or by a file name with or without its
ending. They are therefore read in three steps:

1. In each table, the columns with the images, the classes and the splits are detected.
2. Each row becomes a claim, which gives a class and a split to the image that it matches best.
3. If several rows claim one image, those whose paths share the most folders with it win.
"""

from __future__ import annotations

import dataclasses
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from thinwire.app.data import column_detection, columns, files, labels, places, tables
from thinwire.app.data.broken_rows import BrokenRow, take_intact
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.files import File, LeftOver
from thinwire.app.data.images.image_files import PicturePart, Pictures, Placed, check_train
from thinwire.app.data.splits import Part, find_split
from thinwire.app.data.table import Table
from thinwire.app.data.unusable import Faults
from thinwire.utils.errors import DataError

_HEAD_ROWS = 200  # The columns of a table are detected from this many rows.
_USUAL_IMAGE_COLUMN = "file_name"  # The datasets library has this name for it.
_TABLE_ENDINGS = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".ndjson", ".parquet", ".xlsx")
#: Kaggle's example of a submission looks like a table of labels, but its classes are made up.
_SAMPLE_SUBMISSION = re.compile(r"(sample_?)?submission.*", re.IGNORECASE)
_NAME_AND_NUMBER = re.compile(r"(.*[^\W\d_])[\W_]*\d+[\W\d_]*")
#: Cameras and scanners also write a name and a number, but that name is no class.
_CAMERA_NAME = re.compile(
    r"(img|image|dsc\w?|dscn|pict?|picture|photo|pxl|dji|gopr|mvi|scan|frame|screen ?shot)\b.*",
    re.IGNORECASE,
)
_PATH_SEPARATORS = re.compile(r"[/\\]+")


class _LabelledImage(NamedTuple):
    label: str
    file: File


#: The images of each split, by the names of their files.
_ImagesBySplit = dict[Part, dict[str, _LabelledImage]]


class _TableColumns(NamedTuple):
    """The columns of a table that name each row's image, its class and its split."""

    image: str
    label: str
    split: str | None


@dataclasses.dataclass(frozen=True)
class _Claim:
    """A row that gives an image a class and a split.

    Attributes:
        cell: The image's path as the row has it.
        num_shared_folders: The number of folders with which both that path and the file's end.
    """

    table_path: str
    cell: str
    num_shared_folders: int
    label: str
    split: Part
    file: File


def has_metadata(other_files: Iterable[File]) -> bool:
    """Return whether a ``metadata.*`` label file exists. It takes precedence over folder names."""
    table_files = (file for file in other_files if file.ending in _TABLE_ENDINGS)
    return any(_get_stem(file) == "metadata" for file in table_files)


def label_by_tables(
    path: str,
    images: Sequence[Placed],
    other_files: Iterable[File],
    label_column: str | None,
    encoding: str | None,
    left_out: LeftOver,
) -> Pictures | None:
    """Return the images with the classes that tables give them, or None if no table does.

    Args:
        path: The value of ``--data.path``.
        images: The image files that were found there.
        other_files: The files beside them, of which some may be tables.
        label_column: The column with the classes, or None to detect it.
        encoding: The value of ``--data.encoding``.
        left_out: Receives the files and rows that are not used.
    """
    index = _ImageIndex(file for _, file in images)
    folder_splits = _find_folder_splits(images)
    all_tables = [*_iter_tables(other_files, encoding, left_out)]
    roots = files.get_roots(path)
    table_places = [places.split_below(table.path, roots) for table in all_tables]
    table_splits = places.assign_tables(table_places)

    claims: list[_Claim] = []
    column_names: dict[str, None] = {}  # an ordered set
    sources: set[str] = set()
    for table, table_split in zip(all_tables, table_splits, strict=True):
        head = [row for _, row in take_intact(table.path, table.rows(), _HEAD_ROWS)]
        table_columns = _detect_table_columns(table, head, index, label_column, left_out)
        if table_columns is None:
            continue
        column_names |= dict.fromkeys(table.columns)
        sources |= _find_sources(table, table_columns, head, index)
        claims += _iter_claims(table, table_columns, table_split, folder_splits, index, left_out)

    by_split: _ImagesBySplit = defaultdict(dict)
    for claim in _settle_claims(claims, left_out):
        by_split[claim.split].setdefault(claim.file.name, _LabelledImage(claim.label, claim.file))
    if not by_split:
        return None
    check_train(path, by_split)
    pictures = _build_splits(by_split, images, tuple(column_names), left_out)
    # A table is recognised by the images of all splits, also of one that is replaced later.
    train = dataclasses.replace(pictures.parts["train"], sources=pictures.sources | sources)
    return dataclasses.replace(pictures, parts={**pictures.parts, "train": train})


def label_by_names(images: Sequence[Placed], left_out: LeftOver) -> Pictures | None:
    """Return the images with the classes in their names, as in ``cat.7.jpg``, or else None."""
    by_split: _ImagesBySplit = defaultdict(dict)
    folder_splits = _find_folder_splits(images)
    for _, file in images:
        split = folder_splits[file.name] or "train"
        match = _NAME_AND_NUMBER.fullmatch(PurePosixPath(file.name).stem)
        if match:
            by_split[split][file.name] = _LabelledImage(match[1], file)
        elif split == "train":  # Only the images of the other splits may lack a class.
            return None
    class_sizes = Counter(image.label for image in by_split["train"].values())
    # The names are taken for classes only if there are several, and each of them recurs.
    if len(class_sizes) < 2 or min(class_sizes.values()) < 2:
        return None
    if any(map(_CAMERA_NAME.fullmatch, class_sizes)):
        return None
    pictures = _build_splits(by_split, images, (), left_out)
    return dataclasses.replace(pictures, notes=("the classes are in the names of the images",))


def _find_folder_splits(images: Sequence[Placed]) -> dict[str, Part | None]:
    """Return the split that its data set or its folders give each image, by the file's name."""
    splits = places.assign_tables([place[:-1] for place, _ in images])
    return {file.name: file.part or split for (_, file), split in zip(images, splits, strict=True)}


def _build_splits(
    by_split: _ImagesBySplit,
    all_images: Sequence[Placed],
    column_names: tuple[str, ...],
    left_out: LeftOver,
) -> Pictures:
    """Build the splits, in which equal labels become one class.

    Raises DataError if a split has a class that the training split lacks.
    """
    labelled_names = {name for images in by_split.values() for name in images}
    for _, file in all_images:
        if file.name not in labelled_names:
            left_out.add(file.name, "no label")
    label_counts = Counter(x.label for images in by_split.values() for x in images.values())
    class_of_label = labels.assign_classes(label_counts)
    splits = {
        name: _build_split(images.values(), class_of_label) for name, images in by_split.items()
    }
    classes = tuple(labels.sort_names(splits["train"].labels))
    for name, split in splits.items():
        untrained = {*split.labels} - {*classes}
        if untrained:
            raise DataError(f"class '{min(untrained)}' of the {name} split is not trained on")
    return Pictures(classes, splits, "images", tuple(left_out), column_names)


def _build_split(images: Iterable[_LabelledImage], class_of_label: dict[str, str]) -> PicturePart:
    ordered = sorted(images, key=lambda image: image.file.name)
    return PicturePart.from_files([(class_of_label[label], file) for label, file in ordered])


# Step 1: the tables and their columns.


def _iter_tables(
    other_files: Iterable[File], encoding: str | None, left_out: LeftOver
) -> Iterator[Table]:
    for file in other_files:
        if file.ending in _TABLE_ENDINGS and not _SAMPLE_SUBMISSION.fullmatch(_get_stem(file)):
            yield from tables.read_labels(file, encoding, left_out)
        else:
            left_out.add(file.name, "no picture")


def _get_stem(file: File) -> str:
    """Return a file's name without any of its endings."""
    return PurePosixPath(file.name).name.partition(".")[0]


def _detect_table_columns(
    table: Table,
    head: columns.Rows,
    index: _ImageIndex,
    label_column: str | None,
    left_out: LeftOver,
) -> _TableColumns | None:
    """Detect the columns from the first rows. Returns None if images or classes are missing."""
    image_column = _find_image_column(table, head, index)
    if image_column is None:
        return None
    others = [name for name in table.columns if name != image_column]
    # A table may lack the column that the user has named, as that of a test split often does.
    if label_column is None or fold_name(label_column) in map(fold_name, others):
        class_column = column_detection.find_label(others, head, label_column, table.path)
        if class_column is not None:
            return _TableColumns(
                image_column, class_column, column_detection.find_split(others, head)
            )
    left_out.add(table.path, "no column with classes")
    return None


def _find_image_column(table: Table, head: columns.Rows, index: _ImageIndex) -> str | None:
    """Return the column that names the most images, if these are more than half its rows."""
    counts = {name: len(_list_images(head, name, index)) for name in table.columns}
    best = max(counts, key=lambda name: (counts[name], name == _USUAL_IMAGE_COLUMN), default=None)
    if best is None or 2 * counts[best] <= len(head):
        return None
    return best


def _list_images(rows: columns.Rows, column: str, index: _ImageIndex) -> list[File]:
    """Return the distinct images that a column names."""
    images: dict[str, File] = {}
    for row in rows:
        matches = index.list_matches(row.get(column))
        if matches:
            images[matches[0].name] = matches[0]
    return [*images.values()]


def _find_sources(
    table: Table, table_columns: _TableColumns, head: columns.Rows, index: _ImageIndex
) -> set[str]:
    """Return the files on disk that it takes to read a table with the same columns again."""
    sources = set(table.sources)
    labelled_rows = [row for row in head if _read_label(table, table_columns, row) is not None]
    if 2 * len(_list_images(labelled_rows, table_columns.image, index)) <= len(head):
        # Without the images that have no label, the column would not be recognised.
        for file in _list_images(head, table_columns.image, index):
            sources |= file.sources
    return sources


# Step 2: the claims of the rows.


def _iter_claims(
    table: Table,
    table_columns: _TableColumns,
    table_split: Part | None,
    folder_splits: Mapping[str, Part | None],
    index: _ImageIndex,
    left_out: LeftOver,
) -> Iterator[_Claim]:
    """Yield a claim for each row that has an image and a label."""
    for row in _iter_intact_rows(table, left_out):
        row_split = None
        if table_columns.split:
            row_split = find_split(str(row[table_columns.split]))
        cell = row[table_columns.image]
        file = index.choose_image(cell, row_split or table_split, table.path)
        label = _read_label(table, table_columns, row)
        if file is None:
            left_out.add(f"{table.path} {cell}", "no picture")
        elif label is None:
            left_out.add(f"{table.path} {cell}", "no label")
        else:
            split = _choose_split(file, row_split, folder_splits[file.name], table_split)
            num_shared = _count_shared_folders(cell, file)
            yield _Claim(table.path, str(cell), num_shared, label, split, file)


def _iter_intact_rows(table: Table, left_out: LeftOver) -> Iterator[dict[str, Any]]:
    """Yield the rows that could be parsed. Raises DataError if too many could not."""
    faults = Faults()
    num_intact = 0
    for place, row in table.rows():
        if isinstance(row, BrokenRow):
            fault = row.leave_out(table.path, place).fault
            faults.add(fault)
            left_out.add(fault.where, fault.kind)
        else:
            num_intact += 1
            yield row
    faults.check({table.path: num_intact})


def _read_label(table: Table, table_columns: _TableColumns, row: Mapping[str, Any]) -> str | None:
    """Return a row's label as a text. A table may have names for the numbers in its column."""
    return labels.to_text(row[table_columns.label], table.classes.get(table_columns.label))


def _choose_split(
    file: File, row_split: Part | None, folder_split: Part | None, table_split: Part | None
) -> Part:
    """Return the split of an image, by the most specific source that names one."""
    if file.part is not None:  # The data set has declared its splits, as a card does.
        return file.part
    if row_split is not None:
        return row_split
    if folder_split is not None:
        return folder_split
    if table_split is not None:  # The table has a name such as test.csv.
        return table_split
    return "train"


# Step 3: several claims on one image.


def _settle_claims(claims: Sequence[_Claim], left_out: LeftOver) -> Iterator[_Claim]:
    """Yield the claims whose paths match their images best. Raises DataError for a tie."""
    winners: dict[str, _Claim] = {}
    for claim in claims:
        winner = winners.get(claim.file.name)
        if winner is None or claim.num_shared_folders > winner.num_shared_folders:
            winners[claim.file.name] = claim
    for claim in claims:
        winner = winners[claim.file.name]
        if claim.num_shared_folders < winner.num_shared_folders:
            # The row means another image of the same name, which is missing.
            left_out.add(f"{claim.table_path} {claim.cell}", "no picture")
            continue
        # A tie is harmless if both rows give the same label, or surely mean the same image.
        has_same_folders = _list_folders(claim.cell) == _list_folders(winner.cell)
        if claim.label != winner.label and not has_same_folders:
            raise DataError(
                f"{claim.table_path}: both {winner.cell} and {claim.cell} could be "
                f"{claim.file.name}; write the paths from the table's folder"
            )
        yield claim


# Matching the path in a cell with the files.


def _split_path(cell: object) -> list[str]:
    """Return the folders and the name in a cell's path, which may come from Windows."""
    *folders, name = _PATH_SEPARATORS.split(str(cell).strip())
    return [*(folder for folder in folders if folder not in ("", ".", "..")), name]


def _list_folders(cell: object) -> list[str]:
    """Return the folders in a cell's path, in lower case."""
    return _split_path(str(cell).lower())[:-1]


def _count_shared_folders(cell: object, file: File) -> int:
    """Return how many folders at the end of a cell's path are those of a file."""
    file_folders = file.name.lower().split("/")[:-1]
    count = 0
    for written, actual in zip(reversed(_list_folders(cell)), reversed(file_folders), strict=False):
        if written != actual:
            break
        count += 1
    return count


def _is_in_split(file: File, split: Part | None) -> bool:
    """Return whether one of a file's folders is named after ``split``."""
    folders = file.name.split("/")[:-1]
    return split is not None and split in map(find_split, folders)


def _has_path(file: File, path: str) -> bool:
    """Return whether a file is at ``path``, which may lack the ending or have other capitals."""
    name = file.name.lower()
    return path.lower() in (name, name.rpartition(".")[0])


class _ImageIndex:
    """Finds an image by its name in a table: a path, or a file name with or without its ending."""

    def __init__(self, images: Iterable[File]) -> None:
        self._files_by_name = defaultdict[str, list[File]](list)
        for file in images:
            path = PurePosixPath(file.name.lower())
            for name in {path.name, path.stem}:
                self._files_by_name[name].append(file)

    def list_matches(self, cell: object) -> list[File]:
        """Return the images with the name in a cell that share the most folders with its path."""
        if not isinstance(cell, str | int):
            return []
        namesakes = self._files_by_name.get(_split_path(cell)[-1].lower(), [])
        if len(namesakes) < 2:
            return namesakes
        counts = [_count_shared_folders(cell, file) for file in namesakes]
        most = max(counts)
        return [file for file, count in zip(namesakes, counts, strict=True) if count == most]

    def choose_image(self, cell: object, split: Part | None, table_path: str) -> File | None:
        """Return the image that a cell of a table names. Raises DataError for a tie.

        Of several that match equally, those in the folder of ``split`` are preferred, then those
        at the cell's path from the table's folder, and then those with the cell's capitals.
        """
        candidates = self.list_matches(cell)
        if not candidates:
            return None
        if len(candidates) == 1:
            return candidates[0]
        cell_path = "/".join(_split_path(cell))
        path_from_table = "/".join([*table_path.split("/")[:-1], cell_path])

        # A preference is ignored if it would leave no candidate.
        in_split = [file for file in candidates if _is_in_split(file, split)]
        candidates = in_split or candidates
        at_path = [file for file in candidates if _has_path(file, path_from_table)]
        if split and not (in_split or at_path or _count_shared_folders(cell, candidates[0])):
            return None  # They are the images of other splits.
        candidates = at_path or candidates
        same_case = [file for file in candidates if f"/{file.name}".endswith(f"/{cell_path}")]
        candidates = same_case or candidates

        if len(candidates) > 1:
            raise DataError(
                f"{table_path}: {cell} could be {candidates[0].name} or {candidates[1].name}; "
                "write the paths from the table's folder"
            )
        return candidates[0]
