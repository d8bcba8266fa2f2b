"""Texts as tokens with the tags of their words, of which the first token of each has the tag."""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch

from thinwire.data.conll import OUTSIDE
from thinwire.data.record import Record
from thinwire.settings.config import ConfigError
from thinwire.tasks.batches import IGNORED
from thinwire.tasks.pretrained.tokens import Tokenizer, Tokens, chained, chunks, joined


def tagged(
    tokenizer: Tokenizer, records: Sequence[Record], tags: Sequence[str], most: int
) -> tuple[Tokens, list[int]]:
    """The tokens of texts as a model takes them, and how many each has; longer ones than ``most``
    are cut. ``tags``: all that there are, in the order of the model's outputs.

    Raises ConfigError for a tag that is none of them.
    """
    if not tokenizer.own.is_fast:
        raise ConfigError("the model's tokenizer doesn't tell where words are; take another model")
    number_of = {tag: number for number, tag in enumerate(tags)}
    parts: list[Tokens] = []
    sizes: list[int] = []
    for some in chunks(records):
        found = tokenizer.own(
            [record.content for record in some], return_offsets_mapping=True, verbose=False
        )
        sizes += map(len, found["input_ids"])
        cut = found
        if max(map(len, found["input_ids"])) > most:
            cut = tokenizer.own(
                [record.content for record in some],
                return_offsets_mapping=True,
                truncation=True,
                max_length=most,
            )
        targets = [
            target
            for record, places in zip(some, cut["offset_mapping"], strict=True)
            for target in _targets(record, places, number_of)
        ]
        parts.append(joined(cut["input_ids"], targets=torch.tensor(targets, dtype=torch.int32)))
    return chained(parts), sizes


def _targets(
    record: Record, places: Sequence[tuple[int, int]], number_of: Mapping[str, int]
) -> Iterator[int]:
    """The tag's number for the first token of each word, ``IGNORED`` for others."""
    ends, last = [end for _, end, _ in record.tags], -1
    for start, stop in places:
        piece = record.content[start:stop]
        start += len(piece) - len(piece.lstrip())  # some tokens have the blank before a word
        word = bisect.bisect_right(ends, start)
        if piece.strip() and word not in (last, len(ends)) and record.tags[word][0] <= start:
            yield _number(record, record.tags[word][2], number_of)
            last = word
        else:
            yield IGNORED


def _number(record: Record, tag: str, number_of: Mapping[str, int]) -> int:
    found = number_of.get(tag)
    if found is None and tag.isdecimal() and int(tag) < len(number_of):
        found = int(tag)  # which --data.classes has named
    if found is None:
        raise ConfigError(
            f"{record.where}: tag '{tag}' is none of the {len(number_of)} that are trained on"
        )
    return found


def ordered(tags: Iterable[str]) -> list[str]:
    """Tags by their types, ``O`` first."""
    return sorted(tags, key=lambda tag: (tag != OUTSIDE, *reversed(tag.partition("-"))))
