"""Held-out prompts with the answers that the data give to them."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from thinwire.app.data.conversations import ASSISTANT, USER
from thinwire.app.data.record import Record
from thinwire.app.tasks.pretrained.tokens import Tokenizer


class Prompt(NamedTuple):
    """The message before an answer, and the tokens before and of that answer."""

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


def extract_prompt(record: Record, place: int, tokenizer: Tokenizer, loss: str) -> Prompt | None:
    """Return the answer at ``place`` of a chat with its prompt; None if that has no token.

    The place behind the last message has no answer. Where a run with this ``data.loss`` uses no
    chat template, the prompt is as it was trained.
    """
    record = tokenizer.pin_mode(record)  # Its later answers count for that too.
    text = record.name_images(str(record.content[place - 1]["content"])) if place else ""
    if not tokenizer.uses_template(record, loss):
        prompt, answer = _split_at_answer(record, tokenizer, ASSISTANT if loss == "all" else loss)
        return Prompt(text, prompt, answer) if prompt else None
    prompt = tokenizer.encode_prompt(record, place)
    answer = []
    if place < len(record.content):
        # A loss on all tokens counts an answer whatever its weight is.
        said = {key: value for key, value in record.content[place].items() if key != "weight"}
        messages = [*record.content[:place], said]
        chat = dataclasses.replace(record, content=messages, prompt_length=place)
        before, answer = _split_at_answer(chat, tokenizer, ASSISTANT)
        if (before + answer)[: len(prompt)] == prompt:
            answer = (before + answer)[len(prompt) :]
    return Prompt(text, prompt, answer) if prompt else None


def _split_at_answer(chat: Record, tokenizer: Tokenizer, loss: str) -> tuple[list[int], list[int]]:
    """Return the tokens before the last ones that a loss counts, and these."""
    (row,) = tokenizer.encode_rows([chat], loss)
    stop = max((at + 1 for at, counts in enumerate(row.mask) if counts), default=len(row.ids))
    start = max((at + 1 for at, counts in enumerate(row.mask[:stop]) if not counts), default=0)
    return row.ids[:start], row.ids[start:stop]
