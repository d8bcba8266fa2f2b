"""Tokenizes texts with tagged words. The first token of each word gets its tag."""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch

from thinwire.app.config.config import ConfigError
from thinwire.app.data.conll import OUTSIDE
from thinwire.app.data.record import Record
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained.token_lists import Tokens, concat_tokens, tokens_from_lists
from thinwire.app.tasks.pretrained.tokens import Tokenizer, iter_chunks


def tokenize_tagged(
    tokenizer: Tokenizer, records: Sequence[Record], tags: Sequence[str], limit: int
) -> tuple[Tokens, list[int]]:
    """Return the tokens of tagged texts, truncated to ``limit``, and their untruncated lengths.

    ``tags`` lists all tags in the order of the model's outputs. Raises ConfigError for another tag.
    """
    if not tokenizer.hf.is_fast:
        raise ConfigError("the model's tokenizer does not report word offsets; use another model")
    tag_ids = {tag: number for number, tag in enumerate(tags)}
    parts: list[Tokens] = []
    sizes: list[int] = []
    for chunk in iter_chunks(records):
        texts = [record.content for record in chunk]
        encoded = tokenizer.hf(texts, return_offsets_mapping=True, verbose=False)
        lengths = [*map(len, encoded["input_ids"])]
        sizes += lengths
        if max(lengths) > limit:
            encoded = tokenizer.hf(
                texts, return_offsets_mapping=True, truncation=True, max_length=limit
            )
        targets = [
            target
            for record, offsets in zip(chunk, encoded["offset_mapping"], strict=True)
            for target in _align_tags(record, offsets, tag_ids)
        ]
        target_ids = torch.tensor(targets, dtype=torch.int32)
        parts.append(tokens_from_lists(encoded["input_ids"], targets=target_ids))
    return concat_tokens(parts), sizes


def _align_tags(
    record: Record, offsets: Sequence[tuple[int, int]], tag_ids: Mapping[str, int]
) -> Iterator[int]:
    """Yield the tag's index for the first token of each word, and ``IGNORED`` for other tokens."""
    ends, last = [end for _, end, _ in record.tags], -1
    for start, stop in offsets:
        piece = record.content[start:stop]
        start += len(piece) - len(piece.lstrip())  # some tokens have the blank before a word
        word = bisect.bisect_right(ends, start)
        if piece.strip() and word not in (last, len(ends)) and record.tags[word][0] <= start:
            yield _tag_index(record, record.tags[word][2], tag_ids)
            last = word
        else:
            yield IGNORED


def _tag_index(record: Record, tag: str, tag_ids: Mapping[str, int]) -> int:
    index = tag_ids.get(tag)
    if index is None and tag.isdecimal() and float(tag) < len(tag_ids):
        index = int(float(tag))  # which --data.classes has named
    if index is None:
        raise ConfigError(
            f"{record.where}: tag '{tag}' is not one of the {len(tag_ids)} training tags"
        )
    return index


def sort_tags(tags: Iterable[str]) -> list[str]:
    """Sort tags by their entity type, with ``O`` first."""
    return sorted(tags, key=lambda tag: (tag != OUTSIDE, *reversed(tag.partition("-"))))
