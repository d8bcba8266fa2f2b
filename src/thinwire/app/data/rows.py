"""Turns each row of a table into a record, and counts the cells that the record leaves out."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.data import (
    column_detection,
    column_names,
    conversations,
    image_chats,
    image_values,
    labels,
    limits,
    media_columns,
    preferences,
    tagged,
)
from thinwire.app.data.broken_rows import BrokenRow, CellError, UnusableRowError, get_kind
from thinwire.app.data.column_names import fold_name, strip_number
from thinwire.app.data.columns import Columns, Wanted
from thinwire.app.data.conversations import ASSISTANT, COMPLETION, SYSTEM, USER, Message
from thinwire.app.data.grid import has_value
from thinwire.app.data.message_parts import parse_flag
from thinwire.app.data.record import ImageFile, Record
from thinwire.app.data.row_picks import RowPicks
from thinwire.app.data.table import Row, Table
from thinwire.app.data.unusable import MAX_PLACES, Faults
from thinwire.utils.errors import DataError

_VALUES, _MOST_ROWS = 64, 2000  # of a column, and of a sample
_MOST_REASONS = 12  # A reason may name a role, and each chat may have other ones.
#: The keys of a message that no chat template writes, or that each has to write.
_UNCOUNTED_KEYS = ("role", "content", COMPLETION, conversations.TEMPLATE_ARGUMENTS)
_TYPED = ("json", "jsonl", "parquet", "arrow")  # Other formats have lists as texts.
_SEVERAL = "it has several answers, of which the first is taken"
BETWEEN = "\n\n"  # an instruction and its context


class Sample:
    """The rows by which columns are recognised: the first ones, and each later one that brings one
    of the first few values of a column. So a column counts wherever in a file it begins."""

    def __init__(self, table: Table, head: Sequence[Row]) -> None:
        self.rows = [row for _, row in head]
        self._path = table.path
        self._values: dict[str, set[int]] = {name: set() for name in table.columns}
        for row in self.rows:
            self._is_new(row)

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of all columns so far."""
        return (*self._values,)

    def add(self, row: Mapping[str, Any]) -> None:
        """Take a later row if it tells something new."""
        if self._is_new(row):
            self.rows.append(image_values.abridge(dict(row)))

    def _is_new(self, row: Mapping[str, Any]) -> bool:
        is_new = False
        for name, value in row.items():
            if (seen := self._values.get(name)) is None:
                seen = self._values[name] = set()
                limits.check_columns(self._path, len(self._values))
            most = _VALUES if len(self.rows) < _MOST_ROWS else 1
            if len(seen) < most and is_filled(value):
                is_scalar = isinstance(value, str | int | float)
                key = hash(value) if is_scalar else len(seen)
                is_new |= key not in seen
                seen.add(key)
        return is_new


@dataclasses.dataclass
class Field:
    """A field of ``count`` messages that a chat template may leave out.

    It is the ``key`` of the message at ``place`` in the conversation ``example``, which is found at
    ``where``.
    """

    key: str
    example: list[Message]
    place: int
    where: str
    exchange: bool
    count: int = 0

    @property
    def what(self) -> str:
        """Its name in a list of what is left out."""
        role = self.example[self.place]["role"]
        if self.key == "weight":
            return f"the masks of {role} messages"
        return f"'{self.key}' of {role} messages"

    def replace_example(self, records: Sequence[Record]) -> Field:
        """Return the field with the first of these records that has it as its example, if any."""
        wanted = self.example[self.place]["role"], _is_earlier(self.example, self.place)
        for record in records:
            messages = [] if isinstance(record.content, str) else record.content
            for place, message in enumerate(messages):
                is_alike = (message["role"], _is_earlier(messages, place)) == wanted
                if is_alike and self.key in message:
                    return Field(self.key, messages, place, record.where, record.exchange)
        return self


