"""A record: a text or a conversation that is trained on, with its class."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np

#: Where a word begins and ends in its text, and its tag.
Tag = tuple[int, int, str]
IMAGE_MARK = re.compile(r"<image:([0-9a-f]{32})>")


@dataclasses.dataclass(frozen=True)
class ImageFile:
    """An image in a chat.

    Attributes:
        digest: The hash of the file's bytes.
        width: Its pixels when it is upright, as for ``height``.
        path: The absolute path of the file, which is a copy if the data have the image embedded.
        name: The path as the data have it, or else the beginning of the digest.
        where: The file and the line of the chat.
        is_converted: Whether decoding changes its colours, for transparency or more than 8 bits.
    """

    digest: str
    width: int
    height: int
    path: str
    name: str
    where: str
    # A file of held-out records need not have this entry.
    is_converted: bool = dataclasses.field(default=False, compare=False)

    @property
    def mark(self) -> str:
        """The text that stands for the image in a message, so that its chat differs from others."""
        return f"<image:{self.digest}>"


@dataclasses.dataclass(slots=True)
class Record:
    """A text or a list of messages, and its class if it has one.

    Attributes:
        path: The file that it comes from.
        place: Its line or row in that file.
        exchange: Whether it is a question and its answer, which become one text without a chat
            template.
        unfinished: Whether the next record continues this text.
        tags: The tags of its words, for token classification.
        rejected: For a preference pair, the prompt with the rejected answer. ``content`` is then
            the prompt with the chosen one.
        prompt_length: The number of messages, or of characters, in the prompt of such a pair.
        images: The images whose marks the messages have.
    """

    content: Any
    label: str | None
    path: str
    place: str = ""
    exchange: bool = False
    unfinished: bool = False
    tags: tuple[Tag, ...] = ()
    rejected: Any = None
    prompt_length: int = 0
    images: tuple[ImageFile, ...] = ()

    def name_images(self, text: str) -> str:
        """Return the text of a message as it is shown, with the names of its images."""
        for image in self.images:
            text = text.replace(image.mark, f"[image {image.name}]")
        return text

    @property
    def where(self) -> str:
        """Such as ``reviews.csv line 7``."""
        return f"{self.path} {self.place}".rstrip()

    @property
    def size(self) -> int:
        """How many characters its texts have."""
        if self.rejected is not None:
            return sum(side.size for side in self.sides)
        if isinstance(self.content, str):
            return len(self.content)
        return sum(len(message["content"]) for message in self.content)

    @property
    def is_question(self) -> bool:
        """Whether it is a chat without any answer, or a question whose answer is empty."""
        if isinstance(self.content, str):
            return False
        last = self.content[-1]
        if self.exchange:
            return not (last["content"] or "tool_calls" in last)
        return all(message["role"] != "assistant" for message in self.content)

    @property
    def sides(self) -> tuple[Record, ...]:
        """A record for each answer of a preference pair, the chosen one first; else this record."""
        if self.rejected is None:
            return (self,)
        contents = self.content, self.rejected
        return tuple(dataclasses.replace(self, content=one, rejected=None) for one in contents)


class RecordList(list[Record]):
    """Records in memory, with the same methods as stored records."""

    @property
    def are_texts(self) -> bool:
        """Whether all are texts, none a conversation."""
        return all(isinstance(record.content, str) for record in self)

    def mark_texts(self) -> np.ndarray:
        """Return whether each record is a text."""
        return np.array([isinstance(record.content, str) for record in self], dtype=bool)

    def count_labels(self) -> Counter[str | None]:
        """Return how many records have each label, None where they have none."""
        return Counter(record.label for record in self)

    def count_tags(self) -> Counter[str | None]:
        """Return how many words have each tag."""
        return Counter(tag for record in self for _, _, tag in record.tags)

    def rename(self, names: Mapping[str, str]) -> None:
        """Give each label its name of ``names``."""
        for record in self:
            record.label = None if record.label is None else names[record.label]

    def files(self) -> tuple[list[str], np.ndarray]:
        """Return the names of the files, and the number of each record's file."""
        numbers: dict[str, int] = {}
        files = [numbers.setdefault(record.path, len(numbers)) for record in self]
        return [*numbers], np.array(files)

    def keep(self, which: np.ndarray) -> None:
        """Keep the records that are true in ``which``."""
        self[:] = itertools.compress(self, which)

    def position(self) -> int:
        """Return where the next record will be."""
        return len(self)

    def truncate(self, position: int) -> None:
        """Forget the records from ``position`` on."""
        del self[position:]

    def close(self) -> RecordList:
        """Return the records, once there are all."""
        return self
