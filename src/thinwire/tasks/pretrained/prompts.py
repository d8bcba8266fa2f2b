"""Held-out prompts with the answers that the data give to them."""

from __future__ import annotations

import itertools
from typing import NamedTuple

from thinwire.data.conversations import ASSISTANT
from thinwire.data.record import Record
from thinwire.tasks.pretrained.tokens import Tokenizer


class Prompt(NamedTuple):
    """A chat up to its first answer: the last message as text, and the tokens of both parts."""

    text: str
    ids: list[int]
    answer: list[int]


def prompt_of(record: Record, tokenizer: Tokenizer) -> Prompt | None:
    """Return a record's prompt as training sees it, or None if it has no answer to a prompt."""
    if isinstance(record.content, str):
        return None
    tokens = tokenizer.continued([record], "completion" if record.exchange else "assistant")
    if tokens.counts is None or not (first := int(tokens.counts.int().argmax())):
        return None
    length = int(tokens.counts[first:].int().cumprod(0).sum())
    asked = itertools.takewhile(lambda message: message["role"] != ASSISTANT, record.content)
    text = str([{"content": ""}, *asked][-1]["content"])
    return Prompt(text, tokens.ids[:first].tolist(), tokens.ids[first : first + length].tolist())
