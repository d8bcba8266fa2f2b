"""Held-out prompts with the answers that the data give to them."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from thinwire.app.data.conversations import ASSISTANT, USER, is_learned
from thinwire.app.data.record import Record
from thinwire.app.tasks.pretrained.tokens import Tokenizer


class Prompt(NamedTuple):
    """A chat's last message before its first answer, and the tokens before and of that answer."""

    text: str
    ids: list[int]
    answer: list[int]


def find_answers(record: Record) -> list[int]:
    """Return the indices of the messages that answer a message of the user.

    Of a side of a pair, those in its prompt are left out.
    """
    roles = [] if isinstance(record.content, str) else [m["role"] for m in record.content]
    asked = roles.index(USER) if USER in roles else len(roles)
    later = range(max(asked, record.prompt_length), len(roles))
    answers = [at for at in later if roles[at] == ASSISTANT]
    return answers[:1] + [at for at in answers[1:] if roles[at - 1] == USER]


def extract_prompt(record: Record, tokenizer: Tokenizer, loss: str = "completion") -> Prompt | None:
    """Return a record's first answer that is learned, and the prompt that is sent for it.

    Where a run with this ``data.loss`` uses no chat template, the prompt is as it was trained.
    Returns None if the record has no answer to a prompt.
    """
    answers = [at for at in find_answers(record) if is_learned(record.content[at])]
    if not answers:
        return None
    end = answers[0]
    record = tokenizer.pin_mode(record)  # Its later answers count for that too.
    chat = dataclasses.replace(record, content=record.content[: end + 1])
    is_completion = record.exchange and loss == "completion"
    tokens = tokenizer.encode_for_lm([chat], "completion" if is_completion else "assistant")
    if tokens.loss_mask is None or not tokens.loss_mask.any():
        return None
    last = int(tokens.loss_mask.nonzero()[-1])  # a greeting before the question counts too
    first = last + 1 - int(tokens.loss_mask[: last + 1].flip(0).int().cumprod(0).sum())
    ids = tokens.ids.tolist()
    text = record.name_images(str(record.content[end - 1]["content"]))
    prompt = ids[:first]
    if tokenizer.uses_template(record, loss):
        prompt = tokenizer.encode_prompt(record, end)
        if ids[: len(prompt)] == prompt:
            first = len(prompt)
    return Prompt(text, prompt, ids[first : last + 1]) if prompt else None