def _is_earlier(messages: Sequence[Message], place: int) -> bool:
    return any(later["role"] == USER for later in messages[place + 1 : place + 9])


@dataclasses.dataclass
class Account:
    """Counts the data of a table that are not used.

    Attributes:
        lacking: The number of rows that are left out, by reason.
        lacking_places: The places of the first of these rows, by reason.
        unused: The number of other rows in which a column is not used, by column and reason.
        fields: The fields of their messages.
        pairs: The number of pairs of texts that stay plain by the reason, and of the others by "".
        has_given_system: Whether a conversation has got ``Wanted.system``.
        rows: The number of all rows that were read.
        unusable: The number of those that can't be used.
        faults: The reasons for that.
        guessed: The images that were found only by the ends of their paths.
        picks: Some of the rows that have become records, if images are wanted.
    """

    lacking: Counter[str] = dataclasses.field(default_factory=Counter)
    lacking_places: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    unused: Counter[tuple[str, str]] = dataclasses.field(default_factory=Counter)
    fields: dict[tuple[str, str, bool], Field] = dataclasses.field(default_factory=dict)
    pairs: Counter[str] = dataclasses.field(default_factory=Counter)
    has_given_system: bool = False
    rows: int = 0
    unusable: int = 0
    faults: Faults = dataclasses.field(default_factory=Faults)
    guessed: set[ImageFile] = dataclasses.field(default_factory=set)
    picks: RowPicks = dataclasses.field(default_factory=RowPicks)

    def leave_out(self, reason: str, places: Sequence[str], count: int = 1) -> None:
        """Count rows that lack something. ``places`` are those of the first of them."""
        if reason not in self.lacking and len(self.lacking) >= _MOST_REASONS:
            reason = "other faults"
        self.lacking[reason] += count
        first_places = self.lacking_places.setdefault(reason, [])
        first_places += places[: MAX_PLACES - len(first_places)]


