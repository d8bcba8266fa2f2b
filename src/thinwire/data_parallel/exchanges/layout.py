"""The layout of a bucket's tensors in the buffers of the ranks that average them.

Every tensor is cut into one part for each rank, at group boundaries of the codec. Which rank has
which values depends on the tensor alone, not on its bucket, so that buckets can be rebuilt. Values
that share a scale always belong to one tensor, without padding: zeros would lower a scale that is
an average, and a short vector would hardly move.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class Span(NamedTuple):
    """Values ``start … stop`` of a tensor of the bucket, at offset ``at`` in a rank's buffer."""

    tensor: int
    start: int
    stop: int
    at: int

    @property
    def here(self) -> slice:
        """The values' place in the buffer."""
        return slice(self.at, self.at + self.stop - self.start)


class Block(NamedTuple):
    """Rows of ``width`` values at offset ``at`` of a rank's buffer, which a codec codes in one
    call.

    ``lengths``: the number of values in each row (None: all).
    """

    at: int
    rows: int
    width: int
    lengths: tuple[int, ...] | None = None

    @property
    def end(self) -> int:
        """The offset behind the block."""
        return self.at + self.rows * self.width

    def of(self, buffer: Tensor) -> Tensor:
        """Return a view of the rows: [rows, width], or 1-D for a single row."""
        rows = buffer[self.at : self.end]
        return rows if self.rows == 1 else rows.view(self.rows, self.width)


def cut(numel: int, number: int, ranks: int, align: int) -> list[int]:
    """Return the boundaries of the parts into which tensor ``number`` is cut, one part for each
    rank.

    Parts differ by at most one unit of ``align`` values; which ranks have the larger ones depends
    on ``number``.
    """
    units, larger = divmod(-(-numel // align), ranks)
    bounds = [0]
    for rank in range(ranks):
        is_larger = (rank - number) % ranks < larger
        size = units + 1 if is_larger else units
        bounds.append(min(bounds[-1] + size * align, numel))
    return bounds


class BucketLayout:
    """The layout of tensors of ``sizes`` values; ``numbers`` are their numbers among all that are
    averaged.

    group: how many values share a scale in the codec: 1 for none, 0 for a whole row. apart: whether
    rows must also be coded by separate calls. chunked: whether each group is a row, for codecs that
    know no groups.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        numbers: Sequence[int],
        ranks: int,
        group: int,
        apart: bool = False,
        chunked: bool = False,
    ) -> None:
        parts: list[list[Span]] = [[] for _ in range(ranks)]
        for tensor, (numel, number) in enumerate(zip(sizes, numbers, strict=True)):
            bounds = cut(numel, number, ranks, group or 1)
            for rank, (start, stop) in enumerate(itertools.pairwise(bounds)):
                if start < stop:
                    parts[rank].append(Span(tensor, start, stop, 0))
        laid = [_laid(spans, group, apart, chunked) for spans in parts]
        self.spans = [spans for spans, _ in laid]
        self.blocks = [blocks for _, blocks in laid]
        self.lengths = [blocks[-1].end for blocks in self.blocks]

    def gather(
        self, tensors: Sequence[Tensor | None], dtype: torch.dtype, device: torch.device
    ) -> list[Tensor]:
        """Copy 1-D ``tensors`` into a new buffer for each rank; absent tensors and padding are
        zero."""
        buffers = [torch.zeros(length, dtype=dtype, device=device) for length in self.lengths]
        for spans, buffer in zip(self.spans, buffers, strict=True):
            for span in spans:
                tensor = tensors[span.tensor]
                if tensor is not None:
                    buffer[span.here] = tensor[span.start : span.stop]
        return buffers

    def scatter(self, buffers: Sequence[Tensor], tensors: Sequence[Tensor | None]) -> None:
        """Copy the buffers back into those ``tensors`` that are not None."""
        for spans, buffer in zip(self.spans, buffers, strict=True):
            for span in spans:
                tensor = tensors[span.tensor]
                if tensor is not None:
                    tensor[span.start : span.stop] = buffer[span.here]

    def of(self, tensors: Sequence[int], rank: int) -> Iterator[slice]:
        """Yield the places of ``tensors`` in a rank's buffer."""
        chosen = set(tensors)
        return (span.here for span in self.spans[rank] if span.tensor in chosen)


def _laid(
    spans: Sequence[Span], group: int, apart: bool, chunked: bool
) -> tuple[list[Span], list[Block]]:
    """Place the parts of one rank in its buffer.

    Whole groups lie end to end in a single row; what does not fill a group gets a row of its own,
    in a block with rows of similar length.
    """
    placed, at = [], 0
    remainders: dict[int, list[Span]] = {}
    for number, span in enumerate(spans):
        size = span.stop - span.start
        grouped = size // group * group if group else 0
        if grouped:
            placed.append(span._replace(stop=span.start + grouped, at=at))
            at += grouped
        if grouped < size:
            block = number if apart else (size - grouped).bit_length()
            remainders.setdefault(block, []).append(span._replace(start=span.start + grouped))
    whole = Block(0, at // group, group) if chunked and at else Block(0, 1, at)
    blocks = [whole] if at or not remainders else []
    for rows in remainders.values():
        lengths = [span.stop - span.start for span in rows]
        width = max(lengths)
        placed += [span._replace(at=at + i * width) for i, span in enumerate(rows)]
        uneven = tuple(lengths) if min(lengths) < width else None
        blocks.append(Block(at, len(rows), width, uneven))
        at = blocks[-1].end
    return placed, blocks
