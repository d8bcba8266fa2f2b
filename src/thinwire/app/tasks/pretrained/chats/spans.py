"""Finds spans in texts and lists of tokens: a common prefix, and the tokens of some characters."""

from __future__ import annotations

import bisect
from collections.abc import Callable, Sequence
from typing import Any


def common_prefix_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return how many items two texts, or two lists, share at their beginning."""
    sizes = range(1, min(len(first), len(second)) + 1)
    # Slices are compared many times faster than their items one by one.
    return bisect.bisect_left(sizes, True, key=lambda size: first[:size] != second[:size])


def overlap_mask(
    count: int, locate: Callable[[int], tuple[int, int]], spans: Sequence[tuple[int, int]]
) -> list[bool]:
    """Return which tokens overlap one of the spans, by the rule of transformers' assistant mask.

    There are ``count`` tokens, and ``locate`` returns the characters of one.
    """
    mask = [False] * count
    for start, stop in spans:
        first = bisect.bisect_right(range(count), start, key=lambda token: locate(token)[1])
        last = bisect.bisect_left(range(count), stop, key=lambda token: locate(token)[0])
        mask[first:last] = [True] * (last - first)
    return mask