@dataclasses.dataclass
class RowReader:
    """Reads the rows of ``table`` by ``columns``. ``guesses_files`` tries the ends of paths."""

    table: Table
    columns: Columns
    wanted: Wanted
    guesses_files: bool = True
    account: Account = dataclasses.field(default_factory=Account)
    _shapes: dict[tuple[str, ...], Columns | None] = dataclasses.field(default_factory=dict)

    def record(self, place: str, row: Mapping[str, Any]) -> Record | None:
        """Return the record of a row; None if the row is left out, which is counted.

        Raises UnusableRowError for a fault of this row, and DataError for one of the whole file.
        """
        self._check_row(place, row)
        found, unused = self._find_columns(row), dict[str, str]()
        try:
            record = self._record(place, row, found, unused)
            self._check_roles(record)
        except conversations.EmptyError as error:
            self.account.leave_out(error.reason, [place])
            return None
        self._add_images(record, row, found, unused)
        if self.wanted.images:
            self.account.picks.add(place, row, bool(record.images))
        for name, value in row.items():
            if name in unused or (name not in found.used and is_filled(value)):
                self.account.unused[name, unused.get(name) or found.explain_unused(name)] += 1
        if not isinstance(record.content, str) and not conversations.is_pair(record.content):
            if self.wanted.system and all(m["role"] != SYSTEM for m in record.content):
                add_system(record, self.wanted.system)
                self.account.has_given_system = True
            self._count_fields(record)
            for rejected in record.sides[1:]:
                self._count_fields(rejected, record.prompt_length)
            if self.wanted.plain:
                record.content = BETWEEN.join(str(m["content"]) for m in record.content)
                record.exchange = False
        return record

    def _check_row(self, place: str, row: Mapping[str, Any]) -> None:
        """Raise UnusableRowError if a row could not be parsed, or has media that are not read."""
        if isinstance(row, BrokenRow):
            raise row.leave_out(self.table.path, place)
        for name, reason in self.columns.refused:
            cell = row.get(name)
            plain_name = fold_name(name)
            if is_filled(cell) and media_columns.is_medium(plain_name, cell):
                raise UnusableRowError(self.table.path, place, reason)

    def _add_images(
        self, record: Record, row: Mapping[str, Any], found: Columns, unused: dict[str, str]
    ) -> None:
        """Give a chat the images of its parts and of its row."""
        if isinstance(record.content, str):
            return
        chat = [*record.content, *(record.rejected or ())]
        reads_tags = self.wanted.images or self.wanted.preferences
        if not (found.images or image_chats.has_images(chat, reads_tags)):
            return
        if not self.wanted.images:
            reason = f"the chat has an image, but {self.wanted.explain_no_images()}"
            raise UnusableRowError(record.path, record.place, reason)
        cells = {name: media_columns.read_cell(row.get(name)) for name in found.images}
        try:
            for name, sources in cells.items():
                if not sources and isinstance(row.get(name), int | float) and is_filled(row[name]):
                    fault = f"'{name}' has {row[name]}, which is no image and no path"
                    raise CellError(fault, "a number instead of an image")
            cells = {name: sources for name, sources in cells.items() if sources}
            stems = {name: strip_number(name) for name in cells}
            names = media_columns.choose_columns(cells, stems) if cells else []
            chat, is_taken = image_chats.place_images(chat, [x for n in names for x in cells[n]])
            guessed = self.account.guessed if self.guesses_files else None
            marked = image_chats.mark_images(chat, self.image_folders, record.where, guessed)
        except DataError as error:
            raise DataError(f"{record.where}: {error}") from None
        except ValueError as error:
            is_tagged = not found.images and not image_chats.has_images(record.content, False)
            hint = "; --data.max-pixels 0 reads <img> as a word" if is_tagged else ""
            reason = f"{error}{hint}"
            raise UnusableRowError(record.path, record.place, reason, get_kind(error)) from None
        record.content, record.images = marked
        for name in cells:
            if not is_taken or name not in names:
                unused[name] = "the chat has its images from elsewhere"

    @functools.cached_property
    def image_folders(self) -> list[Path]:
        """The folders in which the paths of the table's images begin."""
        # A table in an archive or on the hub has another name than its file.
        files = [self.table.path] if Path(self.table.path).is_file() else sorted(self.table.sources)
        return image_chats.list_folders(files, self.wanted.copied_from)

    def _find_columns(self, row: Mapping[str, Any]) -> Columns:
        """Return the table's columns, or those of a row that has another of the usual shapes."""
        found, wanted = self.columns, self.wanted
        lacks_answer = found.kind == "exchange" and not is_filled(row.get(str(found.answer)))
        if found.kind == "tags" or (is_filled(row.get(found.text[0])) and not lacks_answer):
            return found
        names = tuple(name for name, value in row.items() if is_filled(value))
        if names not in self._shapes and not (wanted.text or wanted.labelled):
            shape = column_detection.match_shape(names, row, wanted)
            if shape is not None:  # One row says less about the columns of images than all do.
                words = {n for n in shape.used if n and not media_columns.is_lone_image(row.get(n))}
                images = tuple(name for name in found.images if name not in words)
                shape = dataclasses.replace(shape, images=images or shape.images)
            self._shapes[names] = shape
        other = self._shapes.get(names) or self._find_open_ended(row) or found
        if found.kind == other.kind == "exchange" and other.follows_history:
            # A blank question is lacking, unlike one that the row has no column for.
            return found if found.text[0] in row else other
        return found if other.kind == "text" and is_filled(row.get(found.text[0])) else other

    def _find_open_ended(self, row: Mapping[str, Any]) -> Columns | None:
        """Return the column of a completion that has no prompt. As in TRL, it is a plain text."""
        found = self.columns
        names = {fold_name(name): name for name in (*found.text, *row)}
        name = names.get("completion", "")
        text = row.get(name)
        if "prompt" not in names or not isinstance(text, str) or not self.wanted.takes_documents:
            return None
        inputs = names["prompt"], *found.text, *found.images, found.history or ""
        if any(is_filled(row.get(n)) for n in inputs) or conversations.looks_like_messages(text):
            return None
        if self.wanted.text and name != found.answer:
            return None
        return Columns("text", (name,), part=found.part, good=found.good)

    def _record(
        self, place: str, row: Mapping[str, Any], found: Columns, unused: dict[str, str]
    ) -> Record:
        if found.kind == "tags":
            try:
                record = tagged.record(self.table, place, row, found)
            except ValueError as error:
                raise self._make_error(place, str(found.label), error) from None
            if isinstance(record, str):
                raise conversations.EmptyError(record, record)
            return record
        if found.rejected is not None:
            return self._read_preference(place, row, found, unused)
        if found.good and is_filled(row.get(found.good)) and not parse_flag(row[found.good]):
            raise conversations.EmptyError("", f"an answer that '{found.good}' does not call good")
        content, is_exchange = self._read_content(place, row, found, unused)
        label = None
        if found.label is not None:
            names = self.table.classes.get(found.label)
            try:
                label = labels.to_text(row.get(found.label), names)
            except ValueError as error:
                raise self._make_error(place, found.label, error) from None
            if label is None:
                raise conversations.EmptyError("", "no label")
        return Record(content, label, self.table.path, place, is_exchange)

    def _read_preference(
        self, place: str, row: Mapping[str, Any], found: Columns, unused: dict[str, str]
    ) -> Record:
        """Return the record of a preference pair. Each side is read as if it were the only one."""
        name = str(found.rejected)
        other_columns = dataclasses.replace(found, text=(name,))
        if found.kind == "exchange":
            other_columns = dataclasses.replace(found, answer=name)
        other_row = row
        if found.answer == name:
            row, other_row = ({**row, name: x} for x in preferences.unpack_answers(row.get(name)))
        chosen, is_exchange = self._read_content(place, row, found, unused)
        is_whole = isinstance(chosen, list) and not any(COMPLETION in m for m in chosen)
        if is_whole and fold_name(name) == column_names.REJECTED_RESPONSE:
            rejected = self._replace_answer(place, chosen, name, row.get(name), unused)
        else:
            rejected, _ = self._read_content(place, other_row, other_columns, unused)
        asked = row.get(found.text[0])
        if is_exchange and preferences.lacks_prompt(chosen, asked):
            unused[found.text[0]] = "the answer is a whole conversation"
        record = Record(chosen, None, self.table.path, place, is_exchange, rejected=rejected)
        texts = preferences.get_texts(record)
        frame = [column for column in found.frame if is_filled(row.get(column))]
        why = texts and self._explain_plain(found, texts, bool(frame))
        if texts and why:
            unused |= dict.fromkeys(frame, why)
            record = preferences.join_texts(record, texts[0], texts[1:])
        else:
            record = preferences.mark_prompt(record)
        if texts or isinstance(chosen, str):
            self.account.pairs[(why or "") if texts else preferences.NO_PROMPT] += 1
        return record

    def _explain_plain(
        self, found: Columns, texts: tuple[str, str, str], is_framed: bool
    ) -> str | None:
        """Return why a pair of three texts stays plain; None if it becomes a chat."""
        wanted = self.wanted
        # Only TRL's column 'prompt' is known to hold more than questions.
        is_of_trl = fold_name(found.text[0]) == "prompt" and not wanted.text
        if wanted.joins_pairs:
            return preferences.FORCED
        if wanted.text and "," not in wanted.text:
            return None
        why = preferences.explain_format(*texts)
        if why == preferences.CONTINUED and is_framed:
            return None
        return why if is_of_trl or why == preferences.TEMPLATED else None

    def _replace_answer(
        self, place: str, chat: list[Message], name: str, answer: Any, unused: dict[str, str]
    ) -> list[Message]:
        """Return a chat with another answer to its last question, as ms-swift makes it."""
        start = 1 + max((at for at, m in enumerate(chat) if m["role"] == USER), default=-1)
        if start == len(chat):
            raise conversations.EmptyError("", "no answer")
        try:
            answer = conversations.parse_messages(answer, is_answer=True)
            answer = self._read_answer(name, answer, unused, is_rejected=True)
            said = conversations.read_side(answer, ASSISTANT)
            _check_characters(said)
        except conversations.EmptyError:
            raise
        except ValueError as error:
            raise self._make_error(place, name, error) from None
        self._check_nesting(place, said)
        return [*chat[:start], *said] if said[0]["role"] == ASSISTANT else said

    def _read_content(
        self, place: str, row: Mapping[str, Any], found: Columns, unused: dict[str, str]
    ) -> tuple[Any, bool]:
        """Return the text or the conversation of a row, and whether that is an exchange."""
        wanted = self.wanted
        shows_image = found.kind == "exchange" and any(is_filled(row.get(n)) for n in found.images)
        row = self._decode_cells(place, row, found)
        name, value = found.text[0], row.get(found.text[0])
        if found.kind == "exchange":
            value = _build_prompt([row.get(column) for column in found.text])
        if _is_empty(value) and not (shows_image and isinstance(value, str)):
            raise conversations.EmptyError("", "no text")
        is_exchange = found.kind == "exchange"
        # A loss on all answers must not take those in a prompt for something to learn.
        masks_prompt = wanted.answers and not (wanted.completions or wanted.pairs)
        try:
            if found.kind == "pair":
                content: Any = conversations.make_pair(*(_to_text(row.get(n)) for n in found.text))
            elif found.kind == "text" and not isinstance(value, list | dict):
                if not isinstance(content := value, str):
                    kind = type(value).__name__
                    raise ValueError(
                        f"is {kind}, neither a text nor messages with role and content"
                    )
            elif not is_exchange:
                content = conversations.read(value)
                is_exchange = found.answer is not None and content[-1]["role"] != ASSISTANT
                if found.answer and not is_exchange and is_filled(row.get(found.answer)):
                    unused[found.answer] = "the conversation ends with an answer already"
            if is_exchange:
                name = str(found.answer)
                answer = self._read_answer(name, row.get(name), unused, name == found.rejected)
                is_marked = wanted.completions or masks_prompt
                content = conversations.make_exchange(value, answer, is_marked)
                if not isinstance(answer, str) and found.kind == "exchange":
                    unused |= _find_unused(content, {n: row.get(n) for n in found.text})
            for name in found.frame:
                content = self._frame_chat(content, found, name, row.get(name), unused)
            if is_exchange and masks_prompt:
                content = conversations.mask_prompt(content)
            _check_characters(content)
        except conversations.EmptyError:
            raise
        except ValueError as error:
            raise self._make_error(place, name, error) from None
        self._check_nesting(place, content)
        return content, is_exchange

    def _check_roles(self, record: Record) -> None:
        """Raise EmptyError if only answers are learned, and an unknown role gives all of them."""
        wanted = self.wanted
        needs_answers = wanted.preferences or (wanted.answers and not wanted.pairs)
        if not needs_answers or isinstance(record.content, str):
            return
        for side in record.sides:
            chat = side.content[side.prompt_length :]
            last = chat[-1]["role"] if chat else ASSISTANT
            if last == ASSISTANT or (last == USER and wanted.unanswered):
                continue
            unknown = [*dict.fromkeys(conversations.list_unknown_roles(chat))]
            if unknown and all(message["role"] != ASSISTANT for message in chat):
                names = " and ".join(f"'{role}'" for role in unknown[:MAX_PLACES])
                raise conversations.EmptyError("", f"no role 'assistant', but {names}")

    def _check_nesting(self, place: str, content: Any) -> None:
        """Raise UnusableRowError if a chat's calls, tools or other fields are nested too deep."""
        level = [] if isinstance(content, str) else [m for m in content if len(m) > 2]
        for _ in range(limits.MOST_LEVELS + 1):
            if not level:
                return
            values = (x for one in level for x in (one.values() if isinstance(one, dict) else one))
            level = [value for value in values if isinstance(value, dict | list)]
        reason = f"a message or a tool is nested more than {limits.MOST_LEVELS} levels deep"
        raise UnusableRowError(self.table.path, place, reason)

    def _decode_cells(
        self, place: str, row: Mapping[str, Any], found: Columns
    ) -> Mapping[str, Any]:
        """Return a row with the question and the answer decoded, if they are messages as text."""
        if not (found.answer or self.wanted.preferences):
            return row
        decoded = dict(row)
        for name in filter(None, (found.text[0], found.answer)):
            value = row.get(name)
            if name != found.answer and found.follows_history and conversations.is_listed(value):
                value = self._read_history(place, row, found)
            elif found.answer:
                if self.table.format not in _TYPED:
                    value = conversations.parse_cell(value)
                value = conversations.decode_messages(value)
            value = conversations.parse_messages(value, is_answer=name == found.answer)
            if found.kind == "exchange" and (role := conversations.find_unknown_role(value)):
                fault = f"has the role {role!r}; write user or assistant"
                raise self._make_error(place, name, CellError(fault, "an unknown role"))
            decoded[name] = value
        # A column of the question may have its image, which is no part of its text.
        decoded |= dict.fromkeys({*found.text} & {*found.images}, "")
        question = decoded[found.text[0]]
        has_image = isinstance(question, list) and any(map(image_values.is_image_part, question))
        if has_image and found.answer:
            decoded[found.text[0]] = image_chats.wrap_parts(question, USER)
            decoded[found.answer] = image_chats.wrap_parts(decoded[found.answer], ASSISTANT)
        return decoded

    def _read_history(self, place: str, row: Mapping[str, Any], found: Columns) -> Any:
        """Return the messages before a row's answer; a chat that may be whole stays as it is."""
        history = row[found.text[0]]
        answer = row.get(str(found.answer))
        is_chat = found.kind == "messages"
        if is_chat and (conversations.are_messages(history) or not is_filled(answer)):
            return history
        try:
            messages = conversations.read_history(history, answer)
        except conversations.EmptyError:
            raise
        except ValueError as error:
            raise self._make_error(place, found.text[0], error) from None
        is_repeated = messages[-1:] == [{"role": ASSISTANT, "content": answer}]
        return messages[:-1] if is_repeated and not is_chat else messages

    def _frame_chat(
        self, chat: list[Message], found: Columns, name: str, value: Any, unused: dict[str, str]
    ) -> list[Message]:
        """Return a chat with the ``value`` of one of the columns in ``found.frame``."""
        if not value or not is_filled(value) or value == "[]":
            return chat
        if name == found.history:
            return [*conversations.read(value), *chat]
        if name == found.tools:
            return conversations.add_tools(chat, value)
        if name == found.template_arguments:
            return conversations.add_template_arguments(chat, value)
        if chat[0]["role"] == SYSTEM and chat[0]["content"] != value:
            unused[name] = "the conversation has a system message already"
        return conversations.add_system(chat, value)

    def _read_answer(
        self, name: str, answer: Any, unused: dict[str, str], is_rejected: bool
    ) -> Any:
        """Return an answer as a text or as messages; of several, the first."""
        if _is_empty(answer) and self.wanted.unanswered:
            return ""
        if _is_empty(answer):
            raise conversations.EmptyError("", "no answer")
        if isinstance(answer, str):
            return answer
        is_list = isinstance(answer, list) and all(isinstance(x, str | list) for x in answer)
        if self.wanted.preferences and is_list:
            if len(answer) > 1 and not is_rejected:
                raise ValueError("lists several answers; write one chosen answer in each row")
            if len(answer) > 1:
                unused[name] = _SEVERAL
            return self._read_answer(name, answer[0], unused, is_rejected)
        if conversations.are_messages(answer):
            messages = conversations.read(answer, ASSISTANT)
            if any(message["role"] == ASSISTANT for message in messages):
                return answer
            return _to_text(answer)
        several = answer.get("text") if isinstance(answer, Mapping) else answer
        if not isinstance(several, list) or (several is answer and fold_name(name) != "answers"):
            return _to_text(answer)
        if not several:
            raise conversations.EmptyError("", "no answer")
        first, *others = (_to_text(x.get("text", x) if isinstance(x, dict) else x) for x in several)
        if {*others} - {first}:
            unused[name] = _SEVERAL
        return first

    def _count_fields(self, record: Record, start: int = 0) -> None:
        messages, fields = record.content, self.account.fields
        for place, message in enumerate(messages[start:], start):
            if len(message) == 2:
                continue
            is_earlier = _is_earlier(messages, place)
            for key in message:
                if key not in _UNCOUNTED_KEYS:
                    at = message["role"], key, is_earlier
                    if at not in fields:
                        fields[at] = Field(key, messages, place, record.where, record.exchange)
                    fields[at].count += 1

    def _make_error(self, place: str, column: str, error: ValueError) -> UnusableRowError:
        kind = f"'{column}': {get_kind(error)}"
        return UnusableRowError(self.table.path, place, f"'{column}' {error}", kind)


