"""Says how much of a run's training comes from each of its files."""

from __future__ import annotations

import collections
from collections.abc import Mapping

from torch.nn import functional

from thinwire.app.tasks.pretrained.parts import TextSplit
from thinwire.app.tasks.pretrained.places import iter_locations

_MAX_FILES = 12  # that are named


def count_targets_by_file(split: TextSplit) -> collections.Counter[str]:
    """Return the number of targets that a language model's split has from each file."""
    counts = collections.Counter[str]()
    tokens = split.tokens
    if split.places is None or not len(tokens):
        return counts
    # The first token of a text is no target.
    firsts = (tokens.starts[:-1] + 1).minimum(tokens.starts[1:])
    targets = tokens.starts[1:] - firsts
    if tokens.loss_mask is not None:
        before = functional.pad(tokens.loss_mask.cumsum(0), (1, 0))
        targets = before[tokens.starts[1:]] - before[firsts]
    if split.prefixes is not None:  # A pair has two texts.
        targets = targets.view(-1, 2).sum(1)
    # The places include those of the texts that a held-out tail has taken.
    for (path, _), count in zip(iter_locations(split.places), targets.tolist(), strict=False):
        counts[path] += count
    return counts


def describe_shares(by_file: Mapping[str, int], is_scored: bool) -> list[str]:
    """Return a note with each file's share of the tokens, if there are several files."""
    counts = collections.Counter(by_file)
    total = counts.total()
    if len(counts) < 2 or not total:
        return []
    largest = counts.most_common(_MAX_FILES)
    if len(counts) > _MAX_FILES:
        others = f"{len(counts) - _MAX_FILES:,} other files"
        largest.append((others, total - sum(count for _, count in largest)))
    shares = (f"{_format_percent(count / total)} % from {name}" for name, count in largest)
    return [f"shares of the {'scored' if is_scored else 'trained'} tokens: {', '.join(shares)}"]


def _format_percent(share: float) -> str:
    return "under 0.1" if 0 < share < 0.001 else f"{100 * share:.1f}"
