"""Samples of texts of any length: one per row, in batches as wide as their longest text."""

from __future__ import annotations

import dataclasses
import itertools

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from thinwire.app.tasks import batches
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch, SampleLengths
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.pipeline.request import iter_texts, row_lengths

_BUCKET = 16  # lengths of batches are multiples of it, so that few shapes recur
_NUM_PROBES = 64  # samples whose branches stand for all


def round_to_bucket(length: int) -> int:
    """Return the padded width of a batch whose longest text has ``length`` tokens."""
    return -(-length // _BUCKET) * _BUCKET


def pack_sample_bounds(tokens: Tokens, context: int) -> tuple[Tensor, Tensor]:
    """Return the starts and ends of packed samples with at most ``context`` tokens.

    Consecutive texts share a sample as long as they fit. A longer text is cut into samples of its
    own, each of which begins with the last target of the previous one. Samples without a target are
    left out.
    """
    capacity, begin = context + 1, 0  # the last token is only a target
    spans = []
    for first, last in itertools.pairwise(tokens.starts.tolist()):
        if last - begin <= capacity:
            continue
        if first > begin:
            spans.append((begin, first))
            begin = first
        while last - begin > capacity:
            spans.append((begin, begin + capacity))
            begin += context
        if begin > first:  # the remainder of a long text
            spans.append((begin, last))
            begin = last
    if begin < len(tokens.ids):
        spans.append((begin, len(tokens.ids)))
    starts, stops = torch.tensor(spans, dtype=torch.int64).reshape(-1, 2).unbind(1)
    has_targets = stops > starts + 1
    if tokens.loss_mask is not None:
        before = torch.cat([torch.zeros(1, dtype=torch.int64), tokens.loss_mask.long().cumsum(0)])
        has_targets = before[stops] > before[starts + 1]
    return starts[has_targets], stops[has_targets]


def mask_across_texts(batch: Batch, ends: Tensor) -> Batch:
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
    target = batch.target.masked_fill(ends, IGNORED)
    return dataclasses.replace(batch, target=target, lengths=lengths)


def describe_texts(shared: Tensor, totals: Tensor) -> Tensor:
    """Return the ``lengths`` of packed rows that have branches.

    Args:
        shared: For the first position of each text, the tokens that it shares, and otherwise -1,
            [rows, positions].
        totals: The valid positions of each row.
    """
    rows = []
    for row, total in zip(shared, totals.tolist(), strict=True):
        starts = ((row[1:total] >= 0).nonzero().flatten() + 1).tolist()
        sizes = []
        for start, stop in itertools.pairwise([0, *starts, total]):
            if start and row[start]:
                sizes.append(-int(row[start]))
            sizes.append(stop - start)
        rows.append(torch.tensor(sizes))
    return pad_sequence(rows, batch_first=True)


class TextSamples(batches.Samples):
    """Texts as samples of at most ``context`` tokens; longer texts are truncated.

    The last token of a text is an input too, as in transformers, where the routers of a mixture of
    experts count it.

    Args:
        tokens: The tokens of the texts.
        context: The maximum length of a sample.
        pad: The padding token.
        labels: One int64 target for each text. By default, the target is the next token.
        limit: The maximum number of texts. They are evenly spread, since the texts may be sorted by
            class.
        spans: The result of ``pack_sample_bounds``, whose spans replace the texts as samples. The
            texts of a span do not attend to each other.
        order: The texts or spans in a random order. It replaces their own, and ``limit`` takes the
            first of them.
    """

    def __init__(
        self,
        tokens: Tokens,
        context: int,
        pad: int,
        labels: Tensor | None = None,
        limit: int | None = None,
        spans: tuple[Tensor, Tensor] | None = None,
        order: Tensor | None = None,
    ) -> None:
        self._is_packed = spans is not None
        self.tokens, self.context, self.pad, self.labels = tokens, context, pad, labels
        self.starts, self.stops = spans or (tokens.starts[:-1], tokens.starts[1:])
        self.is_shuffled = order is not None
        if order is None:
            self.selected = batches.spaced_indices(len(self.starts), limit)
        else:
            self.selected = order[:limit]
        sizes = (self.stops - self.starts)[self.selected]
        self._sizes = sizes.clamp(max=context)
        self._lengths = self._sizes.clamp(min=1)

    def __len__(self) -> int:
        return len(self.selected)

    def max_width(self) -> int:
        return min(self.context, round_to_bucket(int(self._lengths.max())))

    def longest_lengths(self, count: int) -> tuple[int, ...]:
        return tuple(self._lengths.topk(min(count, len(self))).values.tolist())

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        """Return int64 ``inputs`` [rows, positions], and a ``target`` of that shape or [rows]."""
        lengths = self._lengths[indices]
        width = min(self.context, round_to_bucket(int(lengths.max())))
        positions = torch.arange(width)
        rows = self.selected[indices]
        at = self.starts[rows, None] + positions
        inputs = self._read_tokens(at)
        beyond = positions >= lengths[:, None]
        inputs[beyond | (positions >= self._sizes[indices, None])] = self.pad  # some have none
        if self.labels is not None:
            return Batch(inputs, self.labels[rows], indices, lengths)
        if self.tokens.targets is not None:
            target = self.tokens.targets[at.clamp(max=len(self.tokens.ids) - 1)].long()
            return Batch(inputs, target.masked_fill(beyond, IGNORED), indices, lengths)
        target = self._read_tokens(at + 1)
        if self.tokens.loss_mask is not None:
            target[~self.tokens.loss_mask[(at + 1).clamp(max=len(self.tokens.ids) - 1)]] = IGNORED
        target[beyond | (at + 1 >= self.stops[rows, None])] = IGNORED
        batch = Batch(inputs, target, indices, lengths)
        if self._is_packed:
            texts = (torch.searchsorted(self.tokens.starts, x, right=True) for x in (at, at + 1))
            batch = mask_across_texts(batch, torch.ne(*texts))
        if self.tokens.branches is None:
            return batch
        shared = self.tokens.branches[at.clamp(max=len(self.tokens.ids) - 1)]
        if not (shared[~beyond] >= 0).any():
            return batch
        starts = self.tokens.starts  # ``isin`` would sort all of them for each batch.
        shared[starts[torch.searchsorted(starts, at).clamp(max=len(starts) - 1)] == at] = 0
        return dataclasses.replace(batch, lengths=describe_texts(shared, lengths))

    def estimate_sample_lengths(self, batch_size: int) -> SampleLengths:
        extent = super().estimate_sample_lengths(batch_size)
        if not len(self):
            return extent
        longest = self._lengths.argmax()
        for index in [longest, *batches.spaced_indices(len(self), _NUM_PROBES)]:
            lengths = self.get_batch(index[None]).lengths
            if lengths is not None and lengths.min() < 0:
                sizes = [sum(text) for text in iter_texts(lengths[0].tolist())]
                tokens = int(row_lengths(lengths))
                extent = extent._replace(
                    branches=max(extent.branches, (len(sizes) - 1) / tokens),
                    spread=max(extent.spread, len(sizes) * max(sizes) / tokens),
                )
        return extent

    def find_texts(self, index: int) -> range:
        """Return the numbers of the texts that make up a sample."""
        span = self.selected[index]
        positions = torch.stack([self.starts[span], self.stops[span] - 1])
        first, last = (torch.searchsorted(self.tokens.starts, positions, right=True) - 1).tolist()
        return range(first, last + 1)

    def count_targets(self, indices: Tensor) -> int:
        if self.labels is not None:
            return len(indices)
        return int((self.get_batch(indices).target != IGNORED).sum())

    def pad_batch(self, batch: Batch, rows: int) -> Batch:
        """Pad all rows to the full length, and add rows without targets."""
        added = rows - len(batch.inputs)
        padding = 0, self.context - batch.inputs.shape[1], 0, added
        inputs = functional.pad(batch.inputs, padding, value=self.pad)
        # A label is one value for a row, and other targets are as wide as the inputs.
        target = functional.pad(batch.target, padding[-2 * batch.target.dim() :], value=IGNORED)
        assert batch.lengths is not None
        ids = torch.cat([batch.sample_ids, torch.arange(len(self), len(self) + added)])
        lengths = batch.lengths.new_zeros(added, *batch.lengths.shape[1:])
        lengths.view(added, batch.lengths[0].numel())[:, 0] = 1
        return Batch(inputs, target, ids, torch.cat([batch.lengths, lengths]))

    def _read_tokens(self, positions: Tensor) -> Tensor:
        return self.tokens.ids[positions.clamp(max=len(self.tokens.ids) - 1)].long()
