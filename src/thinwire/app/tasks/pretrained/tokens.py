"""Tokenizes texts and chats with the tokenizer of a pretrained model."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.app.config import chat_template
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.data.conversations import (
    ASSISTANT,
    TEMPLATE_ARGUMENTS,
    USER,
    Message,
    find_completion,
    is_learned,
    is_pair,
)
from thinwire.app.data.message_parts import REASONING
from thinwire.app.data.record import Record
from thinwire.app.data.rows import Field
from thinwire.app.runs.adapter_config import read_template
from thinwire.app.runs.chat_setup import read_stop_tokens
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import BASE_DEFAULTS
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.chats.control_tokens import ControlTokens
from thinwire.app.tasks.pretrained.chats.encoding import ChatWriter, list_asked
from thinwire.app.tasks.pretrained.chats.image_tokens import ImageWriter
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.rows import WHOLE, Row, WrittenChat
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate
from thinwire.app.tasks.pretrained.chats.template_defaults import (
    add_defaults,
    read_defaults,
    remove_defaults,
)
from thinwire.app.tasks.pretrained.chats.thinking import OFF, ON, Thinking
from thinwire.app.tasks.pretrained.facts import load_facts
from thinwire.app.tasks.pretrained.hf_tokenizer import choose_pad_token, load_hf_tokenizer
from thinwire.app.tasks.pretrained.token_lists import (
    Tokens,
    concat_tokens,
    tokens_from_lists,
    tokens_from_rows,
)
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.models.images.table import FIRST_ID
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.errors import blame

CHUNK = 2048  # records that are tokenized at a time
_IMAGE_CHUNK = 32  # Each image has hundreds of tokens.
_MAX_TEMPLATES = 64  # sets of arguments whose probes are kept
_PROCESSOR_TEMPLATE = "chat_template.json"
#: Recurrent layers see a shared token once for each branch. That is about this share of its cost.
#: A CPU took 0.29 and 0.39 for two chats with the small Qwen3.5 of the benchmarks. Wider models
#: spend more of their time in matrices, which see the token once.
_MIXER_COST = 0.3


class Mode(NamedTuple):
    """The arguments with which the template writes a chat, and whether its answers think."""

    arguments: dict[str, Any]
    thinks: bool


class Tokenizer:
    """The tokenizer of a model.

    Args:
        source: The model's folder or id.
        template: The value of ``data.chat_template``, which replaces the model's chat template.
        date: The value of ``data.date``; today by default.
        arguments: The value of ``data.chat_template_kwargs``.
        thinking: The value of ``data.thinking``; each chat decides by default.
        turns: The value of ``data.turns``.
        get_repeat_cost: The argument of ``RowEncoder``.

    Raises:
        ConfigError: If the model has no tokenizer, or the template can't be used.
    """

    def __init__(
        self,
        source: str,
        template: str | None = None,
        date: str | None = None,
        *,
        arguments: str | None = None,
        thinking: str | None = None,
        turns: str = "each",
        get_repeat_cost: Callable[[], float] = float,
    ) -> None:
        self.hf = load_hf_tokenizer(source)
        self.source = source
        self.thinking_mode = thinking
        self._given_arguments = chat_template.parse_arguments(arguments)
        #: The defaults of the template that a run has kept, which go before its settings.
        self.trained_arguments: dict[str, Any] = {}
        self.eos_id: int | None = self.hf.eos_token_id
        #: Whether answers are written by the rule of ``chats.turns``.
        self.writes_turns = turns == "each"
        self._writer = ChatWriter(self.hf, functools.cache(get_repeat_cost))
        self._cache: dict[tuple[Any, ...], Row] | None = None
        self._skips_offsets = False
        #: The images that chats may have, after ``use_images``.
        self.images: ImageSet | None = None
        self._image_writer: ImageWriter | None = None
        #: Whether the tokenizer itself puts a BOS token before each text.
        self.adds_bos: bool = self.hf("")["input_ids"][:1] == [self.hf.bos_token_id]
        self._double_bos = [self.hf.bos_token_id] * 2 if self.adds_bos else None
        try:
            self._day = datetime.date.fromisoformat(date) if date else datetime.date.today()
        except ValueError:
            raise ConfigError(f"--data.date {date} is not a date; write it as 2026-01-31") from None
        self._cached_template = functools.lru_cache(_MAX_TEMPLATES)(self._build_template)
        if template is not None:
            self.hf.chat_template = chat_template.read(template)
            with blame("--data.chat-template", TemplateError):
                self.get_template(self._given_arguments).validate()
        elif not self.hf.chat_template:
            with contextlib.suppress(HubError):  # most models have none, and need no hub for that
                if (file := Files(source).find(_PROCESSOR_TEMPLATE)) is not None:
                    self.hf.chat_template = chat_template.read_file(file, "--model.path")

    @classmethod
    def from_config(cls, config: Config) -> Tokenizer:
        """Return the tokenizer that turns the data of a run into tokens."""
        tokenizer = cls._of_source(config.model.files, config, config.data.chat_template)
        template = tokenizer.hf.chat_template
        if config.model.kept and config.data.chat_template is None and read_defaults(template):
            # The run has added the arguments of most chats, which the others were written without.
            if Path(config.model.kept, BASE_DEFAULTS).exists():
                defaults = read_model_json(config.model.kept, BASE_DEFAULTS)
            else:  # A folder without that file leaves them to the base model's template.
                defaults = read_defaults(read_template(config.model.source))
            tokenizer.hf.chat_template = add_defaults(remove_defaults(template), defaults)
        return tokenizer

    @classmethod
    def of_run(cls, config: Config, folder: Path) -> Tokenizer:
        """Return the tokenizer that writes prompts as the run in ``folder`` was trained.

        It needs the base model only if the run has not kept its files.
        """
        kept = config.model.kept or StoredRun(folder).kept_files
        source = kept or config.model.source
        if kept:
            # The kept template has the trained defaults, which ``data.chat_template`` lacks.
            tokenizer = cls._of_source(source, config, None)
            tokenizer.trained_arguments = read_defaults(tokenizer.hf.chat_template)
        else:
            tokenizer = cls._of_source(source, config, config.data.chat_template)
        if template := tokenizer.hf.chat_template:
            tokenizer.hf.chat_template = add_defaults(template, tokenizer.arguments)
        return tokenizer

    @classmethod
    def _of_source(cls, source: str, config: Config, template: str | None) -> Tokenizer:
        data = config.data
        return cls(
            source,
            template,
            data.date,
            arguments=data.chat_template_kwargs,
            thinking=data.thinking,
            turns=data.turns,
            get_repeat_cost=functools.partial(_find_repeat_cost, config),
        )

    def use_images(self, images: ImageSet, token: str, processor_template: Any) -> None:
        """Write chats with these images, for each of which a template has ``token``.

        Raises ConfigError if neither the tokenizer's template nor the processor's writes images.
        """
        writer = ImageWriter(self.hf, images, token)
        if not writer.is_written_by(None):
            if not writer.is_written_by(processor_template):
                raise ConfigError(
                    f"{self.source} has no chat template that writes images as {token}; give one "
                    "with --data.chat-template"
                )
            self.hf.chat_template = processor_template
            vars(self).pop("thinking", None)
            vars(self).pop("_controls", None)
        self.images = images
        self._image_writer = writer
        self._cached_template.cache_clear()
        self._cache = None  # It would hold 50 bytes for each token of each image.

    def _number_images(self, record: Record, ids: list[int]) -> list[int]:
        if not record.images:
            return ids
        assert self._image_writer is not None
        return self._image_writer.number_tokens(record, ids)

    @functools.cached_property
    def thinking(self) -> Thinking | None:
        """What the template knows of thinking; None if there is no template."""
        template = self.hf.chat_template
        if not template:
            return None
        source = template if isinstance(template, str) else "\n".join(template.values())
        return Thinking(source, self.get_template)

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments with which the template asks the model."""
        arguments = read_defaults(self.hf.chat_template)
        if self.thinking is not None and self.thinking_mode in (ON, OFF):
            arguments |= self.thinking.arguments_for(self.thinking_mode == ON)
        return arguments | self._given_arguments | self.trained_arguments

    @property
    def date(self) -> str | None:
        """The date that the chat template writes; None if it writes none."""
        return self._day.isoformat() if "strftime_now" in str(self.hf.chat_template) else None

    @property
    def template(self) -> ChatTemplate:
        """The template for chats without tools."""
        return self.get_template(self.arguments)

    def complete_arguments(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return ``self.arguments`` with further ones, those of a request. Raises ConfigError."""
        chat_template.check_argument_names(arguments, TEMPLATE_ARGUMENTS)
        if arguments and self.thinking is not None and self.thinking.is_known:
            self.thinking.check_switch(arguments, TEMPLATE_ARGUMENTS)
        return self.arguments | dict(arguments)

    def get_template(self, arguments: Mapping[str, Any], tools: bool = False) -> ChatTemplate:
        """Return the template with these arguments, for chats with or without ``tools``."""
        return self._cached_template(json.dumps(arguments), tools)

    def _build_template(self, arguments: str, tools: bool) -> ChatTemplate:
        return ChatTemplate(
            self.hf,
            tools,
            self._day,
            arguments=json.loads(arguments),
            images=self._image_writer,
            controls=self._controls,
        )

    @functools.cached_property
    def _controls(self) -> ControlTokens | None:
        if not (self.hf.chat_template and self.hf.is_fast):
            return None
        turn_tags = ChatTemplate(self.hf, False).find_turn_tags()
        if turn_tags is None:
            return None
        return ControlTokens(self.hf, turn_tags, read_stop_tokens(self.source))

    def choose_mode(self, record: Record) -> Mode:
        """Return how a chat is written. Its row goes before the settings, and these go before its
        reasoning."""
        if isinstance(record.content, str):
            return Mode({}, False)
        of_row = record.content[0].get(TEMPLATE_ARGUMENTS) or {}
        chat_template.check_argument_names(of_row, record.where)
        given = self._given_arguments | of_row
        if self.thinking is None or not self.thinking.is_known:
            return Mode(given, self.thinking_mode != OFF)
        self.thinking.check_switch(self._given_arguments, "--data.chat-template-kwargs")
        self.thinking.check_switch(of_row, record.where)
        thinks = self.thinking_mode == ON
        if self.thinking_mode not in (ON, OFF):
            thinks = self.thinking.has_thought(record.content)
        arguments = self.thinking.arguments_for(thinks) | given
        return Mode(arguments, self.thinking.is_on(arguments, thinks))

    def pin_mode(self, record: Record) -> Record:
        """Return a chat whose first messages alone are written with the arguments of all."""
        if isinstance(record.content, str) or not (arguments := self.choose_mode(record).arguments):
            return record
        first, *others = record.content
        return dataclasses.replace(
            record, content=[first | {TEMPLATE_ARGUMENTS: arguments}, *others]
        )

    def find_leader(self, pair: Record) -> Record:
        """Return the side whose mode both are written in: that with a thought, if there is one."""
        return max(pair.sides, key=lambda side: self.choose_mode(side).thinks)

    def pin_sides(self, pair: Record) -> list[Record]:
        """Return both sides of a pair of chats in one mode; of any other record, that record."""
        if pair.rejected is None or isinstance(pair.content, str):
            return [pair]
        first = self.pin_mode(self.find_leader(pair)).content[0]
        return [dataclasses.replace(x, content=[first, *x.content[1:]]) for x in pair.sides]

    def find_unreasoned(self, record: Record) -> list[int]:
        """Return the places of the earlier answers that would teach a model not to think."""
        thinking = self.thinking
        if not self.writes_turns or thinking is None or not thinking.is_known:
            return []
        messages = [] if isinstance(record.content, str) else record.content
        answers = [at for at, message in enumerate(messages) if message["role"] == ASSISTANT]
        if len(answers) < 2 or not self.choose_mode(record).thinks:
            return []
        stop = answers[-1]
        if record.prompt_length:  # The calls before a side's last answer may be all that differs.
            stop = max((at for at, m in enumerate(messages) if m["role"] == USER), default=0)
        return [at for at in answers if at < stop and not thinking.has_thought([messages[at]])]

    def uses_template(self, record: Record, loss: str) -> bool:
        """Return whether the chat template writes a record in a run with this ``data.loss``."""
        if isinstance(record.content, str) or not self.hf.chat_template:
            return False
        return not (loss == "completion" and record.exchange and _is_two_texts(record))

    def find_prompt_end(self, record: Record, loss: str) -> str | None:
        """Return the text after a record's question, if it is joined for lack of a template."""
        if not self._is_plain_exchange(record) or (loss == "completion" and _is_two_texts(record)):
            return None
        return _split_exchange(record)[1]

    def encode_prompt(
        self, record: Record, count: int, arguments: Mapping[str, Any] | None = None
    ) -> list[int]:
        """Return the prompt after the first ``count`` messages of a chat. All commands ask so.

        Without ``arguments`` for the template, the chat is written in the mode of its training.
        """
        text = self.render_chat(record, record.content[:count], True, arguments)
        return self._number_images(record, self.encode_verbatim(text))

    def encode_default_prompt(self, record: Record, count: int) -> list[int] | None:
        """Return that prompt as it is if nothing but given arguments switch thinking on or off.

        Returns None if there is no switch, or if it changes more than the generation prompt.
        """
        if self.thinking is None or self.thinking.switch is None:
            return None
        messages = record.content[:count]
        given = self._given_arguments | (messages[0].get(TEMPLATE_ARGUMENTS) or {})
        template = self.get_template(given, bool(messages[0].get("tools")))
        with self._naming_errors(record):
            if template.render(messages) != self.render_chat(record, messages):
                return None
            return self.encode_verbatim(template.render(messages, prompt=True))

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
        return choose_pad_token(self.hf)

    @functools.cached_property
    def bos_id(self) -> int | None:
        """The first token of each plain text, if the tokenizer or the template writes BOS."""
        bos: int | None = self.hf.bos_token_id
        if bos is None:
            return None
        if self.adds_bos:
            return bos
        with contextlib.suppress(TemplateError):
            prompt = self.template.render([{"role": USER, "content": "a"}], prompt=True)
            return bos if self.encode_verbatim(prompt)[:1] == [bos] else None
        return None

    def encode_for_lm(
        self, records: Sequence[Record], loss: str, context: int | None = None
    ) -> Tokens:
        """Tokenize texts for language modelling, each with an end token.

        ``loss`` selects the tokens of messages that count. A chat has only as many branches as fit
        into ``context`` tokens.
        """
        size = CHUNK if self.images is None else _IMAGE_CHUNK
        chunks = (self.encode_rows(chunk, loss, context) for chunk in iter_chunks(records, size))
        return concat_tokens([tokens_from_rows(rows, loss != "all") for rows in chunks])

    def encode_whole(self, record: Record) -> list[int]:
        """Return the tokens that ``encode_for_lm`` gives one record."""
        return self._encode_records([record], "all")[0].ids

    def enable_cache(self) -> None:
        """Cache the results of ``encode_rows``, so that no text is tokenized twice."""
        self._cache = {}

    def encode_rows(
        self, records: Sequence[Record], loss: str, context: int | None = None
    ) -> list[Row]:
        """Return the row of each record, as ``encode_for_lm`` joins them."""
        cache = self._cache
        if cache is None:
            return self._encode_records(records, loss, context)

        def is_cached(key: tuple[Any, ...]) -> bool:
            row = cache.get(key)
            return row is not None and not (row.branches and context and len(row.ids) > context)

        keys = [(loss, x.exchange, x.unfinished, x.prompt_length, repr(x.content)) for x in records]
        new = {key: x for key, x in zip(keys, records, strict=True) if not is_cached(key)}
        cache.update(zip(new, self._encode_records([*new.values()], loss, context), strict=True))
        return [cache[key] for key in keys]

    def explain_unused(self, field: Field, loss: str) -> str | None:
        """Return why a field of messages has no effect on the tokens; None if it has one."""
        if field.key == TEMPLATE_ARGUMENTS and self.hf.chat_template:
            return None  # The run says which names the template lacks.
        # Without its reasoning, a chat could be written in another mode.
        record = self.pin_mode(Record(field.example, None, field.where, "", field.exchange))
        changed: list[Any] = [*record.content]
        if self.writes_turns and field.key in REASONING:
            # A masked answer is only history, and would not stand for the others.
            changed = [{key: x for key, x in m.items() if key != "weight"} for m in changed]
            record = dataclasses.replace(record, content=[*changed])
        message = changed[field.place] = dict(changed[field.place])
        if field.key in REASONING:
            # The data may have the same thought under several names.
            changed[field.place] = {key: x for key, x in message.items() if key not in REASONING}
        else:
            del message[field.key]
        records = (record, dataclasses.replace(record, content=changed))
        try:
            before, after = self._encode_records(records, loss)
        except ConfigError:  # The template needs the field, or reports its own fault later.
            return None
        if before.ids != after.ids or (loss != "all" and before.mask != after.mask):
            return None
        if field.key == "weight":
            return "only 0 or false has an effect, with --data.loss assistant"
        if not self.hf.chat_template:
            return "no chat template"
        could_think = self.thinking is not None and self.thinking.writes_thoughts
        if field.key in REASONING and could_think and not self.choose_mode(record).thinks:
            return "thinking is off"
        return "the chat template does not write that"

    def _encode_records(
        self, records: Sequence[Record], loss: str, context: int | None = None
    ) -> list[Row]:
        plain = iter(self.encode_plain([r.content for r in records if isinstance(r.content, str)]))
        rows: list[Row | WrittenChat] = []
        for record in records:
            if isinstance(record.content, str):
                ids = next(plain)
                if not record.unfinished:
                    ids = self._append_eos(ids)
                rows.append(Row(ids, [True] * len(ids)))
            elif self.writes_turns and self.uses_template(record, loss):
                rows.append(self._write_turns(record, loss))
            else:
                rows.append(self._encode_at_once(record, loss))
        written = self._writer.rows.encode([x for x in rows if isinstance(x, WrittenChat)], context)
        finished = [row if isinstance(row, Row) else next(written) for row in rows]
        for at, (record, row) in enumerate(zip(records, finished, strict=True)):
            if record.images:  # A model can't predict an image, even if all other tokens count.
                ids = self._number_images(record, row.ids)
                mask = [counts and x < FIRST_ID for x, counts in zip(ids, row.mask, strict=True)]
                finished[at] = row._replace(ids=ids, mask=mask)
        return finished

    def _encode_at_once(self, record: Record, loss: str) -> Row:
        """Return the row of a chat that is written as a whole."""
        if loss == "completion" and record.exchange:
            return Row(*self._encode_completion(record))
        if self._is_plain_exchange(record):
            ids, mask = self._encode_exchange(record)
            return Row(ids, [True] * len(ids) if loss == "all" else mask)
        return Row(*self._encode_chat(record, loss))

    def list_counted_answers(self, record: Record, loss: str) -> list[int]:
        """Return the places of the answers with a prompt that this ``data.loss`` counts."""
        if not self.uses_template(record, loss):
            return [len(record.content) - 1] if record.exchange else []
        unreasoned = self.find_unreasoned(record)
        record, counts_from = _apply_loss(record, loss, unreasoned)
        with self._naming_errors(record):
            places, _ = list_asked(*self._prepare_chat(record, record.content), counts_from)
        return [at for at in places if at < len(record.content) and at not in unreasoned]

    def _write_turns(self, record: Record, loss: str) -> Row | WrittenChat:
        """Write a chat by the rule."""
        unreasoned = self.find_unreasoned(record)
        record, counts_from = _apply_loss(record, loss, unreasoned)
        template, messages = self._prepare_chat(record, record.content)
        has_mask = loss == ASSISTANT
        needs_turns = record.prompt_length or (unreasoned and not has_mask)
        if not needs_turns and self._writer.is_right_as_whole(template, messages, has_mask):
            # A template may move an image before its text, which no probe shows.
            with contextlib.suppress(ConfigError) if record.images else contextlib.nullcontext():
                return self._encode_at_once(record, loss)
        try:
            chat = self._writer.write(template, messages, counts_from, unreasoned)
        except TemplateError:
            return self._encode_at_once(record, loss)._replace(tally={WHOLE: 1})
        return chat if chat.turns else self._encode_at_once(record, loss)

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

    def encode_plain(self, texts: list[str]) -> list[list[int]]:
        """Tokenize texts that a language model reads without the chat template."""
        first = [] if self.bos_id is None else [self.bos_id]
        if self._skips_offsets:
            encoded = self._encode_without_offsets(texts)
        else:
            encoded = self.encode_texts(texts)
        return [ids if not first or ids[:1] == first else first + ids for ids in encoded]

    def skip_offsets(self, trial: str) -> None:
        """Let ``encode_plain`` take a faster way, if a ``trial`` text gets the same tokens so."""
        expected = self.encode_texts([trial])  # This call also turns the backend's truncation off.
        with contextlib.suppress(AttributeError):  # Not every tokenizer has that backend.
            self._skips_offsets = self._encode_without_offsets([trial]) == expected

    def _encode_without_offsets(self, texts: list[str]) -> list[list[int]]:
        encoded = (x.ids for x in self.hf.backend_tokenizer.encode_batch_fast(texts))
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
        with self._naming_errors(record):  # A classifier does not answer, and so has no mode.
            arguments = record.content[0].get(TEMPLATE_ARGUMENTS) or {}
            chat_template.check_argument_names(arguments, record.where)
            tools = bool(record.content[0].get("tools"))
            template = self.get_template(arguments, tools)
            template.check_inputs(record.content)
            return template.render(record.content)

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
        index, _ = find_completion(record.content)
        if _is_two_texts(record):
            question, answer = (message["content"] for message in record.content)
            prompt, ids = self.encode_plain([question, question + answer])
            ids = self._append_eos(ids)
        elif self._is_plain_exchange(record):
            return self._encode_exchange(record)
        else:
            ids, _ = self._encode_chat(record, "all")
            prompt = self.encode_verbatim(self.render_chat(record, record.content[:index], True))
        start = common_prefix_length(prompt, ids)
        return ids, [at >= start for at in range(len(ids))]

    def encode_verbatim(self, text: str) -> list[int]:
        """Return the tokens of a text that has its special tokens already."""
        ids: list[int] = self.hf(text, add_special_tokens=False, verbose=False)["input_ids"]
        return ids

    @contextlib.contextmanager
    def _naming_errors(self, record: Record) -> Iterator[None]:
        """Turn the errors of the template into ones that name the record."""
        if not self.hf.chat_template:
            raise ConfigError(
                f"{record.where} has messages, but the model's tokenizer has no chat template; "
                "give one with --data.chat-template, use a chat model, or give texts, or "
                "columns for question and answer"
            )
        with blame(record.where, TemplateError):
            yield

    def _prepare_chat(
        self, record: Record, messages: Any, arguments: Mapping[str, Any] | None = None
    ) -> tuple[ChatTemplate, list[Message]]:
        """Return the template for a record, and ``messages`` of it in the template's form."""
        if arguments is None:
            arguments, thinks = self.choose_mode(record)
            if self.thinking is not None and (self.thinking.is_known or not thinks):
                messages = self.thinking.move_thoughts(messages, thinks)
        if self._image_writer is not None:
            messages = self._image_writer.place_texts(record, messages)
        tools = bool(record.content[0].get("tools"))
        return self.get_template(arguments, tools), messages

    def render_chat(
        self,
        record: Record,
        messages: Any,
        prompt: bool = False,
        arguments: Mapping[str, Any] | None = None,
    ) -> str:
        """Render some messages of a record with the model's chat template."""
        with self._naming_errors(record):
            template, messages = self._prepare_chat(record, messages, arguments)
            return template.render(messages, prompt)

    def _encode_chat(self, record: Record, loss: str) -> tuple[list[int], list[bool]]:
        """Return the tokens of a conversation and their loss mask."""
        with self._naming_errors(record):
            template, messages = self._prepare_chat(record, record.content)
            template.check_inputs(messages)
            if loss == ASSISTANT:
                return template.tokenize_with_mask(messages)
            ids = template.tokenize(messages)
        return ids, [True] * len(ids)


def _is_two_texts(record: Record) -> bool:
    """Return whether an exchange is a plain text and its continuation."""
    return find_completion(record.content)[1] and not record.images


def _apply_loss(record: Record, loss: str, unreasoned: Sequence[int]) -> tuple[Record, int | None]:
    """Return a chat with its masks, and the ``counts_from`` of ``ChatWriter.write``.

    Of a side of a pair, the answers in the prompt do not count.
    """
    if loss == ASSISTANT:
        return _mask_answers(record, {*range(record.prompt_length), *unreasoned}), None
    if loss == "completion" and record.exchange:
        return record, find_completion(record.content)[0]
    return record, 0


def _mask_answers(record: Record, places: Collection[int]) -> Record:
    """Return a chat whose answers at ``places`` are not learned."""
    messages = [
        message | {"weight": False} if at in places and is_learned(message) else message
        for at, message in enumerate(record.content)
    ]
    return dataclasses.replace(record, content=messages)


def _find_repeat_cost(config: Config) -> float:
    """Return the share of a token's cost that a run's model has for each branch that shares it."""
    try:
        flattening = load_facts(config).flattening
    except ConfigError:  # A preview may have a tokenizer without its model.
        return 0.0
    if not flattening.shares_prefixes:
        return 1.0
    return _MIXER_COST if flattening.mixers else 0.0


def iter_chunks(records: Sequence[Record], size: int = CHUNK) -> Iterator[Sequence[Record]]:
    """Yield the records in chunks, since a tokenizer's output is a hundred times as large as the
    ids."""
    if len(records) <= size:  # Its caller may be showing a progress of its own.
        return iter([records[:]])
    starts = range(0, len(records), size)
    return (records[at : at + size] for at in tracked("tokenizing", starts, len(starts)))


def _question_and_answer(record: Record) -> tuple[str, str]:
    """Return a record's question with all earlier messages, and its answer on a new line."""
    question, end, answer = _split_exchange(record)
    return question + end, answer


def _split_exchange(record: Record) -> tuple[str, str, str]:
    """Return the messages before a record's answer, the text that follows them, and the answer."""
    *before, answer = (message["content"] for message in record.content)
    question = "\n\n".join(before)
    has_space = question[-1:].isspace() or answer[:1].isspace()
    return question, "" if has_space else "\n", answer
