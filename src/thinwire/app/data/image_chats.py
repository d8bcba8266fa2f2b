"""Puts the images of a row at their places in its chat, in whichever form a file has them.

Afterwards each image stands in the text of its message as ``ImageFile.mark``.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.app.data import image_values
from thinwire.app.data.broken_rows import CellError, get_kind
from thinwire.app.data.conversations import ASSISTANT, USER, Message
from thinwire.app.data.image_values import PART, PART_START, TAG, UNNAMED_PART, write_part
from thinwire.app.data.images import chat_files
from thinwire.app.data.message_parts import is_part
from thinwire.app.data.record import ImageFile
from thinwire.utils.console.words import counted, printable
from thinwire.utils.errors import DataError

#: Qwen-VL has the path between tags. Without the ending, this would be a question on HTML.
_TAGGED = re.compile(rf"<img>\s*([^<>\n]{{1,4096}}{image_values.ENDING})\s*</img>")


def list_folders(tables: Sequence[str], copied_from: Sequence[str]) -> list[Path]:
    """Return the folders in which paths of images begin: the table's, then the working folder."""
    if copied_from:  # A run keeps a copy of the table alone.
        copy, original = copied_from
        tables = [*tables, *(Path(table).as_posix().replace(copy, original, 1) for table in tables)]
    return [*dict.fromkeys(Path(table).parent for table in tables), Path()]


def wrap_parts(cell: Any, role: str) -> Any:
    """Return a question or an answer that is a list of parts as a list of one message."""
    is_listed = isinstance(cell, list) and cell
    are_parts = is_listed and all(is_part(x) or image_values.is_image_part(x) for x in cell)
    return [{"role": role, "content": cell}] if are_parts else cell


def has_images(chat: Sequence[Message], reads_tags: bool) -> bool:
    """Return whether the messages of a chat name images themselves, in parts or between tags."""
    for message in chat:
        text = message["content"]
        if PART_START in text or (reads_tags and message["role"] == USER and _TAGGED.search(text)):
            return True
    return False


def place_images(chat: Sequence[Message], sources: Sequence[str]) -> tuple[list[Message], bool]:
    """Return a chat with all its images as parts, and whether it has taken the ``sources``.

    Raises ValueError if the marks and the images do not match.
    """
    if any(m["role"] == ASSISTANT and PART.search(m["content"]) for m in chat):
        raise ValueError("an answer has an image, but a model can only learn to write text")
    # In an answer, a tag is a word like any other.
    texts = {at: m["content"] for at, m in enumerate(chat) if m["role"] != ASSISTANT}
    texts = {at: _TAGGED.sub(lambda tag: write_part(tag[1]), text) for at, text in texts.items()}
    has_parts = any(map(PART.search, texts.values()))
    mark = UNNAMED_PART if has_parts else re.compile(TAG)
    indices = [index for text in texts.values() for index in mark.findall(text)]
    count = len(indices)
    if count and count != len(sources):
        marks = counted(count, "image part" if has_parts else f"{TAG} mark")
        fault = f"the chat has {marks}, but {counted(len(sources), 'image')}"
        raise CellError(fault, "marks that don't match the images")
    if count and {*indices} == {*map(str, range(count))}:
        sources = [sources[int(index)] for index in indices]
    parts = map(write_part, sources)
    if count:
        texts = {at: mark.sub(lambda _: next(parts), text) for at, text in texts.items()}
    elif sources and not has_parts:
        question = next((at for at in texts if chat[at]["role"] == USER), None)
        if question is None:
            raise ValueError("the chat has an image, but no message of the user")
        texts[question] = "".join(parts) + texts[question]
    placed = [m | {"content": texts.get(at, m["content"])} for at, m in enumerate(chat)]
    return placed, bool(count) or not has_parts


def mark_images(
    chat: Sequence[Message],
    folders: Sequence[Path],
    where: str,
    guessed: set[ImageFile] | None = None,
) -> tuple[list[Message], tuple[ImageFile, ...]]:
    """Check the images of a chat, and replace its parts by their marks. Raises ValueError.

    ``guessed`` is as in ``inspect_image``.
    """
    images = []

    def mark(part: re.Match[str]) -> str:
        try:
            images.append(chat_files.inspect_image(part[1], folders, where, guessed))
        except ValueError as error:
            fault = printable(f"{chat_files.name_source(part[1])} {error}")
            if isinstance(error, DataError):
                raise DataError(fault) from None
            raise CellError(fault, f"an image {get_kind(error)}") from None
        return images[-1].mark

    marked = [message | {"content": PART.sub(mark, message["content"])} for message in chat]
    return marked, tuple(images)
