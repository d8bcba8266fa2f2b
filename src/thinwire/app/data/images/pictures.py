"""Finds images with their classes: in a folder for each, on a disk or in an archive, or in the
tables that the datasets library writes."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath

from thinwire.app.data import (
    arrays,
    column_detection,
    columnar,
    columns,
    files,
    labels,
    places,
    tables,
)
from thinwire.app.data.files import File, LeftOver
from thinwire.app.data.images import image_tables, lists
from thinwire.app.data.images.image_files import (
    PicturePart,
    Pictures,
    Placed,
    check_train,
    is_called_one,
    is_picture,
)
from thinwire.app.data.splits import Part, are_twins, assign_splits, find_split
from thinwire.utils import confinement
from thinwire.utils.disk import by_name
from thinwire.utils.errors import DataError

_SPLIT_SETS: tuple[set[Part], ...] = (
    {"train", "test"},
    {"train", "validation"},
    {"train", "validation", "test"},
)
_FEW = 20  # files among which a table is looked for


class _NoClassesError(DataError):
    """Images that no folders divide into classes."""


def find(
    path: str, label: str | None = None, encoding: str | None = None, validating: bool = False
) -> Pictures | None:
    """Return the images of ``path``, or None if there are none.

    ``label`` is the column with the classes, if a table has them, and ``encoding`` is that of the
    table. ``validating`` is as in ``files.find``. Raises a one-line DataError if the classes can't
    be determined.
    """
    confinement.check(path)
    root = files.get_roots(path)
    if Path(path).is_dir() and (images := arrays.find(Path(path))):
        return images
    for packed in (False, True):  # an archive beside images is where they come from
        left_out = LeftOver()
        pictures: list[Placed] = []
        beside: list[File] = []
        for file in files.find(path, left_out, packed, validating):
            if is_picture(file):
                pictures.append((_get_folders(file, root), file))
            else:
                beside.append(file)
        if any(columnar.is_columnar(file.head(8)) for file in beside) and (
            stored := image_tables.find(path, label, encoding, validating)
        ):
            return stored
        if pictures:
            if sliced := next((f.entry for _, f in pictures if "[" in (f.entry.spec or "")), None):
                raise DataError(f"{sliced.place}{sliced.suffix}: only tables of images are sliced")
            return _label_images(path, pictures, beside, label, encoding, left_out)
    return None


def _label_images(
    path: str,
    found: list[Placed],
    beside: Sequence[File],
    label: str | None,
    encoding: str | None,
    left_out: LeftOver,
) -> Pictures:
    """Images with their classes: by their folders, else by a table beside them, else by their
    names."""
    in_folders = copy.deepcopy(left_out)

    def from_table() -> Pictures | None:
        return lists.label_by_tables(path, found, beside, label, encoding, copy.deepcopy(left_out))

    has_list = label is not None or lists.has_metadata(beside)
    if has_list and (pictures := from_table()):
        return pictures
    for file in beside:
        in_folders.add(file.name, "no picture")
    try:
        return _label_by_folders(path, found, in_folders)
    except _NoClassesError:
        pictures = from_table() or lists.label_by_names(found, in_folders)
        if pictures is None:
            raise
        return pictures


def are_meant(path: str, encoding: str | None = None) -> bool:
    """Whether ``path`` stands for images rather than for texts: most files are, or tables have
    some."""
    if Path(path).is_dir() and arrays.find_root(Path(path)):
        return True
    for packed in (False, True):
        every = list(files.find(path, LeftOver(), packed))
        if count := sum(map(is_called_one, every)):
            return 2 * count > len(every) and not _has_chats(every, encoding)
    heads = ((file, file.head()) for file in every[:_FEW])
    table = next((columnar.read(file, h) for file, h in heads if columnar.is_columnar(h)), None)
    has_images = table is not None and image_tables.find_image_column(table) is not None
    return has_images and not _has_chats(every, encoding)


def _has_chats(every: Sequence[File], encoding: str | None) -> bool:
    """Return whether one of the first tables has chats, whose images then have no classes."""
    wanted = columns.Wanted(labelled=False, images=True)
    for file in [file for file in every if file.path and not is_called_one(file)][:_FEW]:
        with contextlib.suppress(DataError):
            for table in tables.read(str(file.path), encoding=encoding).tables:
                _, row = next(table.rows(), ("", {}))
                if column_detection.detect_columns(table.columns, [row], wanted, "").kind != "text":
                    return True
    return False


def add_validation(
    pictures: Pictures, path: str, label: str | None = None, encoding: str | None = None
) -> Pictures:
    """Return ``pictures`` with the images of ``path`` as the validation split.

    If ``path`` has several splits, its validation split is taken, or else its test split.
    """
    others = find(path, label, encoding, validating=True)
    if others is None:
        raise DataError(f"{path} has no images to validate on")
    named = _make_class_lookup(pictures.classes)
    part = others.parts.get("validation") or others.parts.get("test") or others.parts["train"]
    found = files.find(path, LeftOver(), packed=False, validating=True)
    if any(file.part or file.entry.spec for file in found):
        trained = {picture.where for picture in pictures.parts["train"].pictures()}
        if any(picture.where in trained for picture in part.pictures()):
            raise DataError(f"{path} has images that are trained on; name another split")
    for label in others.classes:
        if named(label) is None:
            raise DataError(f"{path}: '{label}' is a class that is not trained on")
    sources = part.sources | others.parts["train"].sources  # which has told the classes
    names = [named(label) or "" for label in part.labels]
    part = dataclasses.replace(part, labels=names, sources=sources)
    return dataclasses.replace(pictures, parts={**pictures.parts, "validation": part})


def _get_folders(file: File, path: str) -> tuple[str, ...]:
    """The folders of a file below ``path``; of several, below what these are in. Where a data set
    has splits, these are the split and the folder of the class."""
    if file.part is not None:
        *above, name = places.split_below(file.name, path)
        is_split = len(above) == 1 and above[0] == file.split
        return (file.part, *([] if is_split else above[-1:]), name)
    roots = [part.strip().rstrip("/") for part in places.use_slashes(path).split(",")]
    if len(roots) > 1 and not Path(path).exists():
        for root in roots:
            if file.name.startswith(root + "/"):
                place = PurePosixPath(file.name.removeprefix(root + "/")).parts
                name = PurePosixPath(root).name
                if len(place) == 1:
                    return (name, *place)
                parts = assign_splits([PurePosixPath(other).name for other in roots])
                return (parts[name] or "train", *place) if any(parts.values()) else place
    return places.split_below(file.name, path)


def _make_class_lookup(classes: Sequence[str]) -> Callable[[str], str | None]:
    """Finds the class that a name means, however it is capitalised."""
    alike = {labels.normalize(name): name for name in classes}
    return lambda name: name if name in classes else alike.get(labels.normalize(name))


def _label_by_folders(path: str, found: list[Placed], left_out: LeftOver) -> Pictures:
    """Return images that have a folder for each class, perhaps below a folder for each split."""
    found = _strip_common(found)
    parted = _group_by_split(path, _drop_others(found, left_out))
    parts = {part: _strip_common(inside) for part, inside in parted.items()}
    check_train(path, parts)
    classes = sorted({place[0] for place, _ in parts["train"] if len(place) > 1})
    if len(classes) < 2:
        raise _NoClassesError(
            f"{path} has images in {'one folder' if classes else 'no folders'}; one "
            "for each of two classes or more is needed, or a table with their names and classes"
        )
    if {*map(find_split, classes)} in _SPLIT_SETS:
        raise _NoClassesError(
            f"{path} has images in {' and '.join(classes)}, but none in folders of classes; a "
            "folder for each class is needed, or a table with their names and classes"
        )
    _note_empty(parts["train"], classes, left_out)
    ready = {part: _label_split(inside, classes, left_out) for part, inside in parts.items()}
    kept = {part: pictures for part, pictures in ready.items() if pictures.labels}
    return Pictures(tuple(classes), kept, "images", tuple(left_out))


def _label_split(found: list[Placed], classes: Sequence[str], left_out: LeftOver) -> PicturePart:
    """Label the images of a split by their folders, which name ``classes`` in any letter case."""
    named = _make_class_lookup(classes)
    names = {place[0]: named(place[0]) for place, _ in found if len(place) > 1}
    kept: list[tuple[str, File]] = []
    for place, file in found:
        if not any(names.values()):
            left_out.add(file.name, "no label")
        elif len(place) == 1:
            left_out.add(file.name, "in no folder of a class")
        elif name := names[place[0]]:
            kept.append((name, file))
        else:
            raise DataError(f"{file.name}: '{place[0]}' is a class that is not trained on")
    return PicturePart.from_files(kept)


def _strip_common(found: list[Placed]) -> list[Placed]:
    """Remove the leading folders that all images share."""
    while len({place[0] for place, _ in found}) == 1 and all(len(place) > 2 for place, _ in found):
        found = [(place[1:], file) for place, file in found]
    return found


def _drop_others(found: Sequence[Placed], left_out: LeftOver) -> list[Placed]:
    """Leave out folders beside the splits that have none of their classes, such as images for
    prediction."""
    folders: dict[str, set[str]] = {}
    for place, _ in found:
        folders.setdefault(place[0] if len(place) > 1 else "", set()).update(place[1:-1])
    trained = {name for above in folders if find_split(above) == "train" for name in folders[above]}
    others = {
        name
        for name, inside in folders.items()
        if name and trained and find_split(name) is None and not trained & inside
    }
    for place, file in found:
        if place[0] in others:
            left_out.add(file.name, "no label")
    return [(place, file) for place, file in found if place[0] not in others]


def _group_by_split(path: str, found: Sequence[Placed]) -> dict[Part, list[Placed]]:
    """Group images by the split that a folder above or below their class names."""
    above = assign_splits(dict.fromkeys(place[0] for place, _ in found if len(place) > 1))
    held = [name for name, part in above.items() if part]
    for name in above.keys() - held:
        above[name] = "train" if any(are_twins(name, other) for other in held) else None
    with_classes = {place[0] for place, _ in found if len(place) > 2}
    others = [name for name, part in above.items() if part is None]
    has_parts = any(above[name] for name in with_classes)  # a class may be called train too
    if has_parts and others and (len({*above.values()}) > 2 or "train" in map(str.lower, above)):
        raise DataError(
            f"{path} has {min(others)} beside {min({*above} - {*others})}, which may be a class or "
            "another split; move it elsewhere"
        )
    below = {find_split(place[1]) if len(place) > 2 else None for place, _ in found}
    parts: dict[Part, list[Placed]] = {}
    for place, file in found:
        part: Part | None = "train"
        if has_parts and not others:
            part, place = above.get(place[0]), place[1:] or place
        elif "train" in below and None not in below:
            part, place = find_split(place[1]), (place[0], *place[2:])
        parts.setdefault(part or "train", []).append((place, file))
    return parts


def _note_empty(found: list[Placed], classes: Sequence[str], left_out: LeftOver) -> None:
    """Say which folders beside those of classes have no image."""
    above = {f.path.parents[len(place) - 1] for place, f in found if f.path and len(place) > 1}
    for folder in sorted(above):
        for beside in sorted(folder.iterdir(), key=by_name):
            if beside.is_dir() and beside.name not in classes and beside.name[0] not in "._":
                left_out.add(str(beside), "no picture in it")
