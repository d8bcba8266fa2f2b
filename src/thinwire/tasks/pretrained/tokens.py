"""Tokenizes texts and chats with the tokenizer of a pretrained model."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire.config import chat_template
from thinwire.config.config import RULES, Config, ConfigError
from thinwire.config.resumed_settings import KEPT
from thinwire.data.conversations import ASSISTANT, completion, is_learned, is_pair
from thinwire.data.record import Record
from thinwire.data.rows import Field
from thinwire.data.rules import switches
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.tasks.pretrained.chats import ChatTemplate, TemplateError, common_prefix_length
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.words import one_line

_CHUNK = 2048  # records
_PROCESSOR_TEMPLATE = "chat_template.json"


@dataclasses.dataclass(frozen=True)
class Tokens:
    """The concatenated tokens of some texts.

    Attributes:
        ids: The token ids, int32.
        starts: The start of each text and the end of the last one, int64.
        loss_mask: Whether the loss counts each token, bool. None means that it counts all.
        targets: The target of each token, int32, if that is not the next token.
    """

    ids: Tensor
    starts: Tensor
    loss_mask: Tensor | None = None
    targets: Tensor | None = None

    def __len__(self) -> int:
        return len(self.starts) - 1


def tokens_from_lists(
    texts: Sequence[Sequence[int]],
    masks: Sequence[Sequence[bool]] | None = None,
    targets: Tensor | None = None,
) -> Tokens:
    """Concatenate texts that are given as lists of token ids."""
    lengths = torch.tensor([0, *map(len, texts)])
    return Tokens(
        torch.tensor(list(itertools.chain.from_iterable(texts)), dtype=torch.int32),
        lengths.cumsum(0),
        None if masks is None else torch.tensor(list(itertools.chain.from_iterable(masks))),
        targets,
    )


def concat_tokens(chunks: Sequence[Tokens]) -> Tokens:
    """Concatenate the texts of several ``Tokens``."""
    sizes = torch.cat([chunk.starts.diff() for chunk in chunks])
    masks = [chunk.loss_mask for chunk in chunks if chunk.loss_mask is not None]
    targets = [chunk.targets for chunk in chunks if chunk.targets is not None]
    return Tokens(
        torch.cat([chunk.ids for chunk in chunks]),
        torch.cat([sizes.new_zeros(1), sizes.cumsum(0)]),
        torch.cat(masks) if masks else None,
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
        self.hf = _load_tokenizer(source)
        self.source = source
        #: The arguments that the chat template has as its defaults.
        self.arguments: dict[str, Any] = {}
        self.eos_id: int | None = self.hf.eos_token_id
        self._cache: dict[tuple[str, bool, str], tuple[list[int], list[bool]]] | None = None
        self._is_legacy = not switches(rules).fits_chat_template
        adds_begin = self.hf("")["input_ids"][:1] == [self.hf.bos_token_id]
        may_repeat = adds_begin and switches(rules).begins_once
        self._double_bos = [self.hf.bos_token_id] * 2 if may_repeat else None
        try:
            self._day = datetime.date.fromisoformat(date) if date else datetime.date.today()
        except ValueError:
            raise ConfigError(f"--data.date {date} is not a date; write it as 2026-01-31") from None
        aliases = switches(rules).aliases_reasoning
        self._templates = {
            tools: ChatTemplate(self.hf, tools, self._is_legacy, aliases, self._day)
            for tools in (False, True)
        }
        if template is not None:
            self.hf.chat_template = chat_template.read(template)
            try:
                self.template.validate()
            except TemplateError as error:
                raise ConfigError(f"--data.chat-template: {error}") from None
        elif not self.hf.chat_template and not self._is_legacy:
            with contextlib.suppress(HubError):  # most models have none, and need no hub for that
                if (file := Files(source).find(_PROCESSOR_TEMPLATE)) is not None:
                    self.hf.chat_template = chat_template.of_file(file, "--model.path")

    @classmethod
    def from_config(cls, config: Config) -> Tokenizer:
        """Return the tokenizer that turns the data of a run into tokens."""
        data = config.data
        return cls(config.model.source, data.chat_template, data.rules, data.date)

    @classmethod
    def of_run(cls, config: Config, folder: Path) -> Tokenizer:
        """Return the tokenizer that writes prompts as the run in ``folder`` was trained.

        It needs the base model only if the run has not kept its files.
        """
        data = config.data
        source = str(folder / KEPT) if (folder / KEPT).is_dir() else config.model.source
        return cls(source, data.chat_template, data.rules, data.date)

    @property
    def date(self) -> str | None:
        """The date that the chat template writes; None if it writes none."""
        return self._day.isoformat() if "strftime_now" in str(self.hf.chat_template) else None

    @property
    def template(self) -> ChatTemplate:
        """The template for chats without tools."""
        return self._templates[False]

    @property
    def end_of_turn(self) -> int | None:
        """The added token with which the chat template ends the last answer, if there is one."""
        try:
            tag = self.template.end_of_turn if self.hf.chat_template else None
        except TemplateError:
            return None
        token: int | None = self.hf.get_added_vocab().get(tag)
        return token

    @property
    def pad(self) -> int:
        """The padding token, which the model never attends to."""
        return self.hf.pad_token_id if self.hf.pad_token_id is not None else self.eos_id or 0

    def choose_pad_token(self, vocab_size: int | None) -> int:
        """Return a padding token that a model with so many tokens has.

        People often add one to the tokenizer, and leave the embedding as it is.
        """
        choices = (self.pad, self.eos_id or 0, 0)
        return next(token for token in choices if vocab_size is None or token < vocab_size)

    def encode_for_lm(self, records: Sequence[Record], loss: str) -> Tokens:
        """Tokenize texts for language modelling, each with an end token. ``loss`` selects the
        tokens of messages that count."""
        tokenize = self._encode_records if self._cache is None else self._encode_cached
        return concat_tokens([tokenize(chunk, loss) for chunk in iter_chunks(records)])

    def enable_cache(self) -> None:
        """Cache the results of ``encode_for_lm``, so that no text is tokenized twice."""
        self._cache = {}

    def _encode_cached(self, records: Sequence[Record], loss: str) -> Tokens:
        cache = self._cache
        assert cache is not None
        keys = [(loss, record.exchange, repr(record.content)) for record in records]
        new = {key: record for key, record in zip(keys, records, strict=True) if key not in cache}
        tokens = self._encode_records([*new.values()], loss)
        for key, (first, end) in zip(new, itertools.pairwise(tokens.starts.tolist()), strict=True):
            mask = [] if tokens.loss_mask is None else tokens.loss_mask[first:end].tolist()
            cache[key] = tokens.ids[first:end].tolist(), mask
        ids = [cache[key][0] for key in keys]
        return tokens_from_lists(ids, None if loss == "all" else [cache[key][1] for key in keys])

    def why_unused(self, field: Field, loss: str) -> str | None:
        """Return why a field of messages has no effect on the tokens; None if it has one."""
        message = dict(field.example[field.place])
        if field.key == "content":
            message["content"] = f"another {message['content']}"
        else:
            del message[field.key]
        changed = [*field.example[: field.place], message, *field.example[field.place + 1 :]]
        chats = (field.example, changed)
        try:
            before, after = (
                self._encode_records([Record(chat, None, field.where, "", field.exchange)], loss)
                for chat in chats
            )
        except ConfigError:  # The template needs the field, or reports its own fault later.
            return None
        if not torch.equal(before.ids, after.ids):
            return None
        masks = [[] if x.loss_mask is None else x.loss_mask.tolist() for x in (before, after)]
        if masks[0] != masks[1]:
            return None
        if field.key == "weight":
            return "only 0 or false has an effect, with --data.loss assistant"
        if not self.hf.chat_template:
            return "no chat template"
        return "the chat template does not write that"

    def encode_stream(self, texts: Sequence[tuple[str, bool]]) -> list[int]:
        """Tokenize consecutive texts, and append the EOS token to those flagged as complete."""
        ids: list[int] = []
        pieces = self.encode_texts([text for text, _ in texts])
        for piece, (_, ends) in zip(pieces, texts, strict=True):
            ids += self._append_eos(piece) if ends else piece
        return ids

    def _encode_records(self, records: Sequence[Record], loss: str) -> Tokens:
        plain = iter(self.encode_texts([r.content for r in records if isinstance(r.content, str)]))
        texts, masks = [], []
        for record in records:
            if isinstance(record.content, str):
                ids = self._append_eos(next(plain))
                mask = [True] * len(ids)
            elif loss == "completion" and record.exchange:
                ids, mask = self._encode_completion(record)
            elif self._is_plain_exchange(record):
                ids, mask = self._encode_exchange(record)
            else:
                ids, mask = self._encode_chat(record, loss)
            texts.append(ids)
            masks.append(mask)
        return tokens_from_lists(texts, None if loss == "all" else masks)

    def encode_for_classifier(
        self, records: Sequence[Record], limit: int
    ) -> tuple[Tokens, list[int]]:
        """Return the tokens of texts for a classifier, and their untruncated lengths.

        Texts of more than ``limit`` tokens are truncated before their end token.
        """
        parts = [self._encode_truncated(chunk, limit) for chunk in iter_chunks(records)]
        sizes = [size for _, chunk in parts for size in chunk]
        return concat_tokens([tokens for tokens, _ in parts]), sizes

    def _encode_truncated(self, records: Sequence[Record], limit: int) -> tuple[Tokens, list[int]]:
        texts = [self._classifier_input(record) for record in records]
        encoded = self.encode_texts(texts)
        sizes = list(map(len, encoded))
        long = [index for index, size in enumerate(sizes) if size > limit]
        if long:
            long_texts = [texts[index] for index in long]
            cut = self.encode_texts(long_texts, truncation=True, max_length=limit)
            for index, ids in zip(long, cut, strict=True):
                encoded[index] = ids
        return tokens_from_lists(encoded), sizes

    def encode_texts(self, texts: list[Any], **options: Any) -> list[list[int]]:
        """Tokenize texts in one call, which is many times faster than one by one."""
        encoded = self.hf(texts, verbose=False, **options)["input_ids"] if texts else []
        return [ids[1:] if self._has_double_bos(ids) else ids for ids in encoded]

    def _has_double_bos(self, ids: list[int]) -> bool:
        """Whether the tokenizer has added a BOS token to a text that has one."""
        return ids[:2] == self._double_bos

    def _classifier_input(self, record: Record) -> str | tuple[str, ...]:
        if isinstance(record.content, str):
            return record.content
        if is_pair(record.content):
            return tuple(text["content"] for text in record.content)
        if self._is_plain_exchange(record):
            return "".join(_question_and_answer(record))
        return self._render_chat(record, record.content)

    def _append_eos(self, ids: list[int]) -> list[int]:
        """Return ``ids`` with the EOS token at the end."""
        return ids if self.eos_id is None or ids[-1:] == [self.eos_id] else [*ids, self.eos_id]

    def _is_plain_exchange(self, record: Record) -> bool:
        """Return whether a question and its answer are joined as text, for lack of a template."""
        return record.exchange and not self.hf.chat_template

    def _encode_exchange(self, record: Record) -> tuple[list[int], list[bool]]:
        """Return the tokens of a question and its answer, and a mask of the answer."""
        question, answer = _question_and_answer(record)
        encoded = self.hf(question + answer, return_offsets_mapping=True, verbose=False)
        ids = self._append_eos(encoded["input_ids"])
        mask = [stop > len(question) for _, stop in encoded["offset_mapping"]]
        mask += [True] * (len(ids) - len(mask))
        mask[-1] = True  # the mark at the end, which may have no place in the text
        first = self._has_double_bos(ids)
        return ids[first:], mask[first:]

    def _encode_completion(self, record: Record) -> tuple[list[int], list[bool]]:
        """Return the tokens of a prompt and its completion, and which are the completion's: as in
        TRL, those from the first that the prompt alone does not have."""
        index, are_texts = completion(record.content)
        if are_texts:
            question, answer = (message["content"] for message in record.content)
            prompt, ids = self.encode_texts([question, question + answer])
            ids = self._append_eos(ids)
        elif self._is_plain_exchange(record):
            return self._encode_exchange(record)
        else:
            ids, _ = self._encode_chat(record, "all")
            prompt = self.encode_verbatim(self._render_chat(record, record.content[:index], True))
        start = common_prefix_length(prompt, ids)
        return ids, [at >= start for at in range(len(ids))]

    def encode_verbatim(self, text: str) -> list[int]:
        """Return the tokens of a text that has its special tokens already."""
        ids: list[int] = self.hf(text, add_special_tokens=False, verbose=False)["input_ids"]
        return ids

    @contextlib.contextmanager
    def _template_for_record(self, record: Record) -> Iterator[ChatTemplate]:
        """Yield the template for a conversation; its errors name the record."""
        if not self.hf.chat_template:
            raise ConfigError(
                f"{record.where} has messages, but the model's tokenizer has no chat template; "
                "give one with --data.chat-template, use a chat model, or give texts, or "
                "columns for question and answer"
            )
        try:
            yield self._templates[bool(record.content[0].get("tools"))]
        except TemplateError as error:
            raise ConfigError(f"{record.where}: {error}") from None

    def _render_chat(self, record: Record, messages: Any, prompt: bool = False) -> str:
        """Render messages with the model's chat template."""
        with self._template_for_record(record) as template:
            return template.render(messages, prompt)

    def _encode_chat(self, record: Record, loss: str) -> tuple[list[int], list[bool]]:
        """Return the tokens of a conversation and their loss mask."""
        with self._template_for_record(record) as template:
            if loss == ASSISTANT and not self._is_legacy:
                return template.tokenize_with_mask(record.content)
            text = template.render_checked(record.content)
        if loss == ASSISTANT:
            return self._encode_legacy_chat(record, text)
        ids = self.encode_verbatim(text)
        return ids, [True] * len(ids)

    def _encode_legacy_chat(self, record: Record, text: str) -> tuple[list[int], list[bool]]:
        """Return the tokens of a conversation, and which are the assistant's by rules 1 and 2."""
        encoded = self.hf(
            text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        spans = []
        for index, message in enumerate(record.content):
            if is_learned(message):
                first = self._rendered_length(record, text, index, True)
                spans.append((first, self._rendered_length(record, text, index + 1, False)))
        offsets = encoded["offset_mapping"]
        mask = [any(first <= start < stop for first, stop in spans) for start, _ in offsets]
        return encoded["input_ids"], mask

    def _rendered_length(self, record: Record, text: str, count: int, prompt: bool) -> int:
        """Return how many characters of ``text`` the first ``count`` messages take.

        With ``prompt``, the generation prompt of the next message counts too.
        """
        prefix = self._render_chat(record, list(record.content)[:count], prompt) if count else ""
        if not text.startswith(prefix):
            raise ConfigError(
                f"{record.where}: the chat template writes earlier messages in another way once "
                "others follow, so the assistant's answers can't be found; leave out "
                "--data.loss assistant, or split the conversation"
            )
        return len(prefix)


def _load_tokenizer(source: str) -> Any:
    """Load the tokenizer of the transformers library. Raises ConfigError."""
    import transformers

    origin = Files(source)
    fault, files = "", ["tokenizer.json"]  # which is enough, whatever the class names
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(
            origin.source, revision=origin.revision, trust_remote_code=False
        )
        names = tokenizer.vocab_files_names.values()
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
    return tokenizer


def iter_chunks(records: Sequence[Record]) -> Iterator[Sequence[Record]]:
    """Yield the records in chunks, since a tokenizer's output is a hundred times as large as the
    ids."""
    starts = range(0, max(1, len(records)), _CHUNK)
    return (records[at : at + _CHUNK] for at in tracked("tokenizing", starts, len(starts)))


def _question_and_answer(record: Record) -> tuple[str, str]:
    """Return a record's question with all earlier messages, and its answer on a new line."""
    *before, answer = (message["content"] for message in record.content)
    question = "\n\n".join(before)
    has_space = question[-1:].isspace() or answer[:1].isspace()
    return question + ("" if has_space else "\n"), answer
