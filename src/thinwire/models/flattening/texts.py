"""Describes where the texts of a pass lie in its rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.pipeline.request import iter_texts


class FlatTexts(NamedTuple):
    """The texts that lie one after the other in the rows of a pass.

    Attributes:
        rows: The texts of each row, as ``iter_texts`` reads them.
        width: The positions of a row, with its padding.
    """

    rows: Sequence[Sequence[int]]
    width: int

    @classmethod
    def from_lengths(cls, lengths: Tensor, width: int) -> FlatTexts:
        """Describe packed rows by their ``lengths`` [rows, texts]."""
        return cls(lengths.tolist(), width)

    @classmethod
    def with_prefix(cls, prefix: int, samples: Sequence[Sequence[int]]) -> FlatTexts:
        """Describe a full row with ``prefix`` tokens, and then samples that all continue these."""
        row = [size for sample in samples for size in (-prefix, *sample)]
        del row[0]
        row[0] += prefix
        return cls([row], sum(size for _, size in iter_texts(row)))

    def _iter_texts(self) -> Iterator[tuple[int, int, int]]:
        """Yield where each text's own tokens begin in the flattened rows, the number of tokens that
        it shares, and the number of its own."""
        for number, row in enumerate(self.rows):
            start = number * self.width
            for shared, size in iter_texts(row):
                yield start, shared, size
                start += size

    @property
    def longest_prefix(self) -> int:
        """The most tokens that a text shares with the one before it."""
        return max((shared for _, shared, _ in self._iter_texts()), default=0)

    @property
    def longest(self) -> int:
        """The length of the longest text, with the tokens that it shares."""
        return max((shared + size for _, shared, size in self._iter_texts()), default=0)

    @property
    def is_one_full_row(self) -> bool:
        """Whether there is a single row, without padding."""
        return len(self.rows) == 1 and sum(size for *_, size in self._iter_texts()) == self.width

    def locate_texts(self) -> list[Tensor]:
        """Return the places of each text's tokens, shared ones included, in the flattened rows."""
        texts = []
        places = torch.arange(0)
        for start, shared, size in self._iter_texts():
            places = torch.cat([places[:shared], start + torch.arange(size)])
            texts.append(places)
        return texts

    def split_into_segments(self) -> dict[range, list[range]]:
        """Cut a full row wherever a text begins or branches off.

        Returns the segments in their order, each with the earlier segments that it sees.
        """
        texts = self.locate_texts()
        cuts = {self.width}
        for (start, shared, _), places in zip(self._iter_texts(), texts, strict=True):
            cuts.add(start)
            if shared:
                cuts.add(int(places[shared - 1]) + 1)
        bounds = sorted(cuts)
        segments: dict[range, list[range]] = {}
        for places in texts:
            numbers = torch.bucketize(places, torch.tensor(bounds), right=True).unique_consecutive()
            path = [range(bounds[number - 1], bounds[number]) for number in numbers.tolist()]
            for depth, segment in enumerate(path):
                if segment not in segments:
                    segments[segment] = path[:depth]
        return segments

    def label_tokens(self) -> Tensor:
        """Return each token's position in its text, and the last column that may see it.

        The result is [2, rows, width]. Each position of the padding is a text of its own.
        """
        count = len(self.rows) * self.width
        positions = torch.zeros(count, dtype=torch.int64)
        last_seers = torch.arange(count)
        for places in self.locate_texts():  # The last text that shares a token writes last.
            positions[places] = torch.arange(len(places))
            last_seers[places] = int(places[-1])
        return torch.stack([positions, last_seers % self.width]).view(2, -1, self.width)
