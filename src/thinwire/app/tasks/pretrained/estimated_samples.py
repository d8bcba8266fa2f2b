"""Samples of large data that are tokenized when a step needs them, and cut by estimated lengths.

They serve ``--data.estimate-lengths``, classifiers, and jobs that only look at a sample. Other runs
take ``large_split.py``.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.data.record import Record
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.stream import TextStream
from thinwire.app.data.unusable import Faults
from thinwire.app.tasks import batches
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch
from thinwire.app.tasks.gpt.text import ChunkSamples
from thinwire.app.tasks.pretrained.documents import splits_texts
from thinwire.app.tasks.pretrained.parts import SplitBuilder
from thinwire.app.tasks.pretrained.samples import TextSamples, mask_across_texts
from thinwire.app.tasks.pretrained.screening import keep_usable, select_inspected
from thinwire.app.tasks.pretrained.token_lists import Tokens, concat_tokens
from thinwire.utils.console.wrapping import to_stderr

T = TypeVar("T")
_NUM_PROBES = 64  # places
_STEP = 0.95  # of the bytes that a sample has on average, so that few tokens fall between two
_LONGEST_WORD = 64  # bytes; where no blank is so near, as in Chinese, a text may begin anywhere
_FILL_RATIO = 0.9  # of a sample, by the estimated lengths of the conversations in it
_CACHE_SIZE = 1024  # samples, which a step asks for more than once
_MOST_SPLIT = 100_000_000  # bytes of plain texts that are tokenized at the start, to split them
_READ_MARGIN = 1.25  # times these bytes are read at first


@dataclasses.dataclass(frozen=True)
class StoredSplit:
    """A training split whose texts are stored on disk.

    With ``windows``, the texts are joined and cut into samples of equal length. Otherwise each text
    is a sample, or with ``builder.packed`` several texts share one.
    """

    records: StoredRecords
    builder: SplitBuilder
    windows: bool

    labels = None
    prefixes = None
    pools = ()
    has_targets = True

    @functools.cached_property
    def stream(self) -> TokenStream:
        """The texts as one stream."""
        return TokenStream(self.records, self.builder)

    @functools.cached_property
    def tokens(self) -> Tokens:
        """Placeholder tokens: about as many as the texts have, and all of them 0."""
        if self.windows:
            length = self.stream.num_samples * self.builder.context + 1
        else:
            length = int(self.stream.size / self.stream.bytes_per_token)
            if self.builder.packed:
                length = self.packs.num_tokens
        ids = torch.zeros(1, dtype=torch.int32).expand(length)
        return Tokens(ids, torch.tensor([0, length]))

    @property
    def description(self) -> str:
        """The size of the split, in words."""
        return f"about {len(self.tokens.ids):,} tokens of {len(self.records):,} texts"

    @property
    def note(self) -> str:
        """A note on how these samples differ from those of data in memory."""
        effect = f"texts end after {self.builder.context:,} tokens"
        if self.windows:
            effect = "denser text loses tokens, often a tenth, while others come twice"
        elif self.builder.packed:
            cut = 100 * self.packs.truncated_fraction()
            effect = f"long ones are split; about {cut:.1f} % of the tokens are cut off"
        if not self.builder.classes:
            effect += "; a new run tokenizes all at the start"
        has_turns = not (self.windows or self.builder.classes)
        builder = self.builder
        inspected = select_inspected(builder.config, builder.tokenizer, self.records)
        turns = builder.describe_sampled_turns(inspected) if has_turns else []
        return "; ".join([f"these data are tokenized as training needs them, and {effect}", *turns])

    @functools.cached_property
    def packs(self) -> ChatPacking:
        """The conversations in groups that share a sample."""
        return ChatPacking(self.records, self.builder)

    def build_samples(self, pad: int, limit: int | None) -> batches.Samples:
        """Return the samples of the split, at most ``limit`` of them."""
        if self.windows:
            return WindowSamples(self.stream, limit, self.builder.tokenizer.eos_id)
        if self.builder.packed:
            return PackedSamples(self.packs, pad, limit)
        return RecordSamples(self.records, self.builder, pad, limit)


def make_stored_split(
    builder: SplitBuilder, records: StoredRecords, windows: bool
) -> StoredSplit | None:
    """Return the split of stored records.

    Returns None if ranks that read no data would need the length of each text, and
    if plain texts that are not packed have to be split.
    """
    config = builder.config
    if not windows:
        if config.processes // config.parallel.data > 2:
            return None
        splits = splits_texts(config)
        if records.are_texts and records.sizes.sum() > _MOST_SPLIT:
            splits = False  # Packing splits such a corpus without holding it in memory.
        if splits and (records.sizes[records.mark_texts()] > builder.context).any():
            return None
        # A long text is only found during training, when it is too late to refuse it.
        builder = dataclasses.replace(builder, may_truncate=True)
    return StoredSplit(records, builder, windows)


def _tokenize_or_blank(
    builder: SplitBuilder, records: list[Record], tokenize: Callable[[list[Record]], T]
) -> T:
    """Tokenize records during training. An unusable one is named, and counts as an empty text."""
    try:
        return tokenize(records)
    except ConfigError:
        faults = Faults()
        usable = {*map(id, keep_usable(builder.config, builder.tokenizer, records, faults))}
    for item in faults.list_left_out():
        _name_once(f"thinwire: left out: {item}")
    return tokenize([x if id(x) in usable else dataclasses.replace(x, content="") for x in records])


@functools.cache
def _name_once(line: str) -> None:
    to_stderr(line)


class TokenStream:
    """Stored texts as one stream, with an estimate of its bytes per token.

    ``size`` is in bytes, and ``step`` is the number of bytes from one sample to the next.
    """

    def __init__(self, records: StoredRecords, builder: SplitBuilder) -> None:
        self.texts, self._tokenizer = TextStream(records), builder.tokenizer
        self.context = builder.context
        self.tokens = functools.lru_cache(_CACHE_SIZE)(self._read_sample)
        self.size = len(self.texts)
        length = min(self.size // _NUM_PROBES, 1 << 12)
        offsets = [at * (self.size - length) // _NUM_PROBES for at in range(_NUM_PROBES)]
        tokens = sum(len(self._tokenize_range(offset, offset + length)) for offset in offsets)
        self.bytes_per_token = _NUM_PROBES * length / max(1, tokens)
        self.step = max(1, int(_STEP * self.bytes_per_token * self.context))
        self.num_samples = max(1, self.size // self.step - 1)  # behind the last one there is more

    def _read_sample(self, index: int) -> list[int]:
        """Return the tokens of a sample, followed by the next token."""
        first, length = index * self.step, int(_READ_MARGIN * self.step)
        while True:
            ids = self._tokenize_range(first, first + length)
            if len(ids) > self.context:
                return ids[: self.context + 1]
            if first + length >= self.size:  # the end is unusually sparse
                return (ids * (self.context + 1))[: self.context + 1]
            length *= 2

    def _tokenize_range(self, first: int, last: int) -> list[int]:
        """Tokenize the text between two byte offsets, skipping a partial word at the start."""
        texts = [*self.texts.parts(first, last)]
        if first:
            content, ends = texts[0]
            texts[0] = content[content.find(b" ", 0, _LONGEST_WORD) + 1 :], ends
        decoded = [(text.decode(errors="ignore"), ends) for text, ends in texts]
        return self._tokenizer.encode_stream(decoded)


class WindowSamples(ChunkSamples):
    """Samples that begin at equal distances in a stream of texts, all of full length.

    If ``end`` is given, the texts that this token ends do not see each other.
    """

    def __init__(self, stream: TokenStream, limit: int | None, end: int | None) -> None:
        length = stream.num_samples * stream.context + 1
        super().__init__(torch.zeros(1).expand(length), stream.context, limit)
        self.stream, self._end = stream, end

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        rows = torch.tensor([self.stream.tokens(number) for number in indices.tolist()])
        batch = Batch(rows[:, :-1], rows[:, 1:].clone(), indices, self.valid_lengths(indices))
        return batch if self._end is None else mask_across_texts(batch, batch.inputs == self._end)

    def find_texts(self, index: int) -> range:
        """Return the numbers of the stored texts that make up a sample."""
        stream = self.stream
        offsets = [index * stream.step, min((index + 1) * stream.step, stream.size - 1)]
        first, last = np.searchsorted(stream.texts.starts, offsets, "right") - 1
        return range(first, last + 1)

    def count_targets(self, indices: Tensor) -> int:
        if self._end is None:
            return super().count_targets(indices)
        return int((self.get_batch(indices).target != IGNORED).sum())

    def pad_batch(self, batch: Batch, rows: int) -> Batch:
        padded = super().pad_batch(batch, rows)
        if self._end is None:
            return padded
        padded = dataclasses.replace(padded, lengths=torch.full((rows,), self.context))
        return mask_across_texts(padded, padded.inputs == self._end)


class RecordSamples(TextSamples):
    """A sample for each stored text."""

    def __init__(
        self, records: StoredRecords, builder: SplitBuilder, pad: int, limit: int | None = None
    ) -> None:
        self.selected = batches.spaced_indices(len(records), limit)
        self.context = builder.context
        self.pad = pad
        self._records = records
        self._builder = builder
        self.labels = None
        if builder.classes:
            self.labels = torch.from_numpy(records.classes(builder.classes))
            if (unknown := (self.labels < 0).nonzero()).numel():
                builder.class_index(records[int(unknown[0])])
        self._latest: tuple[list[int], Batch] | None = None

    def longest_lengths(self, count: int) -> tuple[int, ...]:
        return ()

    def max_width(self) -> int:
        largest = torch.tensor([self._records.sizes[self.selected.numpy()].argmax()])
        return self.get_batch(largest).inputs.shape[1]

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        key = indices.tolist()
        if self._latest is None or self._latest[0] != key:
            records = [self._records[row] for row in self.selected[indices].tolist()]
            split = _tokenize_or_blank(self._builder, records, self._builder.build_split)
            samples = TextSamples(split.tokens, self.context, self.pad, split.labels)
            batch = samples.get_batch(torch.arange(len(indices)))
            self._latest = key, dataclasses.replace(batch, sample_ids=indices)
        return self._latest[1]

    def find_texts(self, index: int) -> range:
        row = int(self.selected[index])
        return range(row, row + 1)


class ChatPacking:
    """Groups stored conversations into samples by their estimated number of tokens.

    Consecutive conversations share a sample, and a long one gets several.
    """

    def __init__(self, records: StoredRecords, builder: SplitBuilder) -> None:
        self.context, self._records, self._builder = builder.context, records, builder
        self._tokens = functools.lru_cache(_CACHE_SIZE)(self._tokenize_records)
        ends = np.concatenate([[0], self._estimate_lengths().cumsum()])
        self.num_tokens = int(ends[-1])
        budget = int(_FILL_RATIO * self.context)
        following = (np.searchsorted(ends, ends[:-1] + budget, "right") - 1).tolist()
        firsts = [0]
        while (first := firsts[-1]) < len(records):
            firsts.append(max(following[first], first + 1))
        self._first_records = np.array(firsts)
        pieces = -(-np.diff(ends[self._first_records]) // budget)
        self.starts = np.concatenate([[0], pieces.cumsum()])

    def __len__(self) -> int:
        return int(self.starts[-1])

    def _estimate_lengths(self) -> np.ndarray:
        """Estimate the tokens of each record by a linear fit to the sizes of a few records."""
        sizes = self._records.sizes.astype(np.int64)
        probes = np.arange(_NUM_PROBES) * len(sizes) // _NUM_PROBES
        (x1, y1), (x2, y2) = (
            (int(sizes[half].sum()), sum(len(self._tokens(at, at + 1).ids) for at in half.tolist()))
            for half in np.split(probes[sizes[probes].argsort(kind="stable")], 2)
        )
        slope = (y2 - y1) / (x2 - x1) if x2 > 1.2 * x1 else 0
        slope = slope if 0 < slope <= y1 / x1 else (y1 + y2) / (x1 + x2)
        overhead = (y1 + y2 - slope * (x1 + x2)) / _NUM_PROBES
        estimates: np.ndarray = (sizes * slope + overhead).astype(np.int64) + 1
        return estimates

    def _tokenize_records(self, first: int, end: int) -> Tokens:
        loss = self._builder.config.data.loss
        tokenizer = self._builder.tokenizer
        encode = functools.partial(tokenizer.encode_for_lm, loss=loss, context=self.context)
        return _tokenize_or_blank(self._builder, self._records[first:end], encode)

    def locate_sample(self, index: int) -> tuple[Tokens, int, int]:
        """Return the tokens of a sample's group, and where the sample begins and ends in them."""
        group = int(np.searchsorted(self.starts, index, "right")) - 1
        tokens = self._tokens(*self._first_records[group : group + 2].tolist())
        first = min((index - int(self.starts[group])) * self.context, len(tokens.ids) - 1)
        return tokens, first, min(first + self.context + 1, len(tokens.ids))

    def find_records(self, index: int) -> range:
        """Return the numbers of the records in a sample's group."""
        group = np.searchsorted(self.starts, index, "right") - 1
        return range(self._first_records[group], self._first_records[group + 1])

    def truncated_fraction(self) -> float:
        """Estimate the share of the tokens that are beyond the last sample of their group."""
        groups = np.arange(_NUM_PROBES) * (len(self.starts) - 1) // _NUM_PROBES
        lasts = [self.locate_sample(int(end) - 1) for end in self.starts[groups + 1]]
        return 1 - sum(end for _, _, end in lasts) / sum(len(tokens.ids) for tokens, _, _ in lasts)


class PackedSamples(TextSamples):
    """The samples of ``packs``, or the first ``limit``."""

    def __init__(self, packs: ChatPacking, pad: int, limit: int | None) -> None:
        self.context, self.pad, self.labels, self.packs = packs.context, pad, None, packs
        self.selected = torch.arange(min(len(packs), limit or len(packs)))

    def longest_lengths(self, count: int) -> tuple[int, ...]:
        return ()

    def max_width(self) -> int:
        return self.context

    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        groups, firsts, ends = zip(*map(self.packs.locate_sample, indices.tolist()), strict=True)
        before = torch.tensor([0, *(len(tokens.ids) for tokens in groups[:-1])]).cumsum(0)
        spans = before + torch.tensor(firsts), before + torch.tensor(ends)
        joined = concat_tokens(groups)
        samples = TextSamples(joined, self.context, self.pad, spans=spans)
        batch = samples.get_batch(torch.arange(len(indices)))
        return dataclasses.replace(batch, sample_ids=indices)

    def find_texts(self, index: int) -> range:
        return self.packs.find_records(index)
