"""Says how much of a run's training comes from each of its files."""

from __future__ import annotations

import collections

import numpy as np
import torch
from torch.nn import functional

from thinwire.tasks.pretrained.large import StoredSplit
from thinwire.tasks.pretrained.parts import TextSplit
from thinwire.tasks.pretrained.places import decompress_locations

_MAX_FILES = 12  # that are named


def describe_shares(split: TextSplit | StoredSplit, is_scored: bool) -> list[str]:
    """Return a note with each file's share of the trained tokens, if there are several files."""
    counts = collections.Counter[str]()
    unit = "tokens"
    if isinstance(split, StoredSplit):  # Its tokens are not known yet.
        unit = "text"
        names, numbers = split.records.files()
        for name, size in zip(names, np.bincount(numbers, split.records.sizes), strict=False):
            counts[name] += int(size)
    elif split.places is not None and len(split.tokens):
        tokens = split.tokens
        # A pair has two texts.
        count = len(tokens) if split.prefixes is None else len(split.prefixes)
        paths = [path for path, _ in decompress_locations(split.places, range(count))]
        if len({*paths}) == 1:
            return []
        mask = torch.ones_like(tokens.ids) if tokens.loss_mask is None else tokens.loss_mask
        before = functional.pad(mask.cumsum(0), (1, 0))
        # The first token of a text is no target.
        targets = before[tokens.starts[1:]] - before[(tokens.starts[:-1] + 1).clamp(max=len(mask))]
        for path, size in zip(paths, targets.view(count, -1).sum(1).tolist(), strict=True):
            counts[path] += size
    total = counts.total()
    if len(counts) < 2 or not total:
        return []
    largest = counts.most_common(_MAX_FILES)
    if len(counts) > _MAX_FILES:
        others = f"{len(counts) - _MAX_FILES:,} other files"
        largest.append((others, total - sum(count for _, count in largest)))
    shares = (f"{_format_percent(count / total)} % from {name}" for name, count in largest)
    return [f"shares of the {'scored' if is_scored else 'trained'} {unit}: {', '.join(shares)}"]


def _format_percent(share: float) -> str:
    return "under 0.1" if 0 < share < 0.001 else f"{100 * share:.1f}"
