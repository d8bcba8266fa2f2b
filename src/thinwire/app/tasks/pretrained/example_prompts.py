"""Picks the prompts whose answers a run shows before and after training."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from thinwire.app.config.config import Config
from thinwire.app.data.record import Record
from thinwire.app.tasks.batches import spaced_indices
from thinwire.app.tasks.limits import sample_limits
from thinwire.app.tasks.pretrained.parts import TextSplit
from thinwire.app.tasks.pretrained.preferences.tokens import iter_prompts
from thinwire.app.tasks.pretrained.prompts import Prompt
from thinwire.app.tasks.pretrained.screening import keep_usable
from thinwire.app.tasks.pretrained.tokens import Tokenizer

_BEGINNING, _SHORT = 16, 256  # tokens of a text that is to be continued, and of a short prompt
_CONTINUATION = 48  # tokens of such a text that are shown as expected
_ENOUGH = 4000  # characters that have the tokens for both


class Example(NamedTuple):
    """A prompt whose answers a run shows.

    Attributes:
        text: The prompt as it is shown.
        ids: Its tokens.
        answer: The tokens of the answer that the data give to it.
        is_trained: Whether the run trains on that answer.
    """

    text: str
    ids: list[int]
    answer: list[int]
    is_trained: bool


def pick_examples(
    config: Config,
    tokenizer: Tokenizer,
    train: Sequence[Record],
    validation: Sequence[Record] | None,
    val_split: TextSplit,
    defaults: Mapping[str, Any],
) -> list[Example]:
    """Return the prompts of ``train.examples``.

    They are held out, except for the last of several, and for those that would be missing.
    """
    count = config.train.examples
    if not count:
        return []
    held = _list_prompts(config, tokenizer, validation or (), defaults)
    if validation is None:  # The end of the joined texts is held out.
        held = _cut_beginnings(tokenizer, val_split.tokens.ids.tensor_split(count))
    max_train, _ = sample_limits(config)
    if max_train:
        train = [train[index] for index in spaced_indices(len(train), max_train).tolist()]
    trained = _list_prompts(config, tokenizer, train, defaults)
    first = max(1, count - 1)
    examples: dict[str, Example] = {}
    for prompts, is_trained, limit in (
        (held, False, first),
        (trained, True, count),
        (held, False, count),
    ):
        for prompt in prompts:
            if len(examples) < limit:
                example = Example(prompt.text, prompt.ids, prompt.answer, is_trained)
                examples.setdefault(prompt.text, example)
    return [*examples.values()]


def _list_prompts(
    config: Config, tokenizer: Tokenizer, records: Sequence[Record], defaults: Mapping[str, Any]
) -> list[Prompt]:
    """Return some chats up to the first answer that counts, or the beginnings of some texts.

    Short ones come first, since all their logits are computed. Chats that have the template's
    ``defaults`` are preferred, since a chat program asks with these.
    """
    count = config.train.examples
    candidates = keep_usable(config, tokenizer, [*itertools.islice(records, 10 * count)])
    usual = [
        r for r in candidates if not defaults or tokenizer.choose_mode(r).arguments == defaults
    ]
    prompts: list[Prompt] = []
    for record in usual if len(usual) >= count else candidates:
        if isinstance(record.content, str) and record.rejected is None:
            start = dataclasses.replace(record, content=record.content[:_ENOUGH])
            prompts += _cut_beginnings(tokenizer, [tokenizer.encode_for_lm([start], "all").ids])
        else:
            prompts += itertools.islice(iter_prompts(record, tokenizer, config.data.loss), 1)
    return sorted(prompts, key=lambda prompt: max(len(prompt.ids), _SHORT))


def _cut_beginnings(tokenizer: Tokenizer, texts: Iterable[torch.Tensor]) -> list[Prompt]:
    """Return the beginning of each text as a prompt, whose answer is the continuation."""
    prompts = []
    for ids in texts:
        cut = min(_BEGINNING, len(ids) // 2)
        if cut:
            text = tokenizer.hf.decode(ids[:cut].tolist(), skip_special_tokens=True)
            prompts.append(
                Prompt(str(text), ids[:cut].tolist(), ids[cut:][:_CONTINUATION].tolist())
            )
    return prompts