def is_filled(value: Any) -> bool:
    """Return whether a cell has anything in it."""
    return bool(value) if isinstance(value, (list, dict)) else has_value(value) and value == value


def _is_empty(value: Any) -> bool:
    return not is_filled(value) and value != {}


def add_system(record: Record, system: str) -> None:
    """Begin a conversation, or both of a pair, with a system prompt."""

    def add(chat: list[Message]) -> list[Message]:
        first = dict(chat[0])
        # The first message holds these for its whole conversation.
        keys = first.keys() & {"tools", conversations.TEMPLATE_ARGUMENTS}
        moved = {key: first.pop(key) for key in sorted(keys)}
        return [{"role": SYSTEM, "content": system, **moved}, first, *chat[1:]]

    record.content = add(record.content)
    if record.rejected is not None:
        record.rejected = add(record.rejected)
        record.prompt_length += 1


def _find_unused(messages: list[Message], cells: Mapping[str, Any]) -> dict[str, str]:
    """Return the columns whose texts are not in the messages, with the reason."""
    return {
        name: "the answer is a whole conversation"
        for name, text in cells.items()
        if isinstance(text, str) and not any(text.strip() in m["content"] for m in messages)
    }


def _build_prompt(parts: list[Any]) -> Any:
    """Return a question together with its context."""
    if conversations.are_messages(parts[0]):
        return parts[0]
    return BETWEEN.join(_to_text(part, "\n") for part in parts if is_filled(part))


def _to_text(value: Any, joint: str | None = None) -> str:
    """Return a cell as text: JSON, unless it is a text, or a list of texts to be joined."""
    if not is_filled(value):
        raise conversations.EmptyError("", "no text")
    if isinstance(value, list) and all(isinstance(text, str) for text in value):
        value = (joint or "").join(value) if joint or len(value) == 1 else value
    if isinstance(value, list | dict | bool):
        return json.dumps(value, ensure_ascii=False, default=str)
    return str(value)


def _check_characters(content: Any) -> None:
    """JSON allows for texts that can't be written."""
    is_chat = not isinstance(content, str)
    for said in [m["content"] for m in content] if is_chat else [content]:
        if said.isascii():
            continue
        # The surrogates around an image are not the user's.
        text = image_values.PART.sub(r"\1", said) if is_chat else said
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueError("has half a character, a lone surrogate") from None
