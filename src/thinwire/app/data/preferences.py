"""Finds the prompt of a preference pair, and decides whether the pair is a chat."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Sequence
from typing import Any

from thinwire.app.data import conversations
from thinwire.app.data.conversations import COMPLETION, EmptyError, Message
from thinwire.app.data.record import Record

_FIRST_TAG = re.compile(rf"(\s|<s>|<bos>|\[gMASK\]<sop>)*({conversations.TAG.pattern})")
_LAST_TAG = re.compile(rf"({conversations.TAG.pattern})\s*(assistant|model)?\s*$")
_END = 60  # characters of a prompt in which its last tag or marker is looked for
_ASKER = re.compile(r"(?i)\b(human|user|question|q|instruct(ion)?|input|prompt|problem) ?[:\n]")
_ANSWERER = r"(assistant|response|answer|a|ai|bot|gpt|output|solution)"
_LAST_ANSWERER = re.compile(rf"(?i)(\b{_ANSWERER} ?:|# ?{_ANSWERER})\s*$")
_FIRST_ANSWERER = re.compile(rf"(?i)[\s#]*{_ANSWERER} ?:")
#: The first words of questions and orders, which people often type without a mark at the end.
_REQUEST = re.compile(
    r"(?i)\s*(what|who|where|why|how|which|is|are|do|does|can|could|please|tell|write|give|explain"
    r"|describe|list|name|translate|summari[sz]e)\b"
)
_UNFINISHED = re.compile(r"[^?]*[\w,:] ?")
TEMPLATED = "the prompt has the tags of a template already"
CONTINUED = "the answers continue the prompt"
FORCED = "--data.loss is completion"
NO_PROMPT = "no column has the prompt"


def unpack_answers(cell: Any) -> list[Any]:
    """Return the chosen and the rejected answer of a cell that lists both. Raises EmptyError."""
    if not isinstance(cell, list) or len(cell) != 2:
        raise EmptyError("", "no list of two answers")
    return cell


def lacks_prompt(chat: Sequence[Message], prompt: Any) -> bool:
    """Return whether ``prompt`` is a conversation that the whole ``chat`` does not repeat."""
    if any(COMPLETION in message for message in chat):  # The answer was appended to the prompt.
        return False
    if not conversations.is_conversation(prompt):
        return False
    last = conversations.read(prompt)[-1]
    return all(message["content"] != last["content"] for message in chat)


def get_texts(pair: Record) -> tuple[str, str, str] | None:
    """Return the prompt and both answers of a pair that a row has given as three texts."""
    chosen, rejected = pair.content, pair.rejected
    if all(isinstance(x, list) and x[-1].get(COMPLETION) == "text" for x in (chosen, rejected)):
        return chosen[-2]["content"], chosen[-1]["content"], rejected[-1]["content"]
    return None


def explain_format(prompt: str, chosen: str, rejected: str) -> str | None:
    """Return why the texts of a pair must not get a chat template; None if they ask a question."""
    if has_template(prompt):
        return TEMPLATED
    has_answerer = _LAST_ANSWERER.search(prompt[-_END:]) or _FIRST_ANSWERER.match(chosen)
    if has_answerer and _ASKER.search(prompt):
        return "the prompt has role markers already"
    has_blank = prompt.endswith(" ") or chosen[:1] == rejected[:1] == " "
    if (
        has_blank
        and _UNFINISHED.fullmatch(prompt.rpartition("\n")[2])
        and not _REQUEST.match(prompt)
    ):
        return CONTINUED
    return None


def has_template(prompt: str) -> bool:
    """Return whether a prompt begins or ends with a tag. A question about one has it elsewhere."""
    return bool(_FIRST_TAG.match(prompt) or _LAST_TAG.search(prompt[-_END:]))


def join_texts(pair: Record, prompt: str, answers: Sequence[str]) -> Record:
    """Return a pair as two plain texts, in which no answer is glued to the prompt."""
    gap = ""
    if not prompt[-1].isspace():
        gap = " "
        if has_template(prompt):  # An answer follows a tag directly, but not a role's name.
            gap = "\n" if prompt[-1].isalpha() else ""
    chosen, rejected = (prompt + ("" if x[:1].isspace() else gap) + x for x in answers)
    length = len(prompt + gap.strip(" "))  # A space belongs to the word after it.
    return dataclasses.replace(
        pair, content=chosen, rejected=rejected, prompt_length=length, exchange=False
    )


def mark_prompt(pair: Record) -> Record:
    """Return a pair with the length of its prompt. Raises EmptyError.

    It has two texts, or two conversations in which ``exchange`` may have marked the answers.
    """
    chosen, rejected = pair.content, pair.rejected
    if isinstance(chosen, str) != isinstance(rejected, str):
        raise EmptyError("", "a text against a conversation")
    if isinstance(chosen, str):
        return dataclasses.replace(pair, prompt_length=_find_implicit_prompt(chosen, rejected))
    length = next((at for at, message in enumerate(chosen) if COMPLETION in message), None)
    chosen, rejected = _remove_marks(chosen), _remove_marks(rejected)
    if length is None or chosen[:length] != rejected[:length]:
        length = _find_implicit_prompt(chosen, rejected)
    if not length:
        raise EmptyError("", "no prompt that both answers share")
    return dataclasses.replace(pair, content=chosen, rejected=rejected, prompt_length=length)


def _remove_marks(chat: Sequence[Message]) -> list[Message]:
    return [{key: value for key, value in m.items() if key != COMPLETION} for m in chat]


def _find_implicit_prompt(chosen: Sequence[Any], rejected: Sequence[Any]) -> int:
    """Return the length of the common beginning, as TRL's ``extract_prompt`` finds it."""
    for at, (one, other) in enumerate(zip(chosen, rejected, strict=False)):
        if one != other:
            # A space belongs to the word after it, as it does for a tokenizer.
            return at - 1 if at and chosen[at - 1] == " " else at
    return min(len(chosen), len(rejected)) - 1  # Neither answer may be empty.
