"""Splits the tokens that a model generates into its thought and its answer.

The marks around both are found by writing a short chat with the model's template. transformers'
``parse_response`` is not used, since it needs a schema that few tokenizers have. Marks are compared
as text and without their blanks, so it does not matter how a tokenizer divides them.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.config.config import Config
from thinwire.data.conversations import ASSISTANT, USER, Message
from thinwire.data.message_parts import REASONING
from thinwire.tasks.base import Reply
from thinwire.tasks.pretrained.chats.chat_setup import load_chat_setup
from thinwire.tasks.pretrained.chats.rendering import (
    ChatTemplate,
    TemplateError,
    common_prefix_length,
)
from thinwire.tasks.pretrained.chats.thinking import THOUGHT_TAGS
from thinwire.tasks.pretrained.tokens import Tokenizer

_QUESTION, _THOUGHT, _ANSWER = (f"probe{number}x7r" for number in range(3))
_TAG = re.compile(r"(<[^<>\s]+>|\[[^\[\]\s]+\])")
_WORD = re.compile(rf"{_TAG.pattern}|\w+|.", re.DOTALL)
_CLOSING_TAG = re.compile(r"</[^<>\s]*think[^<>\s]*>")
_PROMPT_TAIL = 64  # tokens, which hold the mark that opens a thought even if each is a byte


class _ThoughtMarks(NamedTuple):
    """The text before a thought, and the text between the thought and the answer."""

    opening: str
    closing: str


#: A probe can't show the marks of a template that expects the thought inside of the content.
_INLINE_MARKS = tuple(_ThoughtMarks(*tags) for tags in THOUGHT_TAGS)


class ReplyParser:
    """Reads the replies of a model.

    Args:
        tokenizer: A tokenizer of the transformers library.
        template: Its chat template, which is not used if the tokenizer has none.
        stop_tokens: The tokens that end a reply.
    """

    def __init__(
        self, tokenizer: Any, template: ChatTemplate, stop_tokens: Collection[int]
    ) -> None:
        self.stop_tokens = frozenset(stop_tokens)
        self._tokenizer = tokenizer
        self._thoughts: list[_ThoughtMarks] = []
        self._header = ""  # of an answer without a thought
        self._ending = ""
        if tokenizer.chat_template:
            with contextlib.suppress(TemplateError):  # The first real prompt reports it.
                self._header, self._ending = _probe_answer_marks(template)
                self._thoughts += _probe_thought_marks(template)
        self._thoughts += _INLINE_MARKS
        for tag in dict.fromkeys(_CLOSING_TAG.findall(str(tokenizer.chat_template))):
            self._thoughts.append(_ThoughtMarks(tag.replace("/", "", 1), tag))
        marks = "\n".join([self._header, *itertools.chain(*self._thoughts)])
        added = tokenizer.added_tokens_decoder
        special = {index: token.content for index, token in added.items() if token.special}
        # A special token that is a blank, such as a line break, marks nothing.
        self._special_marks = [text for text in special.values() if text.strip() and text in marks]
        self._skipped_tokens = {
            index for index, text in special.items() if text not in self._special_marks
        }

    @classmethod
    def of_run(cls, config: Config, folder: Path, tokenizer: Tokenizer) -> ReplyParser:
        """Return the parser of the run in ``folder``; ``tokenizer`` is ``Tokenizer.of_run``."""
        setup = load_chat_setup(config, folder, tokenizer)
        return cls(tokenizer.hf, tokenizer.template, setup.stop_tokens)

    def parse(self, prompt: Sequence[int], tokens: Sequence[int], is_final: bool = True) -> Reply:
        """Return the reply that ``tokens`` give to ``prompt``, up to the first stop token.

        Unless ``is_final``, text that may become a mark is held back, so that each result continues
        the one before it. There is one exception: if the prompt has opened a thought, and the model
        stops without closing it, that text is the final answer.
        """
        kept = [*itertools.takewhile(lambda token: token not in self.stop_tokens, tokens)]
        text: str = self._tokenizer.decode([t for t in kept if t not in self._skipped_tokens])
        if not is_final:
            text = text.rstrip("\ufffd")  # That stands for half a character.
        opened = self._find_open_thought(prompt)
        marks = opened or next((m for m in self._thoughts if _begins_with(text, m.opening)), None)
        if marks is None:
            return self._parse_bare_answer(text, is_final)
        if _begins_with(text, marks.opening):  # Some models repeat the prompt's mark.
            text = _skip_mark(text, marks.opening, is_final)
        elif not is_final and _is_beginning_of(text, marks.opening):
            text = ""
        thought_end = _split_mark(marks.closing)[0]
        end = _compile_mark(thought_end).search(text)
        if end:
            answer = _skip_mark(text[end.start() :], marks.closing, is_final)
            thought = self._blank_marks(text[: end.start()]).strip()
            return Reply(thought, self._trim_answer(answer, is_final).lstrip())
        if opened and is_final and len(kept) < len(tokens):
            return Reply("", self._trim_answer(text, is_final).lstrip())
        if not is_final:
            text = _hold_back(text, thought_end)
        return Reply(self._blank_marks(text).strip(), "", is_thinking=True)

    def _find_open_thought(self, prompt: Sequence[int]) -> _ThoughtMarks | None:
        """Return the marks of the thought that a prompt opens at its end, if it does."""
        tail = _squeeze(self._tokenizer.decode(list(prompt[-_PROMPT_TAIL:])))
        return next((m for m in self._thoughts if tail.endswith(_squeeze(m.opening))), None)

    def _parse_bare_answer(self, text: str, is_final: bool) -> Reply:
        """Return the reply of a text that has not opened a thought so far."""
        may_open = any(_is_beginning_of(text, marks.opening) for marks in self._thoughts)
        has_tag = bool(_TAG.match(text.lstrip()))
        if may_open and (has_tag or not is_final):
            return Reply("", "", is_thinking=has_tag)
        if self._header:  # It may be a blank, which the template would write a second time.
            text = _skip_mark(text, self._header, is_final).lstrip()
        return Reply("", self._trim_answer(text, is_final))

    def _trim_answer(self, text: str, is_final: bool) -> str:
        """Return an answer without the text that the template writes after it."""
        tag = self._ending.lstrip()
        if tag and not is_final:
            text = _hold_back(text, tag)
        elif tag and text.rstrip().endswith(tag):
            text = text.rstrip().removesuffix(tag)
        text = self._blank_marks(text)
        return text if tag == self._ending else text.rstrip()

    def _blank_marks(self, text: str) -> str:
        """Replace special tokens of marks that are out of place, as in the call of a tool."""
        for mark in self._special_marks:
            text = text.replace(mark, " ")
        return text


def _render_after_question(template: ChatTemplate, answer: Message | None, **fields: Any) -> str:
    """Return the text after a question with these fields: ``answer``, or the generation prompt."""
    chat = [{"role": USER, "content": _QUESTION, **fields}]
    if answer is not None:
        chat.append({"role": ASSISTANT, "content": _ANSWER, **answer})
    return template.render(chat, prompt=answer is None).rpartition(_QUESTION)[2]


def _probe_answer_marks(template: ChatTemplate) -> tuple[str, str]:
    """Return the text between the prompt and an answer, and the tag after it with its blanks."""
    before, is_written, after = _render_after_question(template, {}).partition(_ANSWER)
    if not is_written:
        return "", ""
    ending = re.match(rf"\s*{_TAG.pattern}", after)
    header = _remove_common_words(before, _render_after_question(template, None))
    return header, ending[0] if ending else ""


def _probe_thought_marks(template: ChatTemplate) -> list[_ThoughtMarks]:
    """Return the marks with which the template writes a message's reasoning, if it does."""
    # A single chat may turn on what the template has off by default.
    for fields in ({}, {"chat_template_kwargs": {"enable_thinking": True}}):
        written = _render_after_question(template, dict.fromkeys(REASONING, _THOUGHT), **fields)
        before, _, after = written.partition(_THOUGHT)
        closing, is_written, _ = after.partition(_ANSWER)
        opening = _remove_common_words(before, _render_after_question(template, None, **fields))
        if not opening.strip():  # The prompt has the mark already.
            opening = "".join(_TAG.split(before)[-2:])
        if is_written and opening.strip() and closing.strip():
            return [_ThoughtMarks(opening, closing)]
    return []


