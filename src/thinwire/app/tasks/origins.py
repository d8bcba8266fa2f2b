"""Traces training samples back to their files and lines in the user's data, where possible."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Sequence

from thinwire.app.tasks.base import Data
from thinwire.app.tasks.batches import Samples, spaced_indices
from thinwire.app.tasks.pretrained.pairs import Pairs, PairSamples
from thinwire.app.tasks.pretrained.places import Place, decompress_locations
from thinwire.app.tasks.pretrained.preferences.samples import PreferenceSamples
from thinwire.app.tasks.pretrained.samples import TextSamples
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.utils.console.words import listed, printable

_MAX_RANGES = 32  # of a file; those of a usual batch fit
_MAX_FILES = 8
_NUMBERED = re.compile(r"(\w+) (\d+)")


def describe_origins(data: Data, samples: Samples, indices: Sequence[int]) -> str:
    """Describe where the training samples at ``indices`` come from, as ``a.jsonl lines 3, 7-9``.

    Samples that can't be traced to their files, such as images, are named by their numbers.
    """
    places = _find_source_locations(data, samples, indices)
    if not places:
        places = [(data.source, f"sample {index + 1}") for index in indices]
    groups: dict[str, set[int]] = {}  # by file and noun
    for path, place in places:
        if match := _NUMBERED.fullmatch(place):
            groups.setdefault(f"{path} {match[1]}", set()).add(int(match[2]))
        else:
            groups[f"{path} {place}".rstrip()] = set()
    parts = []
    for name, numbers in sorted(groups.items()):
        plural = "s" if len(numbers) > 1 else ""
        parts.append(f"{name}{plural} {_format_ranges(numbers)}".rstrip())
    return printable(listed(_truncate_list(parts, _MAX_FILES)))


def _format_ranges(numbers: Iterable[int]) -> str:
    """Join numbers, consecutive ones as a range."""
    ranges = []
    for _, pairs in itertools.groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]):
        first, *others = (number for _, number in pairs)
        ranges.append(f"{first}-{others[-1]}" if others else str(first))
    return ", ".join(_truncate_list(ranges, _MAX_RANGES))


def _truncate_list(items: list[str], limit: int) -> list[str]:
    return items if len(items) <= limit else [*items[:limit], "…"]


def _find_source_locations(data: Data, samples: Samples, indices: Sequence[int]) -> list[Place]:
    """Return the places of all texts in these samples, or nothing if they are not known."""
    if isinstance(samples, PreferenceSamples) and isinstance(data, Texts):
        pairs = spaced_indices(len(samples.tokens) // 2, samples.limit)[list(indices)].tolist()
        return [] if data.train.places is None else decompress_locations(data.train.places, pairs)
    if isinstance(samples, PairSamples):
        samples = samples.inputs
    if not isinstance(data, Texts | Pairs) or not isinstance(samples, TextSamples):
        return []
    split = data.train
    texts = (text for index in indices for text in samples.find_texts(index))
    if split.places is None:
        return []
    return decompress_locations(split.places, texts)
