"""Find the padding of a model's input, and set it apart in the activations.

A sample has the same reference however it is padded, so its tokens are moved to the start of their
row. The padding follows in further rows, which are never cached, or is left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.pipeline.tensors import to_host


class Padding(NamedTuple):
    """Where the rows of a micro-batch have padding.

    Attributes:
        counts: For each row, the positions before its sample, in it and after it, int64 [rows, 3].
        is_sent: Whether a stage or the loss may read it, so that it has to arrive.
    """

    counts: Tensor
    is_sent: bool = True

    @property
    def shape(self) -> tuple[int, int]:
        """The rows and positions of the input."""
        return len(self.counts), int(self.counts[0].sum())

    def mark_samples(self) -> Tensor:
        """Return which positions are no padding, bool [rows, positions]."""
        places = torch.arange(self.shape[1]) - self.counts[:, :1]
        return (places >= 0) & (places < self.counts[:, 1:2])

    def mark_apart(self) -> Tensor:
        """Return the padding that is sent in rows of its own, bool [rows, positions]."""
        if self.is_sent:
            return ~self.mark_samples()
        # With shifted labels, the position before a sample predicts its first token.
        return torch.arange(self.shape[1]) == self.counts[:, :1] - 1

    def list_lengths(self) -> list[int]:
        """Return the positions that are sent of each row, once the padding is apart."""
        positions = self.shape[1]
        lengths: list[int] = self.counts[:, 1].tolist()
        before, _, after = self.counts.unbind(1)
        apart = before + after if self.is_sent else before > 0
        full_rows, rest = divmod(int(apart.sum()), positions)
        return lengths + [positions] * full_rows + [rest] * (rest > 0)

    def find_targets(self) -> Tensor:
        """Return for each position where it is once the padding is apart, int64 [all positions]."""
        rows, positions = self.shape
        before, lengths, _ = self.counts.unbind(1)
        moved = torch.arange(rows * positions) - before.repeat_interleave(positions)
        # The end of the shortest row is not sent, and is decoded as zeros.
        targets = moved.where(self.mark_samples().flatten(), (lengths.argmin() + 1) * positions - 1)
        is_apart = self.mark_apart().flatten()
        return targets.where(~is_apart, rows * positions - 1 + is_apart.cumsum(0))

    def find_sources(self) -> Tensor:
        """Invert ``find_targets``. Positions that are not sent get any source."""
        targets = self.find_targets()
        sources = torch.zeros(len(self.list_lengths()) * self.shape[1], dtype=torch.int64)
        return sources.index_copy_(0, targets, torch.arange(len(targets)))


def make_padding(is_sample: Tensor, is_sent: bool) -> Padding | None:
    """Return the padding around the marked positions, bool [rows, positions]; None without any."""
    # An empty row counts as a sample of one token, since a reference can't be empty.
    is_sample = is_sample.clone()
    is_sample[:, 0] |= ~is_sample.any(1)
    before = is_sample.byte().argmax(1)
    after = is_sample.flip(1).byte().argmax(1)
    if not (before + after).any():
        return None
    lengths = is_sample.shape[1] - before - after
    return Padding(torch.stack([before, lengths, after], 1), is_sent)


def find_mask(first: Tensor, others: Sequence[Tensor], named: object) -> Tensor | None:
    """Return the attention mask of the input ``first``, bool [rows, positions], if it has one.

    It is ``named``, or else one of the ``others`` whose zeros hide nothing but one repeated token.
    """
    if isinstance(named, Tensor) and named.shape == first.shape[:2]:
        mask = to_host(named)
        return mask > 0 if (mask > 0).any() else mask == 0  # The latter is added to the scores.
    if first.dim() != 2 or first.is_floating_point():
        return None
    for x in others:
        if x.shape == first.shape:
            is_zero = x == 0
            if is_zero.any() and (is_zero | (x == 1)).all() and _is_constant(first[is_zero]):
                return ~is_zero
    return None


def mark_masked(mask: Tensor, lengths: Tensor) -> Tensor:
    """Return the positions that are needed of rows with this ``mask``, bool [rows, positions]."""
    # Lengths may also count positions that the mask hides, such as one for the last target.
    is_right = torch.arange(mask.shape[1]) < lengths[:, None]
    fitting = [marks for marks in (is_right, is_right.flip(1)) if (marks | ~mask).all()]
    return fitting[0] if fitting else mask


def mark_unmasked(first: Tensor, lengths: Tensor) -> Tensor:
    """Do the same for an input without a mask, whose padding shows as one repeated token."""
    rows, positions = first.shape[:2]
    is_right = torch.arange(positions) < lengths[:, None]
    is_left = is_right.flip(1)
    fitting = [marks for marks in (is_right, is_left) if _is_constant(first[~marks])]
    if fitting:
        return fitting[0] | fitting[-1]
    tokens = first.reshape(rows, positions, -1)
    counts = ((tokens == start).all(2).sum(1) for start in tokens[:, 0])
    may_have_both = any((count + lengths >= positions).all() for count in counts)
    return is_right | may_have_both


def read_lengths(lengths: Any, rows: int, positions: int) -> Tensor:
    """Return a caller's lengths as int64 [rows]. Raises ValueError if they are invalid."""
    expected = f"lengths needs a whole number from 0 to {positions} for each of the {rows} rows"
    try:
        found = to_host(torch.atleast_1d(torch.as_tensor(lengths)))
    except (RuntimeError, TypeError, ValueError) as error:
        raise ValueError(f"{expected}, not a {type(lengths).__name__}") from error
    is_valid = found.shape == (rows,) and found.dtype != torch.bool
    if not (is_valid and torch.equal(found, found.long().clamp(0, positions).to(found.dtype))):
        raise ValueError(f"{expected}, not {found.flatten()[:8].tolist()} of {list(found.shape)}")
    return found.long()


def _is_constant(tokens: Tensor) -> bool:
    return bool((tokens == tokens[:1]).all())