def _remove_common_words(text: str, other: str) -> str:
    """Return ``text`` from the first tag or word on that ``other`` does not have."""
    words, others = ([word[0] for word in _WORD.finditer(each)] for each in (text, other))
    return "".join(words[common_prefix_length(words, others) :])


def _squeeze(text: str) -> str:
    return "".join(text.split())


def _split_mark(mark: str) -> list[str]:
    """Return the tags of a mark, and the words between them."""
    return [piece for piece in _TAG.split(mark) if piece.strip()]


def _compile_mark(mark: str) -> re.Pattern[str]:
    return re.compile(r"\s*".join(map(re.escape, _squeeze(mark))))


def _begins_with(text: str, mark: str) -> bool:
    return _squeeze(text).startswith(_squeeze(mark))


def _is_beginning_of(text: str, mark: str) -> bool:
    return _squeeze(mark).startswith(_squeeze(text))


def _skip_mark(text: str, mark: str, is_final: bool) -> str:
    """Return ``text`` after as many pieces of ``mark`` as it begins with."""
    for index, piece in enumerate(_split_mark(mark)):
        match = _compile_mark(piece).match(text.lstrip())
        if match is None:
            # A short answer may look like the beginning of a mark, but not like its middle.
            is_cut = _is_beginning_of(text, piece) and (index > 0 or not is_final)
            return "" if is_cut else text
        text = text.lstrip()[match.end() :].lstrip()
    return text


def _hold_back(text: str, mark: str) -> str:
    """Return ``text`` without an end that is ``mark``, or may become it."""
    # A tokenizer may put a blank after each character of the mark.
    for start in range(max(0, len(text.rstrip()) - 2 * len(mark)), len(text)):
        if not text[start].isspace() and _is_beginning_of(text[start:], mark):
            return text[:start]
    return text
