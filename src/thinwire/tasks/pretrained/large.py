"""Samples of texts that are stored on disk, and are tokenized when a step needs them."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from thinwire.data.record import Record
from thinwire.data.rules import switches
from thinwire.data.stored import StoredRecords
from thinwire.data.stream import TextStream
from thinwire.tasks import batches
from thinwire.tasks.batches import IGNORED, Batch
from thinwire.tasks.gpt.text import Samples as Packed
from thinwire.tasks.pretrained.parts import Maker
from thinwire.tasks.pretrained.samples import Samples, kept_apart
from thinwire.tasks.pretrained.tokens import Tokens, chained

_PROBED = 64  # places
_STEP = 0.95  # of the bytes that a sample has on average, so that few tokens fall between two
_LONGEST_WORD = 64  # bytes; where no blank is so near, as in Chinese, a text may begin anywhere
_FILLED = 0.9  # of a sample, by the estimated lengths of the conversations in it
_CACHED = 1024  # samples, which a step asks for more than once
_ROOM = 1.25  # times these bytes are read at first


@dataclasses.dataclass(frozen=True)
class LargePart:
    """A training split whose texts are stored on disk.

    With ``windows``, the texts are joined and cut into samples of equal length. Otherwise each text
    is a sample, or with ``maker.packed`` several texts share one.
    """

    records: StoredRecords
    maker: Maker
    windows: bool

    labels = None
    has_targets = True

    @functools.cached_property
    def stream(self) -> Stream:
        """The texts as one stream."""
        return Stream(self.records, self.maker)

    @functools.cached_property
    def tokens(self) -> Tokens:
        """Placeholder tokens: about as many as the texts have, and all of them 0."""
        context = self.maker.context
        count = self.stream.samples if self.windows else int(self.stream.size / self.stream.ratio)
        count = self.packs.tokens if self.maker.packed and not self.windows else count
        length = count * context + 1 if self.windows else count
        ids = torch.zeros(1, dtype=torch.int32).expand(length)
        return Tokens(ids, torch.tensor([0, length]))

    @property
    def described(self) -> str:
        """The size of the split, in words."""
        return f"about {len(self.tokens.ids):,} tokens of {len(self.records):,} texts"

    @property
    def note(self) -> str:
        """A note on how these samples differ from those of data in memory."""
        effect = f"texts end after {self.maker.context:,} tokens"
        if self.windows:
            effect = "a few tokens come twice or not at all"
        elif self.maker.packed:
            cut = 100 * self.packs.share_cut()
            effect = f"long ones are split; about {cut:.1f} % of the tokens are cut off"
        exact = "" if self.maker.classes else "; --data.long-texts split tokenizes all at the start"
        return f"these data are tokenized as training needs them, and {effect}{exact}"

    @functools.cached_property
    def packs(self) -> Packs:
        """The conversations in groups that share a sample."""
        return Packs(self.records, self.maker)

    def samples(self, pad: int, limit: int | None) -> batches.Samples:
        """Its samples, or the first ``limit``."""
        if self.windows:
            apart = switches(self.maker.config.data.rules).keeps_texts_apart
            return Windows(self.stream, limit, self.maker.tokenizer.end if apart else None)
        if self.maker.packed:
            return PackedSamples(self.packs, pad, limit)
        return Singles(self.records, self.maker, pad, limit)


def large_part(maker: Maker, records: Sequence[Record], windows: bool) -> LargePart | None:
    """Return the split of stored records.

    Returns None for records in memory, and if ranks that read no data would need the length of each
    text.
    """
    config = maker.config
    if not isinstance(records, StoredRecords):
        return None
    if not windows:
        if config.processes // config.parallel.data > 2:
            return None
        model = dataclasses.replace(config.model, context=maker.context)  # longer texts end there
        config = dataclasses.replace(config.draft(), model=model)
        packed = maker.packed and switches(config.data.rules).packs_stored_chats
        maker = dataclasses.replace(maker, config=config, packed=packed)
    return LargePart(records, maker, windows)


class Stream:
    """Stored texts as one stream, with an estimate of its bytes per token.

    ``size`` is in bytes, ``ratio`` is the bytes per token, and ``step`` is the bytes from one
    sample to the next.
    """

    def __init__(self, records: StoredRecords, maker: Maker) -> None:
        self._texts, self._tokenizer = TextStream(records), maker.tokenizer
        self.context, self.tokens = maker.context, functools.lru_cache(_CACHED)(self._tokens)
        self.size = len(self._texts)
        length = min(self.size // _PROBED, 1 << 12)
        places = [at * (self.size - length) // _PROBED for at in range(_PROBED)]
        tokens = sum(len(self._read(place, place + length)) for place in places)
        self.ratio = _PROBED * length / max(1, tokens)
        self.step = max(1, int(_STEP * self.ratio * self.context))
        self.samples = max(1, self.size // self.step - 1)  # behind the last one there is more

    def _tokens(self, number: int) -> list[int]:
        """The tokens of a sample, and the one that follows it."""
        first, length = number * self.step, int(_ROOM * self.step)
        while True:
            ids = self._read(first, first + length)
            if len(ids) > self.context:
                return ids[: self.context + 1]
            if first + length >= self.size:  # the end is unusually sparse
                return (ids * (self.context + 1))[: self.context + 1]
            length *= 2

    def _read(self, first: int, last: int) -> list[int]:
        """The tokens between two places, without the rest of a word that begins before."""
        texts = [*self._texts.parts(first, last)]
        if first:
            content, ends = texts[0]
            texts[0] = content[content.find(b" ", 0, _LONGEST_WORD) + 1 :], ends
        return self._tokenizer.stream(
            [(text.decode(errors="ignore"), ends) for text, ends in texts]
        )


class Windows(Packed):
    """Samples that begin at equal distances in a stream of texts, all of full length.

    If ``end`` is given, the texts that this token ends do not see each other.
    """

    def __init__(self, stream: Stream, limit: int | None, end: int | None = None) -> None:
        length = stream.samples * stream.context + 1
        super().__init__(torch.zeros(1).expand(length), stream.context, limit)
        self._stream, self._end = stream, end

    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        rows = torch.tensor([self._stream.tokens(number) for number in numbers.tolist()])
        batch = Batch(rows[:, :-1], rows[:, 1:].clone(), numbers, self._lengths(numbers))
        return batch if self._end is None else kept_apart(batch, batch.inputs == self._end)

    def targets(self, numbers: Tensor) -> int:
        if self._end is None:
            return super().targets(numbers)
        return int((self.batch(numbers).target != IGNORED).sum())

    def filled(self, batch: Batch, rows: int) -> Batch:
        whole = super().filled(batch, rows)
        if self._end is None:
            return whole
        whole = dataclasses.replace(whole, lengths=torch.full((rows,), self.context))
        return kept_apart(whole, whole.inputs == self._end)


class Singles(Samples):
    """A sample for each stored text."""

    def __init__(
        self, records: StoredRecords, maker: Maker, pad: int, limit: int | None = None
    ) -> None:
        self._places = batches.evenly_spread(len(records), limit)
        self.context, self.pad, self._records, self._maker = maker.context, pad, records, maker
        self.labels = None
        if maker.classes:
            self.labels = torch.from_numpy(records.classes(maker.classes))
            if (unknown := (self.labels < 0).nonzero()).numel():
                maker.label(records[int(unknown[0])])
        self._latest: tuple[list[int], Batch] | None = None

    def _largest(self, count: int) -> tuple[int, ...]:
        return ()

    def longest(self) -> int:
        most_bytes = torch.tensor([self._records.sizes[self._places.numpy()].argmax()])
        return self.batch(most_bytes).inputs.shape[1]

    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        asked = numbers.tolist()
        if self._latest is None or self._latest[0] != asked:
            some = [self._records[place] for place in self._places[numbers].tolist()]
            part = self._maker.part(some)
            apart = switches(self._maker.config.data.rules).keeps_texts_apart
            samples = Samples(part.tokens, self.context, self.pad, part.labels, apart=apart)
            made = samples.batch(torch.arange(len(numbers)))
            self._latest = asked, dataclasses.replace(made, sample_ids=numbers)
        return self._latest[1]


class Packs:
    """Stored conversations in samples, by their estimated number of tokens.

    Those that follow each other share a sample, and a long one gets several.
    """

    def __init__(self, records: StoredRecords, maker: Maker) -> None:
        self.context, self._records, self._maker = maker.context, records, maker
        self._tokens = functools.lru_cache(_CACHED)(self._tokenized)
        ends = np.concatenate([[0], self._estimates().cumsum()])
        self.tokens = int(ends[-1])
        budget = int(_FILLED * self.context)
        following = (np.searchsorted(ends, ends[:-1] + budget, "right") - 1).tolist()
        firsts = [0]
        while (first := firsts[-1]) < len(records):
            firsts.append(max(following[first], first + 1))
        self._firsts = np.array(firsts)
        pieces = -(-np.diff(ends[self._firsts]) // budget)
        self._starts = np.concatenate([[0], pieces.cumsum()])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def _estimates(self) -> np.ndarray:
        """Return the tokens of each record, by a line through some shorter and some longer ones."""
        sizes = self._records.sizes.astype(np.int64)
        places = np.arange(_PROBED) * len(sizes) // _PROBED
        (x1, y1), (x2, y2) = (
            (int(sizes[half].sum()), sum(len(self._tokens(at, at + 1).ids) for at in half.tolist()))
            for half in np.split(places[sizes[places].argsort(kind="stable")], 2)
        )
        slope = (y2 - y1) / (x2 - x1) if x2 > 1.2 * x1 else 0
        slope = slope if 0 < slope <= y1 / x1 else (y1 + y2) / (x1 + x2)
        overhead = (y1 + y2 - slope * (x1 + x2)) / _PROBED
        estimates: np.ndarray = (sizes * slope + overhead).astype(np.int64) + 1
        return estimates

    def _tokenized(self, first: int, end: int) -> Tokens:
        return self._maker.tokenizer.continued(
            self._records[first:end], self._maker.config.data.loss
        )

    def piece(self, number: int) -> tuple[Tokens, int, int]:
        """Return the tokens of a sample's group, and where the sample begins and ends in them."""
        group = int(np.searchsorted(self._starts, number, "right")) - 1
        tokens = self._tokens(*self._firsts[group : group + 2].tolist())
        first = min((number - int(self._starts[group])) * self.context, len(tokens.ids) - 1)
        return tokens, first, min(first + self.context + 1, len(tokens.ids))

    def share_cut(self) -> float:
        """Estimate the share of the tokens that are beyond the last sample of their group."""
        groups = np.arange(_PROBED) * (len(self._starts) - 1) // _PROBED
        lasts = [self.piece(int(end) - 1) for end in self._starts[groups + 1]]
        return 1 - sum(end for _, _, end in lasts) / sum(len(tokens.ids) for tokens, _, _ in lasts)


class PackedSamples(Samples):
    """The samples of ``packs``, or the first ``limit``."""

    def __init__(self, packs: Packs, pad: int, limit: int | None) -> None:
        self.context, self.pad, self.labels, self._packs = packs.context, pad, None, packs
        self._places = torch.arange(min(len(packs), limit or len(packs)))

    def _largest(self, count: int) -> tuple[int, ...]:
        return ()

    def longest(self) -> int:
        return self.context

    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        groups, firsts, ends = zip(*map(self._packs.piece, numbers.tolist()), strict=True)
        before = torch.tensor([0, *(len(tokens.ids) for tokens in groups[:-1])]).cumsum(0)
        spans = before + torch.tensor(firsts), before + torch.tensor(ends)
        samples = Samples(chained(groups), self.context, self.pad, spans=spans, apart=True)
        return dataclasses.replace(samples.batch(torch.arange(len(numbers))), sample_ids=numbers)
