"""Describes the roles of a table's columns, and the kind of records that a run wants of them.

``column_detection`` finds the ``Columns`` for a ``Wanted``, or raises one of the errors here.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from thinwire.app.data import column_names
from thinwire.app.data.column_names import fold_name
from thinwire.utils.errors import DataError

Rows = Sequence[Mapping[str, Any]]
#: The column of the answers in a table that has only questions.
NO_ANSWERS = "\0"


class NoColumnError(DataError):
    """A table has no column with texts. ``reason`` is the message without a location."""

    reason = "no column with texts"


class NestedError(NoColumnError):
    """A table whose texts are in lists and objects of an unknown form."""

    reason = "texts that are nested in an unknown form"


class NoPairsError(NoColumnError):
    """A table that has no preference pairs, though the run needs them."""

    reason = "no chosen and rejected answers"


class MediaError(DataError):
    """A ``column`` has media that are not read. ``reason`` is the message without a location."""

    def __init__(self, where: str, column: str, reason: str) -> None:
        super().__init__(f"{where}: {reason}")
        self.column = column
        self.reason = reason


@dataclasses.dataclass(frozen=True)
class Columns:
    """The roles of a table's columns.

    Attributes:
        kind: The meaning of ``text``. It is a text, a conversation (``messages``), the columns of a
            question (``exchange``), texts or words whose tags are the label (``tags``), or two
            texts that are classified together (``pair``).
        answer: The answer of an exchange, or the last answer of a conversation.
        template_arguments: The column with each conversation's arguments for the chat template.
        part: The column that names the split.
        good: The column that marks the answers to learn.
        scores: The column that would be the label if it had classes.
        rejected: The column that takes the place of ``answer``, or else of ``text``, for the other
            side of a preference pair. It is ``answer`` itself if that lists both answers.
        images: The columns that may have the images of a conversation.
        refused: The columns whose media make a row unusable, each with the reason.
    """

    kind: Literal["text", "messages", "exchange", "tags", "pair"]
    text: tuple[str, ...]
    answer: str | None = None
    system: str | None = None
    history: str | None = None
    tools: str | None = None
    label: str | None = None
    part: str | None = None
    good: str | None = None
    scores: str | None = None
    template_arguments: str | None = None
    rejected: str | None = None
    images: tuple[str, ...] = ()
    refused: tuple[tuple[str, str], ...] = ()

    @functools.cached_property
    def used(self) -> frozenset[str | None]:
        """The columns that are read."""
        others = self.answer, self.system, self.history, self.tools, self.label, self.part
        more = self.good, self.template_arguments, self.rejected
        return frozenset({*self.text, *others, *more, *self.images})

    @functools.cached_property
    def frame(self) -> tuple[str, ...]:
        """The columns that add to a conversation, in the order in which they are applied."""
        return tuple(filter(None, (self.history, self.system, self.tools, self.template_arguments)))

    @functools.cached_property
    def follows_history(self) -> bool:
        """Whether a list in ``text`` has the turns before ``answer``, not a question's lines."""
        name = self.text[0]
        is_named = column_names.is_history(name) or fold_name(name) in column_names.CHATS
        return bool(self.answer) and len(self.text) == 1 and (is_named or self.kind == "messages")

    def explain_unused(self, name: str) -> str:
        """Return the reason why a column is left out."""
        if self.rejected is not None:
            return "not used"
        if fold_name(name) in column_names.REJECTED:
            return "only the chosen answers are learned"
        if fold_name(name) in column_names.GOOD and self.kind != "text":
            return "not used; true and false would mark good and bad answers"
        return "it has numbers, which are no classes" if name == self.scores else "not used"

    @property
    def is_usual(self) -> bool:
        """Whether there are only conversations in the column ``messages``, as most data has."""
        others = (self.answer, self.system, self.history, self.tools, self.label, self.part)
        has_others = any(name is not None for name in (*others, self.good, self.template_arguments))
        is_chat = self.kind == "messages" and [*self.text] == ["messages"]
        return is_chat and not (has_others or self.images)

    @property
    def described(self) -> str:
        """One line that lists the role of each column."""
        text = " and ".join(f"'{name}'" for name in self.text)
        answers = "no answers" if self.answer == NO_ANSWERS else f"answers in '{self.answer}'"
        questions = "histories" if self.follows_history else "questions"
        found = {
            "text": f"text in {text}",
            "messages": f"conversations in {text}",
            "exchange": f"{questions} in {text}, {answers}",
            "tags": f"words in {text}",
            "pair": f"pairs of texts in {text}",
        }[self.kind]
        others = {"last answers": self.answer} if self.kind == "messages" else {}
        if self.rejected is not None and self.answer is None:
            found += f" and '{self.rejected}', whose common beginning is the prompt"
        else:
            others["rejected answers"] = self.rejected
        others |= {"system": self.system, "history": self.history, "tools": self.tools}
        others["template arguments"] = self.template_arguments
        others["images"] = "' and '".join(self.images) or None
        found += f", only those that '{self.good}' calls good" if self.good else ""
        for what, name in {**others, "label": self.label, "split": self.part}.items():
            found += "" if name is None else f", {what} in '{name}'"
        return found


@dataclasses.dataclass(frozen=True)
class Wanted:
    """The kind of records that a run needs.

    Attributes:
        text: The value of ``--data.text``.
        label: The value of ``--data.label``.
        labelled: Whether labels are needed. With None, they are read if there are any.
        answers: Whether only answers are learned, so that conversations are preferred to texts.
        by_name: Whether only a column with a usual name can be the label, or have questions.
        plain: Whether conversations become texts too.
        tagged: Whether the records are words with tags.
        pairs: Whether the records are source and target texts.
        completions: Whether the start of an answer is marked, since only the answer is learned.
        has_classes: Whether the classes are known beforehand.
        preferences: Whether the records are pairs of a chosen and a rejected answer.
        joins_pairs: Whether a pair of three texts stays plain even if its prompt is a question.
        system: The system prompt of the conversations that have none.
        images: Whether the images of chats are read, or their columns left out. None refuses them.
        copied_from: The attribute of ``DataConfig``.
        unanswered: Whether a question without an answer gets an empty one, and is not left out.
    """

    text: str | None = None
    label: str | None = None
    labelled: bool | None = None
    answers: bool = False
    by_name: bool = False
    plain: bool = False
    tagged: bool = False
    pairs: bool = False
    completions: bool = False
    has_classes: bool = False
    preferences: bool = False
    joins_pairs: bool = False
    system: str = ""
    images: bool | None = None
    copied_from: Sequence[str] = ()
    unanswered: bool = False

    def explain_no_images(self) -> str:
        """Return the reason why the images of a chat are not read."""
        if self.preferences:
            return "--dpo can't train on images"
        if self.images is False:
            return "the model has no vision tower, or --data.max-pixels is 0"
        return "images are read only for a pretrained language model with a vision tower"

    @property
    def takes_documents(self) -> bool:
        """Whether a file that is one text can be trained on beside tables."""
        return not (self.labelled or self.tagged or self.pairs or self.preferences)
