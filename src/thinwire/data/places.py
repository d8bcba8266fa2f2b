"""What the names of files and of the folders above them say: the part, and the class of a text."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from thinwire.data.splits import Part, part_of

_UNLABELLED = re.compile(r"unsup(ervised)?|unlabell?ed", re.IGNORECASE)


def slashed(path: str) -> str:
    """``path`` as it was typed, but with slashes on Windows too, as the names of files have."""
    return path.replace(os.sep, "/")


def below(name: str, path: str) -> tuple[str, ...]:
    """The folders and the file of ``name`` below what ``--data.path`` names."""
    path = slashed(path)
    roots = [path, *(part.strip() for part in path.split(","))]
    for root in roots:
        folder = re.split(r"[*?\[]", root)[0]
        folder = folder if folder == root else folder.rpartition("/")[0]
        if name != root and folder and name.startswith(folder.rstrip("/") + "/"):
            return PurePosixPath(name.removeprefix(folder.rstrip("/") + "/")).parts
    return (PurePosixPath(name).name,)


def part_of_table(places: tuple[str, ...]) -> Part | None:
    """The part that a table's own name says, else the nearest folder above it that says one."""
    return next((part for part in map(part_of, reversed(places)) if part is not None), None)


def parts_of_texts(places: Sequence[tuple[str, ...]]) -> list[Part | None]:
    """The parts of texts: by their folders if one of these is to be trained on, by their own names
    if each says one; else they are a collection with such words in it."""
    folders = [
        next((part for part in map(part_of, place[:-1]) if part is not None), None)
        for place in places
    ]
    if "train" in folders:
        return folders
    names = [part_of(place[-1]) for place in places]
    return names if "train" in names and None not in names else [None] * len(places)


def classes_of_texts(places: Sequence[tuple[str, ...]], exact: bool = False) -> list[str | None]:
    """The class of each text: its folder, below those that all have or that name a part;
    ``exact``: the first one, whatever it is called."""
    if exact:
        return [place[0] if len(place) > 1 else None for place in places]
    parts = parts_of_texts(places)
    has_parts = any(part is not None for part in parts)
    folders = [
        [name for name in place[:-1] if not (has_parts and part_of(name))] for place in places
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
