"""Texts of any length as samples: one a row, in batches as wide as their longest."""

from __future__ import annotations

import dataclasses
import itertools

import torch
from torch import Tensor

from thinwire.tasks import batches
from thinwire.tasks.batches import IGNORED, Batch
from thinwire.tasks.pretrained.tokens import Tokens

_BUCKET = 16  # lengths of batches are multiples of it, so that few shapes recur


def in_buckets(length: int) -> int:
    """Return the padded width of a batch whose longest text has ``length`` tokens."""
    return -(-length // _BUCKET) * _BUCKET


def packed(tokens: Tokens, context: int) -> tuple[Tensor, Tensor]:
    """Return the starts and ends of packed samples with at most ``context`` tokens.

    Consecutive texts share a sample as long as they fit. A longer text is cut into samples of its
    own, each of which begins with the last target of the previous one. Samples without a target are
    left out.
    """
    most, begin = context + 1, 0  # the last token is only a target
    found = []
    for first, last in itertools.pairwise(tokens.starts.tolist()):
        if last - begin <= most:
            continue
        if first > begin:
            found.append((begin, first))
            begin = first
        while last - begin > most:
            found.append((begin, begin + most))
            begin += context
        if begin > first:  # the remainder of a long text
            found.append((begin, last))
            begin = last
    if begin < len(tokens.ids):
        found.append((begin, len(tokens.ids)))
    starts, stops = torch.tensor(found, dtype=torch.int64).reshape(-1, 2).unbind(1)
    has_targets = stops > starts + 1
    if tokens.counts is not None:
        before = torch.cat([torch.zeros(1, dtype=torch.int64), tokens.counts.long().cumsum(0)])
        has_targets = before[stops] > before[starts + 1]
    return starts[has_targets], stops[has_targets]


def kept_apart(batch: Batch, ends: Tensor) -> Batch:
    """Return a packed batch whose texts neither see nor predict each other.

    Args:
        batch: Rows in which texts follow each other.
        ends: Whether each input is the last token of its text, bool [rows, positions].
    """
    assert batch.lengths is not None
    texts = ends.cumsum(1) - ends.long()  # the number of the text that each position belongs to
    valid = torch.arange(ends.shape[1]) < batch.lengths[:, None]
    lengths = texts.new_zeros(len(ends), int((texts * valid).max()) + 1)
    lengths.scatter_add_(1, texts * valid, valid.long())
    return dataclasses.replace(
        batch, target=batch.target.masked_fill(ends, IGNORED), lengths=lengths
    )


class Samples(batches.Samples):
    """Texts as samples of at most ``context`` tokens; longer texts are truncated.

    Args:
        tokens: The tokens of the texts.
        context: The maximum length of a sample.
        pad: The padding token.
        labels: One int64 target for each text. By default, the target is the next token.
        limit: The maximum number of texts. They are evenly spread, since the texts may be sorted by
            class.
        spans: The result of ``packed``, whose spans are the samples instead of the texts.
        apart: Whether the texts of a span do not attend to each other. The last token of each is
            then an input too, as in transformers, where the routers of a mixture of experts count
            it.
    """

    def __init__(
        self,
        tokens: Tokens,
        context: int,
        pad: int,
        labels: Tensor | None = None,
        limit: int | None = None,
        spans: tuple[Tensor, Tensor] | None = None,
        apart: bool = False,
    ) -> None:
        self._apart = apart and spans is not None
        self.tokens, self.context, self.pad, self.labels = tokens, context, pad, labels
        self._starts, self._stops = spans or (tokens.starts[:-1], tokens.starts[1:])
        self._places = batches.evenly_spread(len(self._starts), limit)
        sizes = (self._stops - self._starts)[self._places]
        self._sizes = sizes.clamp(max=context)
        tells_next = labels is None and tokens.targets is None
        last = 1 if tells_next and not apart else 0  # the last token is only a target
        self._lengths = (sizes - last).clamp(min=1, max=context)

    def __len__(self) -> int:
        return len(self._places)

    def longest(self) -> int:
        return min(self.context, in_buckets(int(self._lengths.max())))

    def _largest(self, count: int) -> tuple[int, ...]:
        return tuple(self._lengths.topk(min(count, len(self))).values.tolist())

    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        """``inputs`` int64 [rows, positions]; ``target`` int64 of the same shape, or [rows]."""
        lengths = self._lengths[numbers]
        width = min(self.context, in_buckets(int(lengths.max())))
        positions = torch.arange(width)
        places = self._places[numbers]
        at = self._starts[places, None] + positions
        inputs = self._read(at)
        beyond = positions >= lengths[:, None]
        inputs[beyond | (positions >= self._sizes[numbers, None])] = self.pad  # some have none
        if self.labels is not None:
            return Batch(inputs, self.labels[places], numbers, lengths)
        if self.tokens.targets is not None:
            target = self.tokens.targets[at.clamp(max=len(self.tokens.ids) - 1)].long()
            return Batch(inputs, target.masked_fill(beyond, IGNORED), numbers, lengths)
        target = self._read(at + 1)
        if self.tokens.counts is not None:
            target[~self.tokens.counts[(at + 1).clamp(max=len(self.tokens.ids) - 1)]] = IGNORED
        target[beyond | (at + 1 >= self._stops[places, None])] = IGNORED
        batch = Batch(inputs, target, numbers, lengths)
        if not self._apart:
            return batch
        texts = (torch.searchsorted(self.tokens.starts, x, right=True) for x in (at, at + 1))
        return kept_apart(batch, torch.ne(*texts))

    def targets(self, numbers: Tensor) -> int:
        if self.labels is not None:
            return len(numbers)
        return int((self.batch(numbers).target != IGNORED).sum())

    def filled(self, batch: Batch, rows: int) -> Batch:
        """Pad all rows to the full length, and add rows without targets."""
        added = rows - len(batch.inputs)
        inputs = batch.inputs.new_full((rows, self.context), self.pad)
        inputs[: len(batch.inputs), : batch.inputs.shape[1]] = batch.inputs
        shape = (rows,) if self.labels is not None else (rows, self.context)
        target = batch.target.new_full(shape, IGNORED)
        if self.labels is not None:
            target[: len(batch.target)] = batch.target
        else:
            target[: len(batch.target), : batch.target.shape[1]] = batch.target
        assert batch.lengths is not None
        ids = torch.cat([batch.sample_ids, torch.arange(len(self), len(self) + added)])
        lengths = batch.lengths.new_zeros(added, *batch.lengths.shape[1:])
        lengths.view(added, batch.lengths[0].numel())[:, 0] = 1
        return Batch(inputs, target, ids, torch.cat([batch.lengths, lengths]))

    def _read(self, at: Tensor) -> Tensor:
        return self.tokens.ids[at.clamp(max=len(self.tokens.ids) - 1)].long()
