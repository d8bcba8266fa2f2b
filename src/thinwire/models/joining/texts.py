"""Describes where the texts of a pass lie in its rows."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class JoinedTexts(NamedTuple):
    """The texts that lie one after the other in the rows of a pass.

    Attributes:
        rows: The lengths of the texts in each row, without the prefix.
        width: The positions of a row, with its padding.
        prefix: The tokens at the start of a single row that each of its texts continues.
    """

    rows: Sequence[Sequence[int]]
    width: int
    prefix: int = 0

    @classmethod
    def from_lengths(cls, lengths: Tensor, width: int) -> JoinedTexts:
        """Describe packed rows, whose ``lengths`` [rows, texts] are filled up with zeros."""
        return cls([[size for size in row if size] for row in lengths.tolist()], width)

    @property
    def longest(self) -> int:
        """The length of the longest text, with the prefix."""
        return self.prefix + max(itertools.chain(*self.rows), default=0)

    @property
    def is_one_full_row(self) -> bool:
        """Whether there is a single row, without padding."""
        return len(self.rows) == 1 and self.prefix + sum(self.rows[0]) == self.width

    def locate_texts(self) -> list[Tensor]:
        """Return the places of each text's tokens, prefix included, in the flattened rows."""
        places = []
        for number, sizes in enumerate(self.rows):
            start = number * self.width + self.prefix
            for size in sizes:
                places.append(torch.cat([torch.arange(self.prefix), start + torch.arange(size)]))
                start += size
        return places

    def label_tokens(self) -> Tensor:
        """Return each token's position in its text, and the number of that text: [2, rows, width].

        The prefix has the number 0. Each position of the padding is a text of its own.
        """
        count = len(self.rows) * self.width
        positions = torch.zeros(count, dtype=torch.int64)
        owners = -1 - torch.arange(count)
        for number, places in enumerate(self.locate_texts(), start=1):
            positions[places] = torch.arange(len(places))
            owners[places] = number
        owners[: self.prefix] = 0
        return torch.stack([positions, owners]).view(2, len(self.rows), self.width)
