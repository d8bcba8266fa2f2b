"""The rule by which each answer of a chat is trained as the model will be asked for it.

An answer stands behind the generation prompt that a chat program sends for its turn. It has the
form that it has as the last message, and ends with a tag that stops generation. Where the prompt
and the finished chat disagree, the prompt wins.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from thinwire.app.data.conversations import SYSTEM, USER, Message
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.spans import common_prefix_length
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate

#: Up to so many messages, each prompt is rendered whole. That takes quadratic time.
_SHORT_CHAT = 24


class Turn(NamedTuple):
    """An answer and its prompt, which is stored by its difference from the turn before.

    Attributes:
        place: The index of the answer among the messages.
        kept: The number of characters with which both this turn and the one before begin.
        rest: The rest of the prompt.
        answer: The text that the model generates.
        news: The end of the prompt that follows the answer before; None if that can't be told.
        has_same_history: Whether the prompt has all before ``news`` as it was generated, but for
            fixed marks, such as an empty thought or another closing tag.
    """

    place: int
    kept: int
    rest: str
    answer: str
    news: str | None
    has_same_history: bool


def write_turns(
    template: ChatTemplate, messages: Sequence[Message], places: Sequence[int]
) -> list[Turn]:
    """Write the answers at ``places`` by the rule. Raises TemplateError.

    The place after the last message gives a turn without an answer, which has the chat's end.
    """
    if len(messages) > _SHORT_CHAT and len(places) > 1:
        # A template may look at the whole history, as when it numbers the turns or checks them.
        with contextlib.suppress(TemplateError):
            turns = [*_write_turns(template, messages, places, is_shortened=True)]
            text = ""
            for turn in turns:
                text = text[: turn.kept] + turn.rest + turn.answer
            if text == _render_prompt(template, messages, places[-1]) + turns[-1].answer:
                return turns
    return [*_write_turns(template, messages, places, is_shortened=False)]


def _write_turns(
    template: ChatTemplate, messages: Sequence[Message], places: Sequence[int], is_shortened: bool
) -> Iterator[Turn]:
    """Yield the turns. With ``is_shortened``, each is rendered without the middle of the chat."""
    earlier = ""  # the prompt and the answer of the turn before, as they are rendered here
    answer = ""
    length = 0  # of the whole turn before
    for before, place in zip([None, *places], places, strict=False):
        left_out = range(0)
        if is_shortened and before is not None:
            left_out = _find_middle(messages, before, place)
        chat = [*messages[: left_out.start], *messages[left_out.stop : place + 1]]
        at = place - len(left_out)
        if is_shortened and before is not None:
            before -= len(left_out)
            earlier = template.render(chat[:before], prompt=True) + answer
        prompt = _render_prompt(template, chat, at)
        answer = ""
        if at < len(chat):
            template.check_inputs(chat[:at], prompt=True)
            answer = template.write_answer(chat, prompt)

        same = common_prefix_length(earlier, prompt)
        end: int | None = same
        has_same_history = same == len(earlier)
        if before is not None and not has_same_history:
            end = template.find_answer_end(chat[:at], before, prompt, is_prompt=at < len(chat))
            # An answer may end with the tag of the next role, which it takes to be the user's.
            if end is not None and chat[before + 1]["role"] != SYSTEM:
                history = template.remove_marks(prompt[:end])
                has_same_history = history == template.remove_marks(earlier)
        kept = length - (len(earlier) - same)
        news = None if end is None else prompt[end:]
        yield Turn(place, kept, prompt[same:], answer, news, has_same_history)
        earlier = prompt + answer
        length = kept + len(earlier) - same


def _render_prompt(template: ChatTemplate, messages: Sequence[Message], place: int) -> str:
    return template.render(messages[:place], prompt=place < len(messages))


def _find_middle(messages: Sequence[Message], before: int, place: int) -> range:
    """Return the messages that a template writes alike for the answers at ``before`` and ``place``.

    They follow the first question, which stands in for the later ones.
    """
    stop = before
    # A new question takes the thoughts from all answers to the last one.
    if place == len(messages) or any(m["role"] == USER for m in messages[before:place]):
        stop = next((at for at in range(before, 0, -1) if messages[at - 1]["role"] == USER), 0)
    start = next((at + 1 for at in range(stop) if messages[at]["role"] == USER), stop)
    return range(start, stop)
