"""Asks a model as its record says: turns a chat into tokens, and reads the reply."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.data.conversations import SYSTEM, USER, Message
from thinwire.app.data.record import Record
from thinwire.app.runs.chat_setup import ChatSetup
from thinwire.app.tasks.pretrained.chats import grammars, reply_marks
from thinwire.app.tasks.pretrained.chats.chat_setup import load_chat_setup
from thinwire.app.tasks.pretrained.chats.constraint import Vocabulary
from thinwire.app.tasks.pretrained.chats.fitting import fit_chat
from thinwire.app.tasks.pretrained.chats.tool_calls import CallFormat, Tools
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.app.tasks.replies import ReplyMarks, ReplyReader, squeeze

_EFFORT = "reasoning_effort"
_EFFORTS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_USUAL_EFFORTS = ("low", "medium", "high")


class Asker:
    """Asks the model that has this tokenizer and this record.

    Attributes:
        system: The system prompt of the chats that have none. At first it is the record's.
    """

    def __init__(self, tokenizer: Tokenizer, setup: ChatSetup) -> None:
        self.tokenizer = tokenizer
        self.setup = setup
        self.system = setup.system

    @classmethod
    def of_run(cls, config: Config, folder: Path, tokenizer: Tokenizer | None = None) -> Asker:
        """Return the asker of the run in ``folder``; ``tokenizer`` is ``Tokenizer.of_run``."""
        tokenizer = tokenizer or Tokenizer.of_run(config, folder)
        return cls(tokenizer, load_chat_setup(config, folder, tokenizer))

    def encode_chat(
        self,
        messages: Sequence[Message],
        tools: Tools = (),
        arguments: Mapping[str, Any] | None = None,
        images: Sequence[Any] = (),
    ) -> list[int]:
        """Return the tokens after which the model answers. Raises ConfigError.

        Args:
            messages: The chat. An empty system message stands for none.
            tools: The tools that the model is shown.
            arguments: Arguments for the template, which go before the record's.
            images: The files that the messages have marks for, which the tokenizer knows.
        """
        arguments = self.tokenizer.complete_arguments(arguments or {})
        template = self.tokenizer.get_template(arguments)
        if all(message["role"] != SYSTEM for message in messages):
            messages = [{"role": SYSTEM, "content": self.system}, *messages]
        messages = [m for m in messages if m["role"] != SYSTEM or m["content"]]
        messages = fit_chat(template, messages, tools)
        chat = Record(messages, None, "the chat", images=tuple(images))
        return self.tokenizer.encode_prompt(chat, len(messages), arguments)

    def translate_effort(self, effort: str) -> dict[str, Any]:
        """Return the template's arguments that come nearest to an effort of OpenAI's API."""
        thinking = self.tokenizer.thinking
        if effort == _EFFORTS[0] and thinking is not None and thinking.switch is not None:
            return thinking.arguments_for(False)
        source = str(self.setup.template)
        if _EFFORT not in source:
            return {}
        place = _EFFORTS.index(effort) if effort in _EFFORTS else len(_EFFORTS) // 2
        # Of two that are equally near, the higher one comes first.
        others = sorted(_EFFORTS[:0:-1], key=lambda other: abs(_EFFORTS.index(other) - place))
        for word in (effort, *others):
            template = self.tokenizer.get_template(self.tokenizer.arguments | {_EFFORT: word})
            # A template may repeat any word, which its model has never seen.
            is_known = word in _USUAL_EFFORTS or f"'{word}'" in source or f'"{word}"' in source
            if is_known and template.has_prompt([{"role": USER, "content": "a"}]):
                return {_EFFORT: word}
        return {}

    @functools.cached_property
    def call_format(self) -> CallFormat | None:
        """The format in which the model calls tools by itself, if it does."""
        return CallFormat.find(self.tokenizer.hf, self.tokenizer.template, self._marks)

    def read_reply(
        self,
        prompt: Sequence[int],
        tools: Tools = (),
        stop_strings: Sequence[str] = (),
        has_grammar: bool = False,
    ) -> ReplyReader:
        """Return the reader of the reply to a prompt, which may call these ``tools``."""
        hf = self.tokenizer.hf
        marks = self._call_marks if tools else self._marks
        if has_grammar:  # The answer must keep each token that the grammar has counted.
            skipped = self._call_marks.skipped_tokens
            marks = dataclasses.replace(marks, specials=(), skipped_tokens=skipped)
        marks = reply_marks.follow_prompt(marks, hf, prompt)
        parse = functools.partial(self._calls.parse, tools=tools) if tools else None
        return ReplyReader(hf.decode, marks, parse_calls=parse, stop_strings=stop_strings)

    def write_grammar(
        self, prompt: Sequence[int], schema: Mapping[str, Any] | None, tools: Tools
    ) -> grammars.Grammar:
        """Return the grammar of a reply that follows ``schema``, or calls one of the ``tools``.

        Raises:
            ConfigError: It can't be enforced.
        """
        hf = self.tokenizer.hf
        marks = reply_marks.follow_prompt(self._marks, hf, prompt)
        tail = reply_marks.decode_tail(hf, prompt)
        source = str(self.setup.template)
        thought = marks.opened or next((x for x in marks.thoughts if x.end in source), None)
        if thought is not None and tail.endswith(squeeze(thought.end)):  # Thinking is off.
            thought = None
        calls = self._calls if tools else None
        grammar = grammars.write_grammar(marks, thought, schema, calls, tools)
        self.vocabulary.check_grammar(grammar)
        return grammar

    @functools.cached_property
    def vocabulary(self) -> Vocabulary:
        """The tokens as grammars see them. Raises ConfigError."""
        marks = self._call_marks
        return Vocabulary(self.tokenizer.hf, marks.stop_tokens, marks.skipped_tokens)

    @functools.cached_property
    def _marks(self) -> ReplyMarks:
        tokenizer = self.tokenizer
        return reply_marks.probe_marks(tokenizer.hf, tokenizer.template, self.setup.stop_tokens)

    @functools.cached_property
    def _calls(self) -> CallFormat:
        return self.call_format or CallFormat.make_plain(self.tokenizer.hf)

    @functools.cached_property
    def _call_marks(self) -> ReplyMarks:
        calls = self._calls
        marks = dataclasses.replace(self._marks, calls=calls.marks, preamble=calls.preamble)
        return reply_marks.sort_specials(marks, self.tokenizer.hf, calls.samples.texts)
