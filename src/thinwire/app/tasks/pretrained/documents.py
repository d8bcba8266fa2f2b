"""Counts the pieces of documents, and holds out the ends of those that training must not miss."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Sequence

from thinwire.app.config.config import CAUSAL, KINDS, Config
from thinwire.app.data.record import Record
from thinwire.app.tasks.pretrained.tokens import Tokenizer

#: With fewer documents, or with more than this fraction of their text, one is not held out whole.
_MANY = 10
_LONG = 4000  # characters from which a row of a table counts as a document
_MIN_TAIL = 32  # characters; a shorter end gives no loss worth knowing
_LAST_WORD = re.compile(r"(?<=\S)\s+\S{0,64}\Z")
_PASSAGE = re.compile(r".{1,2000}[^\n]{0,2000}\n*", re.DOTALL)


def splits_texts(config: Config) -> bool:
    """Return whether a run splits long plain texts even without packing."""
    is_causal = KINDS[config.model.kind] == CAUSAL
    return is_causal and not config.train.dpo and config.data.long_texts in (None, "split")


def count_samples(tokenizer: Tokenizer, context: int, records: Sequence[Record]) -> int:
    """Return the samples that records give without packing, if plain texts are split."""
    texts = [record for record in records if isinstance(record.content, str)]
    targets = tokenizer.encode_for_lm(texts, "all").starts.diff() - 1
    return len(records) - len(texts) + int((targets / context).ceil().clamp(min=1).sum())


def hold_out_ends(
    records: Sequence[Record], fraction: float
) -> tuple[list[Record], list[Record], list[Record]]:
    """Cut the last ``fraction`` off each document that is too important to be held out whole.

    Returns:
        The beginnings of these documents, their ends, and all other records.
    """
    sizes = [record.size for record in records if isinstance(record.content, str)]
    least = sum(sizes) / _MANY if len(sizes) >= _MANY else 0
    heads = []
    tails: dict[str, Record] = {}
    others = []
    for record in records:
        text = record.content
        if not isinstance(text, str) or len(text) < max(least, _LONG if record.place else 0):
            others.append(record)
        elif fraction * len(text) < _MIN_TAIL:
            heads.append(record)
        else:
            cut = find_held_out_end(text, fraction)
            heads.append(dataclasses.replace(record, content=text[:cut], unfinished=True))
            # A mix may repeat a document, whose end must count only once in the loss.
            tails.setdefault(text, dataclasses.replace(record, content=text[cut:]))
    return heads, [*tails.values()], others


def split_passages(records: Sequence[Record]) -> Iterator[Record]:
    """Yield each chat as it is, and each text in passages."""
    for record in records:
        if isinstance(record.content, str):
            for passage in _PASSAGE.finditer(record.content):
                goes_on = passage.end() < len(record.content)
                yield dataclasses.replace(record, content=passage[0], unfinished=goes_on)
        else:
            yield record


def find_held_out_end(text: str, fraction: float) -> int:
    """Return where the last ``fraction`` of a document begins."""
    return find_last_word(text, len(text) - round(fraction * len(text)))


def find_last_word(text: str, end: int) -> int:
    """Return where the last word before ``end`` begins, or ``end`` if no blank is near.

    A blank belongs to the next word, so a text that is cut there keeps its tokens.
    """
    word = _LAST_WORD.search(text, max(0, end - 2 * _MIN_TAIL), end)
    return word.start() if word else end
