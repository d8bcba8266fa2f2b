"""Held-out prompts with the answers that the data give to them."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from thinwire.data.conversations import ASSISTANT, USER
from thinwire.data.record import Record
from thinwire.tasks.pretrained.tokens import Tokenizer


class Prompt(NamedTuple):
    """A chat's last message before its first answer, and the tokens before and of that answer."""

    text: str
    ids: list[int]
    answer: list[int]


def extract_prompt(record: Record, tokenizer: Tokenizer, loss: str = "completion") -> Prompt | None:
    """Return a record's prompt as a run with this ``data.loss`` sees it.

    Returns None if the record has no answer to a prompt.
    """
    if isinstance(record.content, str):
        return None
    roles = [message["role"] for message in record.content]
    asked = roles.index(USER) if USER in roles else len(roles)
    if ASSISTANT not in roles[asked:]:
        return None
    end = roles.index(ASSISTANT, asked)
    chat = dataclasses.replace(record, content=record.content[: end + 1])
    is_completion = record.exchange and loss == "completion"
    tokens = tokenizer.encode_for_lm([chat], "completion" if is_completion else "assistant")
    if tokens.loss_mask is None or not tokens.loss_mask.any():
        return None
    last = int(tokens.loss_mask.nonzero()[-1])  # a greeting before the question counts too
    first = last + 1 - int(tokens.loss_mask[: last + 1].flip(0).int().cumprod(0).sum())
    ids, text = tokens.ids.tolist(), str(record.content[end - 1]["content"])
    return Prompt(text, ids[:first], ids[first : last + 1]) if first else None
