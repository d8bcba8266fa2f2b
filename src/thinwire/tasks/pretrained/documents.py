"""Holds out the ends of large documents, so that no such document is missing from training."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Sequence

from thinwire.data.record import Record

#: With fewer documents, or with more than this fraction of their text, one is not held out whole.
_MANY = 10
_LONG = 4000  # characters from which a row of a table counts as a document
_MIN_TAIL = 32  # characters; a shorter end gives no loss worth knowing
_LAST_WORD = re.compile(r"(?<=\S)\s+\S{0,64}\Z")


def hold_out_ends(
    records: Sequence[Record], fraction: float
) -> tuple[list[Record], list[Record], list[Record]]:
    """Cut the last ``fraction`` off each document that is too important to be held out whole.

    Returns:
        The beginnings of these documents, their ends, and all other records.
    """
    sizes = [record.size for record in records if isinstance(record.content, str)]
    least = sum(sizes) / _MANY if len(sizes) >= _MANY else 0
    heads, tails, others = [], [], []
    for record in records:
        text = record.content
        if not isinstance(text, str) or len(text) < max(least, _LONG if record.place else 0):
            others.append(record)
        elif fraction * len(text) < _MIN_TAIL:
            heads.append(record)
        else:
            cut = len(text) - round(fraction * len(text))
            # A blank belongs to the next word, so both parts keep their tokens.
            word = _LAST_WORD.search(text, max(0, cut - 2 * _MIN_TAIL), cut)
            cut = word.start() if word else cut
            heads.append(dataclasses.replace(record, content=text[:cut], unfinished=True))
            tails.append(dataclasses.replace(record, content=text[cut:]))
    return heads, tails, others
