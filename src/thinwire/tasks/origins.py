"""Says where training samples stand in the user's data: by file and line, if they have those."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor

from thinwire.tasks.base import Data
from thinwire.tasks.batches import Samples
from thinwire.tasks.pretrained.large import LargePart, PackedSamples, Singles, Windows
from thinwire.tasks.pretrained.pairs import Pairs, PairSamples
from thinwire.tasks.pretrained.places import _Place, _unpacked
from thinwire.tasks.pretrained.samples import Samples as TextSamples
from thinwire.tasks.pretrained.texts import Texts
from thinwire.utils.console.words import listed, printable

_MOST_RANGES = 32  # of a file; those of a usual batch fit
_MOST_FILES = 8
_NUMBERED = re.compile(r"(\w+) (\d+)")


def _origins(data: Data, samples: Samples, numbers: Sequence[int]) -> str:
    """Describe the training samples with these ``numbers``, as ``a.jsonl lines 3, 7-9``.

    Samples that can't be traced to their files, such as images, are named by their numbers.
    """
    places = _places_of(data, samples, numbers)
    if not places:
        places = [(data.source, f"sample {number + 1}") for number in numbers]
    groups: dict[str, set[int]] = {}  # by file and noun
    for path, place in places:
        if match := _NUMBERED.fullmatch(place):
            groups.setdefault(f"{path} {match[1]}", set()).add(int(match[2]))
        else:
            groups[f"{path} {place}".rstrip()] = set()
    parts = []
    for name, found in sorted(groups.items()):
        plural = "s" if len(found) > 1 else ""
        parts.append(f"{name}{plural} {_ranges(found)}".rstrip())
    return printable(listed(_shortened(parts, _MOST_FILES)))


def _ranges(numbers: Iterable[int]) -> str:
    """Join numbers, consecutive ones as a range."""
    ranges = []
    for _, pairs in itertools.groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]):
        first, *others = (number for _, number in pairs)
        ranges.append(f"{first}-{others[-1]}" if others else str(first))
    return ", ".join(_shortened(ranges, _MOST_RANGES))


def _shortened(items: list[str], most: int) -> list[str]:
    return items if len(items) <= most else [*items[:most], "…"]


def _places_of(data: Data, samples: Samples, numbers: Sequence[int]) -> list[_Place]:
    """Return the places of all texts in these samples, or nothing if they are not known."""
    if not isinstance(data, Texts | Pairs):
        return []
    part = data.train
    if isinstance(part, LargePart):
        records = (part.records[k] for number in numbers for k in _stored_texts(samples, number))
        return [(record.path, record.place) for record in records]
    if isinstance(samples, PairSamples):
        samples = samples._given
    if part.places is None or not isinstance(samples, TextSamples):
        return []
    spans = samples._places[list(numbers)]
    firsts = _texts_at(samples, samples._starts[spans])
    lasts = _texts_at(samples, samples._stops[spans] - 1)
    texts = (k for first, last in zip(firsts, lasts, strict=True) for k in range(first, last + 1))
    return _unpacked(part.places, texts)


def _texts_at(samples: TextSamples, positions: Tensor) -> list[int]:
    """Return the numbers of the texts to which the tokens at ``positions`` belong."""
    return (torch.searchsorted(samples.tokens.starts, positions, right=True) - 1).tolist()


def _stored_texts(samples: Samples, number: int) -> Iterable[int]:
    """Return the numbers of the texts on disk that make up a sample."""
    if isinstance(samples, Singles):
        return [int(samples._places[number])]
    if isinstance(samples, PackedSamples):
        packs = samples._packs
        group = np.searchsorted(packs._starts, number, "right") - 1
        return range(packs._firsts[group], packs._firsts[group + 1])
    assert isinstance(samples, Windows)
    stream = samples._stream
    offsets = [number * stream.step, min((number + 1) * stream.step, stream.size - 1)]
    first, last = np.searchsorted(stream._texts._starts, offsets, "right") - 1
    return range(first, last + 1)
