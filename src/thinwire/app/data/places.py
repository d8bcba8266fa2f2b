"""Derives the split and the class of a text from the names of its file and its folders."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

from thinwire.app.data.splits import Part, assign_splits, find_split

_UNLABELLED = re.compile(r"unsup(ervised)?|unlabell?ed", re.IGNORECASE)
#: Subjects of ordinary texts, which name a split only beside a training split.
_TOPIC = re.compile(r"(development|testing|evaluation)\.txt", re.IGNORECASE)


def use_slashes(path: str) -> str:
    """``path`` as it was typed, but with slashes on Windows too, as the names of files have."""
    return path.replace(os.sep, "/")


def make_absolute(path: str | Path) -> str:
    """Return a path without ``..``. Links stay, since a file is known by the name it is read by."""
    return use_slashes(os.path.abspath(path))  # noqa: PTH100


def split_below(name: str, path: str) -> tuple[str, ...]:
    """Return the folders and the file of ``name`` below the path in ``--data.path``."""
    path = use_slashes(path)
    if path == ".":
        return PurePosixPath(name).parts
    roots = [path, *(part.strip() for part in path.split(","))]
    for root in roots:
        folder = re.split(r"[*?\[]", root)[0]
        folder = folder if folder == root else folder.rpartition("/")[0]
        if name != root and folder and name.startswith(folder.rstrip("/") + "/"):
            return PurePosixPath(name.removeprefix(folder.rstrip("/") + "/")).parts
    return (PurePosixPath(name).name,)


def _mark_splits(places: Sequence[tuple[str, ...]]) -> list[list[Part | None]]:
    """Return the split that each folder and file of each place names."""
    siblings = defaultdict[tuple[str, ...], set[str]](set)
    for place in places:
        for depth, name in enumerate(place):
            siblings[place[:depth]].add(name)
    parts = {folder: assign_splits(names) for folder, names in siblings.items()}
    return [[parts[place[:depth]][name] for depth, name in enumerate(place)] for place in places]


def assign_tables(places: Sequence[tuple[str, ...]]) -> list[Part | None]:
    """Return the split that each table's name gives, or else the nearest folder that names one."""
    return [next(filter(None, reversed(marks)), None) for marks in _mark_splits(places)]


def assign_texts(places: Sequence[tuple[str, ...]]) -> list[Part | None]:
    """Return the split of each text.

    Folders decide if one of them is the training split. File names decide if each names a split, or
    if all are ``.txt`` files in one folder. Otherwise such words in names are a coincidence.
    """
    marks = _mark_splits(places)
    folders = [next(filter(None, some[:-1]), None) for some in marks]
    if "train" in folders:
        return folders
    names = [some[-1] for some in marks]
    if "train" in names and None not in names:
        return names
    are_flat = all(len(place) == 1 and ".txt" in place[0].lower() for place in places)
    if not are_flat or not {None, "train"} & {*names}:
        return [None] * len(places)
    return [
        None if "train" not in names and _TOPIC.fullmatch(place[0]) else part
        for place, part in zip(places, names, strict=True)
    ]


def find_text_classes(places: Sequence[tuple[str, ...]]) -> list[str | None]:
    """Return the class of each text: its first folder that is not common to all, nor a split."""
    parts = assign_texts(places)
    has_parts = any(part is not None for part in parts)
    folders = [
        [name for name in place[:-1] if not (has_parts and find_split(name))] for place in places
    ]
    depth = max(map(len, folders), default=0)
    while depth > 1 and len({names[0] for names in folders if names}) == 1:
        folders, depth = [names[1:] for names in folders], depth - 1
    return [
        None
        if not names or (has_parts and part is None) or _UNLABELLED.fullmatch(names[0])
        else names[0]
        for part, names in zip(parts, folders, strict=True)
    ]
