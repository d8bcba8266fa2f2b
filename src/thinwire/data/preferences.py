"""Finds the prompt in the two sides of a preference pair."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from thinwire.data import conversations
from thinwire.data.conversations import COMPLETION, EmptyError, Message
from thinwire.data.record import Record


def unpack_answers(cell: Any) -> list[Any]:
    """Return the chosen and the rejected answer of a cell that lists both. Raises EmptyError."""
    if not isinstance(cell, list) or len(cell) != 2:
        raise EmptyError("", "no list of two answers")
    return cell


def lacks_prompt(chat: Sequence[Message], prompt: Any, rules: int) -> bool:
    """Return whether ``prompt`` is a conversation that the whole ``chat`` does not repeat."""
    if any(COMPLETION in message for message in chat):  # The answer was appended to the prompt.
        return False
    if not conversations.is_conversation(prompt, rules):
        return False
    last = conversations.read(prompt, rules)[-1]
    return all(message["content"] != last["content"] for message in chat)


def mark_prompt(pair: Record, is_plain: bool) -> Record:
    """Return a pair with the length of its prompt. Raises EmptyError.

    Args:
        pair: Two texts, or two conversations in which ``exchange`` may have marked the answers.
        is_plain: Whether a prompt and answers that are texts are joined, instead of being a chat.
    """
    chosen, rejected = pair.content, pair.rejected
    if isinstance(chosen, str) != isinstance(rejected, str):
        raise EmptyError("", "a text against a conversation")
    if isinstance(chosen, str):
        return dataclasses.replace(pair, prompt_length=_find_implicit_prompt(chosen, rejected))
    if is_plain and chosen[-1].get(COMPLETION) == rejected[-1].get(COMPLETION) == "text":
        prompt = chosen[0]["content"]
        chosen, rejected = (prompt + side[-1]["content"] for side in (chosen, rejected))
        return dataclasses.replace(
            pair, content=chosen, rejected=rejected, prompt_length=len(prompt), exchange=False
        )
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
