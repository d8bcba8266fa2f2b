"""Texts as tokens, by the tokenizer that a model comes with."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.config import chat_template
from thinwire.config.config import RULES, Config, ConfigError
from thinwire.data.conversations import ASSISTANT, completion, is_learned, is_pair
from thinwire.data.record import Record
from thinwire.data.rows import Field
from thinwire.data.rules import switches
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.tasks.pretrained.chats import ChatTemplate, TemplateError, shared_length
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.words import one_line

_CHUNK = 2048  # records
_OF_PROCESSOR = "chat_template.json"


@dataclasses.dataclass(frozen=True)
class Tokens:
    """The concatenated tokens of some texts.

    Attributes:
        ids: The token ids, int32.
        starts: The start of each text and the end of the last one, int64.
        counts: Whether the loss counts each token, bool. None means that it counts all.
        targets: The target of each token, int32, if that is not the next token.
    """

    ids: Tensor
    starts: Tensor
    counts: Tensor | None = None
    targets: Tensor | None = None

    def __len__(self) -> int:
        return len(self.starts) - 1


def joined(
    texts: Sequence[Sequence[int]],
    counts: Sequence[Sequence[bool]] | None = None,
    targets: Tensor | None = None,
) -> Tokens:
    """The tokens of texts that are lists of ids."""
    lengths = torch.tensor([0, *map(len, texts)])
    return Tokens(
        torch.tensor(list(itertools.chain.from_iterable(texts)), dtype=torch.int32),
        lengths.cumsum(0),
        None if counts is None else torch.tensor(list(itertools.chain.from_iterable(counts))),
        targets,
    )


def chained(parts: Sequence[Tokens]) -> Tokens:
    """The tokens of all texts of ``parts``."""
    sizes = torch.cat([part.starts.diff() for part in parts])
    counts = [part.counts for part in parts if part.counts is not None]
    targets = [part.targets for part in parts if part.targets is not None]
    return Tokens(
        torch.cat([part.ids for part in parts]),
        torch.cat([sizes.new_zeros(1), sizes.cumsum(0)]),
        torch.cat(counts) if counts else None,
        torch.cat(targets) if targets else None,
    )


class Tokenizer:
    """The tokenizer of a model.

    Args:
        source: The model's folder or id.
        template: The value of ``data.chat_template``, which replaces the model's chat template.
        rules: The value of ``data.rules``. Runs that began with 1 or 2 keep their tokens.
        date: The value of ``data.date``; today by default.

    Raises:
        ConfigError: If the model has no tokenizer, or the template can't be used.
    """

    def __init__(
        self, source: str, template: str | None = None, rules: int = RULES, date: str | None = None
    ) -> None:
        import transformers

        origin = Files(source)
        fault, files = "", ["tokenizer.json"]  # which is enough, whatever the class names
        try:
            found = transformers.AutoTokenizer.from_pretrained(
                origin.source, revision=origin.revision, trust_remote_code=False
            )
            self.own: Any = found
            names = self.own.vocab_files_names.values()
            files = list(dict.fromkeys([*files, *names])) if names else []
        except Exception as error:  # noqa: BLE001  whatever is wrong with its files
            fault = one_line(error)
            if "trust_remote_code" in fault:
                fault = "it needs custom code, which is not run"
        try:  # without them it is made all the same, and knows no word
            if files and origin.first(*files) is None:
                fault = fault or f"there is no {' or '.join(files)}"
        except HubError as error:
            raise ConfigError(f"--model.path: {error}") from None
        if fault:
            raise ConfigError(f"--model.path: {source} has no tokenizer: {fault}")
        self.end: int | None = self.own.eos_token_id
        self._remembered: dict[tuple[str, bool, str], tuple[list[int], list[bool]]] | None = None
        self._is_legacy = not switches(rules).fits_chat_template
        adds_begin = self.own("")["input_ids"][:1] == [self.own.bos_token_id]
        may_repeat = adds_begin and switches(rules).begins_once
        self._begin_twice = [self.own.bos_token_id] * 2 if may_repeat else None
        try:
            self._day = datetime.date.fromisoformat(date) if date else datetime.date.today()
        except ValueError:
            raise ConfigError(f"--data.date {date} is not a date; write it as 2026-01-31") from None
        self._templates = {
            tools: ChatTemplate(
                self.own, tools, self._is_legacy, switches(rules).aliases_reasoning, self._day
            )
            for tools in (False, True)
        }
        if template is not None:
            self.own.chat_template = chat_template.read(template)
            try:
                self.template.check()
            except TemplateError as error:
                raise ConfigError(f"--data.chat-template: {error}") from None
        elif not self.own.chat_template and not self._is_legacy:
            with contextlib.suppress(HubError):  # most models have none, and need no hub for that
                if (file := origin.find(_OF_PROCESSOR)) is not None:
                    self.own.chat_template = chat_template.of_file(file, "--model.path")

    @classmethod
    def of(cls, config: Config) -> Tokenizer:
        """Return the tokenizer that turns the data of a run into tokens."""
        return cls(
            config.model.source, config.data.chat_template, config.data.rules, config.data.date
        )

    @property
    def date(self) -> str | None:
        """The date that the chat template writes; None if it writes none."""
        return self._day.isoformat() if "strftime_now" in str(self.own.chat_template) else None

    @property
    def template(self) -> ChatTemplate:
        """The template for chats without tools."""
        return self._templates[False]

    @property
    def end_of_turn(self) -> int | None:
        """The added token with which the chat template ends the last answer, if there is one."""
        try:
            tag = self.template.end_of_turn if self.own.chat_template else None
        except TemplateError:
            return None
        token: int | None = self.own.get_added_vocab().get(tag)
        return token

    @property
    def pad(self) -> int:
        """The padding token, which the model never attends to."""
        return self.own.pad_token_id if self.own.pad_token_id is not None else self.end or 0

    def _pad_among(self, words: int | None) -> int:
        """Return a padding token that a model with so many tokens has.

        People often add one to the tokenizer, and leave the embedding as it is.
        """
        choices = (self.pad, self.end or 0, 0)
        return next(token for token in choices if words is None or token < words)

    def continued(self, records: Sequence[Record], loss: str) -> Tokens:
        """Tokenize texts for language modelling, each with an end token. ``loss`` selects the
        tokens of messages that count."""
        tokenize = self._continued if self._remembered is None else self._continued_once
        return chained([tokenize(some, loss) for some in chunks(records)])

    def _remember(self) -> None:
        """Keep the results of ``continued`` from now on, so that no text is tokenized twice."""
        self._remembered = {}

    def _continued_once(self, records: Sequence[Record], loss: str) -> Tokens:
        known = self._remembered
        assert known is not None
        keys = [(loss, record.exchange, repr(record.content)) for record in records]
        new = {key: record for key, record in zip(keys, records, strict=True) if key not in known}
        tokens = self._continued([*new.values()], loss)
        for key, (first, end) in zip(new, itertools.pairwise(tokens.starts.tolist()), strict=True):
            counts = [] if tokens.counts is None else tokens.counts[first:end].tolist()
            known[key] = tokens.ids[first:end].tolist(), counts
        ids = [known[key][0] for key in keys]
        return joined(ids, None if loss == "all" else [known[key][1] for key in keys])

    def loses(self, field: Field, loss: str) -> str | None:
        """Return why a field of messages has no effect on the tokens; None if it has one."""
        message = dict(field.example[field.place])
        if field.key == "content":
            message["content"] = f"another {message['content']}"
        else:
            del message[field.key]
        changed = [*field.example[: field.place], message, *field.example[field.place + 1 :]]
        chats = (field.example, changed)
        try:
            one, other = (
                self._continued([Record(chat, None, field.where, "", field.exchange)], loss)
                for chat in chats
            )
        except ConfigError:  # The template needs the field, or reports its own fault later.
            return None
        if not torch.equal(one.ids, other.ids):
            return None
        counts = [
            [] if tokens.counts is None else tokens.counts.tolist() for tokens in (one, other)
        ]
        if counts[0] != counts[1]:
            return None
        if field.key == "weight":
            return "only 0 or false has an effect, with --data.loss assistant"
        if not self.own.chat_template:
            return "no chat template"
        return "the chat template does not write that"

    def stream(self, texts: Sequence[tuple[str, bool]]) -> list[int]:
        """The tokens of texts that follow each other, with a mark behind those that end."""
        ids: list[int] = []
        for part, (_, ends) in zip(self.ids([text for text, _ in texts]), texts, strict=True):
            ids += self._ended(part) if ends else part
        return ids

    def _continued(self, records: Sequence[Record], loss: str) -> Tokens:
        plain = iter(self.ids([r.content for r in records if isinstance(r.content, str)]))
        texts, counts = [], []
        for record in records:
            if isinstance(record.content, str):
                ids = self._ended(next(plain))
                answers = [True] * len(ids)
            elif loss == "completion" and record.exchange:
                ids, answers = self._completion(record)
            elif self._joins(record):
                ids, answers = self._exchange(record)
            else:
                ids, answers = self._chat(record, loss)
            texts.append(ids)
            counts.append(answers)
        return joined(texts, None if loss == "all" else counts)

    def classified(self, records: Sequence[Record], most: int) -> tuple[Tokens, list[int]]:
        """Return the tokens of texts for a classifier, and their untruncated lengths.

        Texts of more than ``most`` tokens are truncated before their end token.
        """
        parts = [self._classified(some, most) for some in chunks(records)]
        return chained([part for part, _ in parts]), [size for _, some in parts for size in some]

    def _classified(self, records: Sequence[Record], most: int) -> tuple[Tokens, list[int]]:
        texts = [self._text(record) for record in records]
        found = self.ids(texts)
        sizes = list(map(len, found))
        long = [place for place, size in enumerate(sizes) if size > most]
        if long:
            some = [texts[place] for place in long]
            cut = self.ids(some, truncation=True, max_length=most)
            for place, ids in zip(long, cut, strict=True):
                found[place] = ids
        return joined(found), sizes

    def ids(self, texts: list[Any], **options: Any) -> list[list[int]]:
        """The tokens of each text; all at once, which is many times as fast."""
        found = self.own(texts, verbose=False, **options)["input_ids"] if texts else []
        return [ids[1:] if self._repeats_begin(ids) else ids for ids in found]

    def _repeats_begin(self, ids: list[int]) -> bool:
        """Whether the tokenizer has added a BOS token to a text that has one."""
        return ids[:2] == self._begin_twice

    def _text(self, record: Record) -> str | tuple[str, ...]:
        if isinstance(record.content, str):
            return record.content
        if is_pair(record.content):
            return tuple(text["content"] for text in record.content)
        if self._joins(record):
            return "".join(_exchanged(record))
        return self._rendered(record, record.content)

    def _ended(self, ids: list[int]) -> list[int]:
        """A text's tokens with the mark at its end."""
        return ids if self.end is None or ids[-1:] == [self.end] else [*ids, self.end]

    def _joins(self, record: Record) -> bool:
        """Whether a question and its answer are one text, since no template writes them."""
        return record.exchange and not self.own.chat_template

    def _exchange(self, record: Record) -> tuple[list[int], list[bool]]:
        """The tokens of a question and its answer, and which are the answer's."""
        question, answer = _exchanged(record)
        encoded = self.own(question + answer, return_offsets_mapping=True, verbose=False)
        ids = self._ended(encoded["input_ids"])
        answers = [stop > len(question) for _, stop in encoded["offset_mapping"]]
        answers += [True] * (len(ids) - len(answers))
        answers[-1] = True  # the mark at the end, which may have no place in the text
        first = self._repeats_begin(ids)
        return ids[first:], answers[first:]

    def _completion(self, record: Record) -> tuple[list[int], list[bool]]:
        """Return the tokens of a prompt and its completion, and which are the completion's: as in
        TRL, those from the first that the prompt alone does not have."""
        place, are_texts = completion(record.content)
        if are_texts:
            question, answer = (message["content"] for message in record.content)
            prompt, ids = self.ids([question, question + answer])
            ids = self._ended(ids)
        elif self._joins(record):
            return self._exchange(record)
        else:
            ids, _ = self._chat(record, "all")
            prompt = self.as_written(self._rendered(record, record.content[:place], True))
        given = shared_length(prompt, ids)
        return ids, [at >= given for at in range(len(ids))]

    def as_written(self, text: str) -> list[int]:
        """Return the tokens of a text that has its special tokens already."""
        ids: list[int] = self.own(text, add_special_tokens=False, verbose=False)["input_ids"]
        return ids

    @contextlib.contextmanager
    def _template_for(self, record: Record) -> Iterator[ChatTemplate]:
        """Yield the template for a conversation; its errors name the record."""
        if not self.own.chat_template:
            raise ConfigError(
                f"{record.where} has messages, but the model's tokenizer has no chat template; "
                "give one with --data.chat-template, use a chat model, or give texts, or "
                "columns for question and answer"
            )
        try:
            yield self._templates[bool(record.content[0].get("tools"))]
        except TemplateError as error:
            raise ConfigError(f"{record.where}: {error}") from None

    def _rendered(self, record: Record, messages: Any, prompt: bool = False) -> str:
        """Messages as the model's chat template writes them."""
        with self._template_for(record) as template:
            return template.text(messages, prompt)

    def _chat(self, record: Record, loss: str) -> tuple[list[int], list[bool]]:
        """The tokens of a conversation, and which of them count."""
        with self._template_for(record) as template:
            if loss == ASSISTANT and not self._is_legacy:
                return template.tokens(record.content)
            whole = template.whole(record.content)
        if loss == ASSISTANT:
            return self._legacy_answers(record, whole)
        ids = self.as_written(whole)
        return ids, [True] * len(ids)

    def _legacy_answers(self, record: Record, whole: str) -> tuple[list[int], list[bool]]:
        """Return the tokens of a conversation, and which are the assistant's by rules 1 and 2."""
        encoded = self.own(
            whole, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        said = [
            (self._until(record, whole, place, True), self._until(record, whole, place + 1, False))
            for place, message in enumerate(record.content)
            if is_learned(message)
        ]
        answers = [
            any(first <= start < stop for first, stop in said)
            for start, _ in encoded["offset_mapping"]
        ]
        return encoded["input_ids"], answers

    def _until(self, record: Record, whole: str, count: int, prompt: bool) -> int:
        """Return how many characters of ``whole`` the first ``count`` messages take.

        With ``prompt``, the generation prompt of the next message counts too.
        """
        part = self._rendered(record, list(record.content)[:count], prompt) if count else ""
        if not whole.startswith(part):
            raise ConfigError(
                f"{record.where}: the chat template writes earlier messages in another way once "
                "others follow, so the assistant's answers can't be found; leave out "
                "--data.loss assistant, or split the conversation"
            )
        return len(part)


def chunks(records: Sequence[Record]) -> Iterator[Sequence[Record]]:
    """Yield the records in chunks, since a tokenizer's output is a hundred times as large as the
    ids."""
    starts = range(0, max(1, len(records)), _CHUNK)
    return (records[at : at + _CHUNK] for at in tracked("tokenizing", starts, len(starts)))


def _exchanged(record: Record) -> tuple[str, str]:
    """A question, with what leads to it, and its answer on a line of its own."""
    *before, answer = (message["content"] for message in record.content)
    question = "\n\n".join(before)
    apart = question[-1:].isspace() or answer[:1].isspace()
    return question + ("" if apart else "\n"), answer
