"""Puts the images of a row at their places in its chat, in whichever form a file has them.

Afterwards each image stands in the text of its message as ``ImageFile.mark``.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.data import column_names, conversations, image_values
from thinwire.data.conversations import ASSISTANT, USER, Message
from thinwire.data.image_values import PART, PART_START, TAG, UNNAMED_PART, write_part
from thinwire.data.images import chat_files
from thinwire.data.message_parts import is_part
from thinwire.data.record import ImageFile
from thinwire.utils.console.words import counted, printable

#: Qwen-VL has the path between tags. Without the ending, this would be a question on HTML.
_TAGGED = re.compile(rf"<img>\s*([^<>\n]{{1,4096}}{image_values.ENDING})\s*</img>")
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


def list_folders(tables: Sequence[str], copied_from: Sequence[str]) -> list[Path]:
    """Return the folders in which paths of images begin: the table's, then the working folder."""
    if copied_from:  # A run keeps a copy of the table alone.
        copy, original = copied_from
        tables = [*tables, *(Path(table).as_posix().replace(copy, original, 1) for table in tables)]
    return [*dict.fromkeys(Path(table).parent for table in tables), Path()]


def read_side(cell: Any, role: str) -> Any:
    """Return a question or an answer that is a list of parts as a list of one message."""
    is_listed = isinstance(cell, list) and cell
    are_parts = is_listed and all(is_part(x) or image_values.is_image_part(x) for x in cell)
    return [{"role": role, "content": cell}] if are_parts else cell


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
        is_meant = any(
            image_values.MEDIUM.search(x) or x.startswith("<PIL") or is_here(x) for x in sources
        )
        return is_meant or are_marked()
    if not images or column_names.RESULT_WORDS.search(stem):
        return False
    # Under another name, chats of text may only cite the scan or the link that they were made of.
    return bool(column_names.IMAGE_WORDS.search(stem)) or are_marked() or any(map(is_here, images))


def has_images(chat: Sequence[Message], reads_tags: bool) -> bool:
    """Return whether the messages of a chat name images themselves, in parts or between tags."""
    for message in chat:
        text = message["content"]
        if PART_START in text or (reads_tags and message["role"] == USER and _TAGGED.search(text)):
            return True
    return False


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
        raise ValueError(f"the chat has {marks}, but {counted(len(sources), 'image')}")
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
    chat: Sequence[Message], folders: Sequence[Path], where: str
) -> tuple[list[Message], tuple[ImageFile, ...]]:
    """Check the images of a chat, and replace its parts by their marks. Raises ValueError."""
    images = []

    def mark(part: re.Match[str]) -> str:
        try:
            images.append(chat_files.inspect_image(part[1], folders, where))
        except ValueError as error:
            raise ValueError(printable(f"{chat_files.name_source(part[1])} {error}")) from None
        return images[-1].mark

    marked = [message | {"content": PART.sub(mark, message["content"])} for message in chat]
    return marked, tuple(images)
