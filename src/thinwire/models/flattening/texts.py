"""Describes where the texts of a pass lie in its rows."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class FlatTexts(NamedTuple):
    """The texts that lie one after the other in the rows of a pass.

    Attributes:
        rows: The lengths of the texts in each row, without their prefixes.
        width: The positions of a row, with its padding.
        prefixes: If a single row has prefixes, the tokens of each and the number of texts that
            follow it and continue it.
    """

    rows: Sequence[Sequence[int]]
    width: int
    prefixes: Sequence[tuple[int, int]] = ()

    @classmethod
    def from_lengths(cls, lengths: Tensor, width: int) -> FlatTexts:
        """Describe packed rows, whose ``lengths`` [rows, texts] are filled up with zeros."""
        return cls([[size for size in row if size] for row in lengths.tolist()], width)

    @classmethod
    def from_groups(cls, groups: Iterable[Sequence[int]]) -> FlatTexts:
        """Describe a full row. Each group has the length of a prefix, and then of its texts."""
        groups = list(groups)
        sizes = [size for group in groups for size in group[1:]]
        prefixes = [(group[0], len(group) - 1) for group in groups]
        return cls([sizes], sum(map(sum, groups)), prefixes)

    def iter_groups(self) -> Iterator[tuple[int, int, Sequence[int]]]:
        """Yield where each prefix begins in the flattened rows, its length, and those of its texts.

        A row without prefixes is one group, whose prefix is empty.
        """
        if not self.prefixes:
            for number, row in enumerate(self.rows):
                yield number * self.width, 0, row
        remaining = iter(self.rows[0])
        start = 0
        for prefix, count in self.prefixes:
            sizes = list(itertools.islice(remaining, count))
            yield start, prefix, sizes
            start += prefix + sum(sizes)

    @property
    def longest_prefix(self) -> int:
        return max((prefix for prefix, _ in self.prefixes), default=0)

    @property
    def longest(self) -> int:
        """The length of the longest text, with its prefix."""
        return max(prefix + max(sizes, default=0) for _, prefix, sizes in self.iter_groups())

    @property
    def is_one_full_row(self) -> bool:
        """Whether there is a single row, without padding."""
        shared = sum(prefix for prefix, _ in self.prefixes)
        return len(self.rows) == 1 and shared + sum(self.rows[0]) == self.width

    def locate_texts(self) -> list[Tensor]:
        """Return the places of each text's tokens, prefix included, in the flattened rows."""
        places = []
        for first, prefix, sizes in self.iter_groups():
            start = first + prefix
            for size in sizes:
                places.append(torch.cat([first + torch.arange(prefix), start + torch.arange(size)]))
                start += size
        return places

    def label_tokens(self) -> Tensor:
        """Return each token's position in its text, and the last column that may see it.

        The result is [2, rows, width]. Each position of the padding is a text of its own.
        """
        count = len(self.rows) * self.width
        positions = torch.zeros(count, dtype=torch.int64)
        last_seers = torch.arange(count)
        for places in self.locate_texts():  # The last text of a prefix writes last.
            positions[places] = torch.arange(len(places))
            last_seers[places] = int(places[-1])
        return torch.stack([positions, last_seers % self.width]).view(2, -1, self.width)
