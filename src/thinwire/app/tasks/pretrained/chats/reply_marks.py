"""Finds the marks around a model's thought and answer, by writing short chats with its template.

transformers' ``parse_response`` is not used for them, since it needs a schema that few tokenizers
have.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
from collections.abc import Collection, Sequence
from typing import Any

from thinwire.app.data.conversations import ASSISTANT, USER, Message
from thinwire.app.data.message_parts import REASONING
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate
from thinwire.app.tasks.pretrained.chats.thinking import THOUGHT_TAGS
from thinwire.app.tasks.replies import TAG, ReplyMarks, ThoughtMarks, squeeze

_QUESTION, _THOUGHT, _ANSWER = (f"probe{number}x7r" for number in range(3))
_WORD = re.compile(rf"{TAG.pattern}|\w+|.", re.DOTALL)
_CLOSING_TAG = re.compile(r"</[^<>\s]*think[^<>\s]*>")
_PROMPT_TAIL = 64  # tokens, which hold the mark that opens a thought even if each is a byte


def probe_marks(tokenizer: Any, template: ChatTemplate, stop_tokens: Collection[int]) -> ReplyMarks:
    """Return the marks of replies, for a tokenizer of transformers that may have no template."""
    header = ""
    ending = ""
    thoughts = []
    if tokenizer.chat_template:
        with contextlib.suppress(TemplateError):  # The first real prompt reports it.
            header, ending = _probe_answer_marks(template)
            thoughts += _probe_thought_marks(template)
    # A probe can't show the marks of a template that expects the thought inside of the content.
    thoughts += itertools.starmap(ThoughtMarks, THOUGHT_TAGS)
    for tag in dict.fromkeys(_CLOSING_TAG.findall(str(tokenizer.chat_template))):
        thoughts.append(ThoughtMarks(tag.replace("/", "", 1), tag))
    marks = ReplyMarks(frozenset(stop_tokens), thoughts, header=header, ending=ending)
    return sort_specials(marks, tokenizer)


def sort_specials(marks: ReplyMarks, tokenizer: Any, call: str = "") -> ReplyMarks:
    """Return ``marks`` with the special tokens that they and a ``call`` need, and the others."""
    needed = "\n".join([marks.header, call, *itertools.chain(*marks.thoughts)])
    added = tokenizer.added_tokens_decoder
    special = {index: token.content for index, token in added.items() if token.special}
    # A special token that is a blank, such as a line break, marks nothing.
    kept = [text for text in special.values() if text.strip() and text in needed]
    skipped = {index for index, text in special.items() if text not in kept}
    return dataclasses.replace(marks, specials=kept, skipped_tokens=skipped)


def follow_prompt(marks: ReplyMarks, tokenizer: Any, prompt: Sequence[int]) -> ReplyMarks:
    """Return ``marks`` with the thought that a prompt opens at its end, if it does."""
    tail = decode_tail(tokenizer, prompt)
    opened = next((x for x in marks.thoughts if tail.endswith(squeeze(x.opening))), None)
    return dataclasses.replace(marks, opened=opened)


def decode_tail(tokenizer: Any, prompt: Sequence[int]) -> str:
    """Return the end of a prompt without its blanks."""
    return squeeze(tokenizer.decode(list(prompt[-_PROMPT_TAIL:])))


def write_reply(template: ChatTemplate, answer: Message, **fields: Any) -> str:
    """Return what a template adds to the prompt of a question with ``fields`` for an answer."""
    written = _render_after_question(template, answer, **fields)
    return _remove_common_words(written, _render_after_question(template, None, **fields))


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
    ending = re.match(rf"\s*{TAG.pattern}", after)
    header = _remove_common_words(before, _render_after_question(template, None))
    return header, ending[0] if ending else ""


def _probe_thought_marks(template: ChatTemplate) -> list[ThoughtMarks]:
    """Return the marks with which the template writes a message's reasoning, if it does."""
    # A single chat may turn on what the template has off by default.
    for fields in ({}, {"chat_template_kwargs": {"enable_thinking": True}}):
        written = _render_after_question(template, dict.fromkeys(REASONING, _THOUGHT), **fields)
        before, _, after = written.partition(_THOUGHT)
        closing, is_written, _ = after.partition(_ANSWER)
        opening = _remove_common_words(before, _render_after_question(template, None, **fields))
        if not opening.strip():  # The prompt has the mark already.
            opening = "".join(TAG.split(before)[-2:])
        if is_written and opening.strip() and closing.strip():
            return [ThoughtMarks(opening, closing)]
    return []


def _remove_common_words(text: str, other: str) -> str:
    """Return ``text`` from the first tag or word on that ``other`` does not have."""
    words, others = ([word[0] for word in _WORD.finditer(each)] for each in (text, other))
    return "".join(words[common_prefix_length(words, others) :])
