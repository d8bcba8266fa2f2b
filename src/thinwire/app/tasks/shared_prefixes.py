"""Finds the prefixes that many samples share, such as a system prompt, and splits them off.

A sample's prefix depends on the data set, and not on the batch. The rest of a sample therefore has
the same positions in every epoch, which a link that caches samples needs.
"""

from __future__ import annotations

import collections
import itertools
import math
from collections.abc import Iterable, Sequence

import torch
import xxhash
from torch import Tensor

from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch
from thinwire.pipeline.request import MAX_PREFIX_ROWS, iter_texts, row_lengths

#: The tokens of a prefix. A sample without one has the empty tuple.
Prefix = tuple[int, ...]

#: A further prefix needs micro-batches of its own, and has to save so many tokens a step for that.
_MIN_SAVED_TOKENS = 64


def tokens_before_targets(batch: Batch) -> list[Prefix]:
    """Return the tokens of each sample before the first position that has a target.

    A shared position would have to count in the loss once for each sample. If a sample has
    branches, only the tokens that all of them have are returned.
    """
    assert batch.lengths is not None
    untrained = (batch.target == IGNORED).cumprod(1).sum(1).tolist()
    lengths = batch.lengths.view(len(untrained), -1).tolist()
    prefixes = []
    for row, before, sizes in zip(batch.inputs, untrained, lengths, strict=True):
        (_, first), *branches = iter_texts(sizes)
        stop = min(before, first - 1, *(shared for shared, _ in branches))
        prefixes.append(tuple(row[:stop].tolist()))
    return prefixes


def choose_prefixes(texts: Sequence[Prefix], batch_size: int) -> list[Prefix]:
    """Return the prefixes that save the most tokens in steps of ``batch_size`` such texts.

    The first is the prefix that all texts have.
    """

    def search(group: Sequence[Prefix]) -> tuple[float, list[Prefix]]:
        """Return the tokens that sorted texts save in a step, and the prefixes for that."""
        pairs = zip(group[0], group[-1], strict=False)
        depth = sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs))
        saved = 0.0
        prefixes = [group[0][:depth]]
        staying = len(group)
        for token, texts_of_branch in itertools.groupby(group, lambda x: x[depth : depth + 1]):
            branch = list(texts_of_branch)
            expected = batch_size * len(branch) / len(texts)
            if not token or len(branch) < 2 or expected < 1:
                continue
            gain, longer = search(branch)
            # The branch that most samples take needs no more passes than they would have anyway.
            price = 0 if 2 * len(branch) > len(group) else _MIN_SAVED_TOKENS
            if gain > depth * expected + price:
                saved += gain - price
                prefixes += longer
                staying -= len(branch)
        share = staying / len(texts)
        is_present = 1 - math.pow(1 - share, batch_size)  # One copy is computed in such a step.
        return saved + depth * (batch_size * share - is_present), prefixes

    return search(sorted(texts))[1]


def match_prefixes(texts: Iterable[Prefix], prefixes: Iterable[Prefix]) -> list[Prefix]:
    """Return the longest of the ``prefixes`` with which each text begins."""
    ordered = sorted(prefixes, key=len, reverse=True)
    return [
        next((prefix for prefix in ordered if text[: len(prefix)] == prefix), ()) for text in texts
    ]


def split_off_prefixes(
    batch: Batch, groups: Sequence[Sequence[int]], prefixes: Sequence[Prefix]
) -> tuple[Batch, list[int]]:
    """Move the prefix of each micro-batch out of its samples and into leading rows.

    Args:
        batch: The samples of a step.
        groups: The rows of each micro-batch.
        prefixes: The prefix of each micro-batch.

    Returns:
        The rows in the order of the micro-batches, and the number of prefix rows in each.
    """
    assert batch.lengths is not None
    lengths = row_lengths(batch.lengths).tolist()
    ids = batch.sample_ids.tolist()
    spans = []  # the row of the batch, the first position, the length and the id of each new row
    counts = []
    copies = collections.Counter[tuple[object, ...]]()
    for rows, prefix in zip(groups, prefixes, strict=True):
        size = len(prefix)
        count = _count_prefix_rows(size, [lengths[row] - size for row in rows])
        counts.append(count)
        for piece in range(count):
            start = size * piece // count
            stop = size * (piece + 1) // count
            # A link updates a reference once in a step, so each copy of a piece has its own id.
            # Prefixes that begin alike can have equal pieces.
            identity = prefix[:stop], size, start, count
            copies[identity] += 1
            name = str((*identity, copies[identity]))
            key = -1 - (xxhash.xxh3_64_intdigest(name.encode()) >> 1)  # No sample's is negative.
            spans.append((rows[0], start, stop - start, key))
        spans += [(row, size, lengths[row] - size, ids[row]) for row in rows]
    return _gather_spans(batch, *torch.tensor(spans).unbind(1)), counts


def _count_prefix_rows(prefix_len: int, suffixes: Sequence[int]) -> int:
    """Return the number of prefix rows that needs the least padding beside ``suffixes``.

    It is a power of two, so that the same rows recur in other steps.
    """
    counts = [1 << k for k in range(min(prefix_len, MAX_PREFIX_ROWS).bit_length())]
    return min(
        counts, key=lambda n: (n + len(suffixes)) * max(*suffixes, -(-prefix_len // n)), default=0
    )


def _gather_spans(
    batch: Batch, rows: Tensor, starts: Tensor, lengths: Tensor, ids: Tensor
) -> Batch:
    positions = torch.arange(int(lengths.max()))
    index = rows[:, None], (starts[:, None] + positions).clamp(max=batch.inputs.shape[1] - 1)
    target = batch.target[index].masked_fill(positions >= lengths[:, None], IGNORED)
    extras = {name: x[rows] for name, x in batch.extras.items()}
    if batch.lengths is not None and batch.lengths.dim() == 2:
        branches = batch.lengths[rows, 1:] * (ids[:, None] >= 0)  # A prefix has none.
        lengths = torch.column_stack([lengths - row_lengths(branches), branches])
    return Batch(batch.inputs[index], target, ids, lengths, extras=extras)
