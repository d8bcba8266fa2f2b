"""Recognises the columns of a table that have images, sound or video for its chats."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.data import column_names, conversations, image_values
from thinwire.app.data.image_values import TAG
from thinwire.app.data.images import chat_files

_MEDIUM = re.compile(r"\.[a-z]\w{1,3}\b|://|^data:|bytes", re.IGNORECASE)  # a file, or its content
_SOUND_OR_VIDEO = re.compile(r"\.(wav|mp[34]|flac|ogg|m4a|mov|avi|mkv|webm)\b", re.IGNORECASE)
_MARK = re.compile(rf"""{TAG}|["']type["']: ?["']image["']""")
#: NumPy prints a list without commas, which Python would read as one text.
_PRINTED_GAP = re.compile(r"""(?<=['"])\s+(?=['"])""")


def read_cell(value: Any) -> list[str]:
    """Return the sources of the images in a cell, in which a CSV file has a list as a text."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{", "b'", 'b"')):
        has_paths = value.startswith(("['", '["'))
        with contextlib.suppress(ValueError):
            value = conversations.parse_literal(
                _PRINTED_GAP.sub(",", value) if has_paths else value
            )
    return image_values.list_sources(value)


def is_lone_image(cell: Any) -> bool:
    """Return whether a cell has an image and no words, as a list of parts may have."""
    has_parts = isinstance(cell, list) or image_values.is_image_part(cell)
    return not has_parts and any(map(image_values.is_image, read_cell(cell)))


def is_image_column(
    stem: str, cells: Sequence[tuple[Any, Any]], folders: Sequence[Path], is_question: bool
) -> bool:
    """Return whether a column has the images that its chats show.

    Args:
        stem: Its name without case, signs and number.
        cells: Some of its cells, each with its chat or question.
        folders: The result of ``list_folders``.
        is_question: Whether it would otherwise be read as a part of the question.
    """

    def is_here(source: str) -> bool:
        return image_values.is_embedded(source) or bool(chat_files.find_file(source, folders))

    def are_marked() -> bool:
        return 2 * sum(bool(_MARK.search(str(chat))) for _, chat in cells) > len(cells)

    if not any(cell for cell, _ in cells):  # The images have been lost, which has to be said.
        return stem in column_names.IMAGES and are_marked()
    cells = [(cell, chat) for cell, chat in cells if cell]
    if is_question and not all(is_lone_image(cell) for cell, _ in cells):
        return False
    sources = [source for cell, _ in cells for source in read_cell(cell)]
    if not sources or column_names.SOUND_AND_VIDEO_WORDS.search(stem):
        return False
    images = [*filter(image_values.is_image, sources)]
    if stem in column_names.IMAGES:  # A file may lack an ending, and a wrong one must be reported.
        is_meant = any(_MEDIUM.search(x) or x.startswith("<PIL") or is_here(x) for x in sources)
        return is_meant or are_marked()
    if not images or column_names.RESULT_WORDS.search(stem):
        return False
    # Under another name, chats of text may only cite the scan or the link that they were made of.
    return bool(column_names.IMAGE_WORDS.search(stem)) or are_marked() or any(map(is_here, images))


def choose_columns(cells: Mapping[str, list[str]], stems: Mapping[str, str]) -> list[str]:
    """Return the columns with a row's images, of which others may have only a name or a URL.

    ``stems`` are the names without their numbers. Raises ValueError if the choice is not clear.
    """

    def rank(name: str) -> tuple[bool, ...]:
        first = cells[name][0]
        is_usual = stems[name] in ("image", "images")
        return not image_values.is_url(first), is_usual, image_values.is_embedded(first)

    in_order = sorted(cells, key=lambda name: (len(name), name))  # image_10 follows image_9.
    best = max(map(rank, cells))
    first, *others = [name for name in in_order if rank(name) == best]
    for name in others:
        if stems[name] != stems[first] and cells[name] != cells[first]:
            raise ValueError(
                f"both '{first}' and '{name}' have images; list those that the model is to see "
                "in one column 'images'"
            )
    return [first, *(name for name in others if stems[name] == stems[first])]


def has_media(name: str, cells: Sequence[Any]) -> bool:
    """Return whether a column's plain name is one for images, sound or video, and it has some."""
    if name in column_names.MEDIA:
        # A table fills the cell of a chat without an image with nulls.
        empty = ([None], {"bytes": None, "path": None})
        return any(_is_file(cell) for cell in cells if cell not in empty)
    is_named = column_names.SOUND_AND_VIDEO_WORDS.search(name)
    return bool(is_named and _SOUND_OR_VIDEO.search(str(cells)))


def is_medium(name: str, cell: Any) -> bool:
    """Return whether a cell has an image, sound or video; ``name`` is its column's plain name."""
    return has_media(name, [cell]) or any(map(image_values.is_image, read_cell(cell)))


def _is_file(value: Any) -> bool:
    return bool(_MEDIUM.search(value) if isinstance(value, str) else value)
