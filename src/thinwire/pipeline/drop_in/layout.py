"""Find the rows of a micro-batch's samples in an activation, and arrange it for a scheme."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.data_parallel.placements import local
from thinwire.pipeline.drop_in.budget import is_weighted
from thinwire.pipeline.drop_in.padding import Padding
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.pipeline.tensors import has_masked_ends, is_compressible, is_mask
from thinwire.schemes import Scheme
from thinwire.schemes.base import keys_digest
from thinwire.schemes.prediction.expectations import form_of
from thinwire.utils.errors import FrameError

#: Weighted AQ-SGD has tables of the width of a token, so a longer row is not taken for one.
_MAX_WIDTH = 1 << 15


class Layout(NamedTuple):
    """How an activation, and later its gradient, becomes the rows that a scheme codes.

    Attributes:
        shape: The shape with the rows first.
        is_transposed: Whether the tensor has its positions first.
        padding: The padding that is set apart, if any.
    """

    shape: tuple[int, ...]
    is_transposed: bool = False
    padding: Padding | None = None

    @property
    def coded_shape(self) -> tuple[int, ...]:
        """The shape of the result of ``arrange``."""
        if self.padding is None:
            return self.shape
        return len(self.padding.list_lengths()), *self.shape[1:]

    def list_lengths(self) -> tuple[int, ...]:
        """Return the number of values that are sent of each row."""
        if self.padding is None:
            return (math.prod(self.shape[1:]),) * self.shape[0]
        return tuple(length * self.shape[2] for length in self.padding.list_lengths())

    def cover(self, x: Tensor) -> Layout:
        """Return this layout if it leaves out only zeros of ``x``, or else one that sends all."""
        padding = self.padding
        if padding is None or padding.is_sent:
            return self
        left_out = self.view_rows(x)[~(padding.mark_samples() | padding.mark_apart())]
        if not left_out.nan_to_num(0, 0, 0).any():  # An overflow may reach any position.
            return self
        return self._replace(padding=padding._replace(is_sent=True))

    def view_rows(self, x: Tensor) -> Tensor:
        """Return a tensor of the right size with its rows first, as a view if it is contiguous."""
        if not self.is_transposed:
            return x.reshape(self.shape)
        rows, positions, *rest = self.shape
        return x.reshape(positions, rows, *rest).transpose(0, 1)

    def arrange(self, x: Tensor, out: Tensor) -> Tensor:
        """Return ``x`` as contiguous rows. ``out`` has ``coded_shape``, and takes any copy."""
        rows = self.view_rows(x)
        if self.padding is None:
            return rows if rows.is_contiguous() else out.copy_(rows)
        sources = self._locate(self.padding.find_sources())
        torch.index_select(x.reshape(-1, self.shape[2]), 0, sources, out=out.flatten(0, 1))
        return out

    def restore(self, y: Tensor, out: Tensor) -> None:
        """Invert ``arrange``, into a contiguous tensor of the right size."""
        if self.padding is None:
            self.view_rows(out).copy_(y)
            return
        targets = self.padding.find_targets()
        if self.is_transposed:
            targets = targets.view(self.shape[:2]).T.flatten()
        torch.index_select(y.flatten(0, 1), 0, targets, out=out.view(-1, self.shape[2]))

    def _locate(self, places: Tensor) -> Tensor:
        """Return where the tensor has the tokens that are at ``places`` with the rows first."""
        rows, positions, _ = self.shape
        return places % positions * rows + places // positions if self.is_transposed else places

    def get_keys(self, samples: Samples) -> tuple[int, ...]:
        """Return the keys of the rows. A single row may hold all samples."""
        ids = tuple(samples.ids.tolist())
        if len(ids) != self.shape[0]:
            return (keys_digest(ids) >> 1,)
        # A key that is repeated has no reference, as is right for the rows of padding.
        return ids + ids[:1] * (self.coded_shape[0] - len(ids))

    def get_context(self, samples: Samples) -> dict[str, Tensor]:
        """Return the ``Visit.context``. Without tokens, all positions are predicted alike."""
        rows, positions, _ = form_of(self.coded_shape)
        tokens = torch.zeros(rows, positions, dtype=torch.int64)
        if samples.tokens is not None and self.padding is not None:
            tokens = samples.tokens.long().flatten()[self.padding.find_sources()].view(rows, -1)
        elif samples.tokens is not None:
            tokens = samples.tokens.long().reshape(rows, -1)
            # A model may add or drop positions. Those without a token are not predicted.
            tokens = torch.nn.functional.pad(tokens, (0, positions - tokens.shape[1]), value=-1)
        # The targets are unknown. These give the first position of a row and the padding a weight
        # of their own.
        targets = (torch.arange(positions) - 1).repeat(rows, 1)
        targets[self.shape[0] :] = -1
        return {"token": tokens, "target": targets}


def find_layout(x: Tensor, samples: Samples | None, scheme: Scheme | None = None) -> Layout:
    """Return the layout with a row for each sample, or one row if they can't be told apart."""
    if x.dim() < 2:
        return Layout((1, x.numel()))
    if samples is None:
        return Layout(tuple(x.shape))
    rows = len(samples.ids)
    is_transposed = x.dim() > 2 and x.shape[0] != rows == x.shape[1]  # as in Megatron
    shape = tuple((x.transpose(0, 1) if is_transposed else x).shape)
    is_folded = shape[0] != rows  # as in [tokens, width]
    if is_folded:
        rows = 1 if len(x) % rows else rows
        shape = rows, math.prod(shape[:-1]) // rows, shape[-1]
    if scheme is None:
        return Layout(shape, is_transposed)
    if len(shape) == 2 and shape[1] <= _MAX_WIDTH and is_weighted(scheme):
        return Layout((rows, 1, shape[1]))
    padding = samples.padding
    if padding is None or len(shape) != 3 or shape[:2] != padding.shape:
        return Layout(shape, is_transposed)
    # Nothing may be left out where rows could be mistaken for positions.
    if rows > 1 and (is_folded or rows == shape[1]):
        padding = padding._replace(is_sent=True)
    return Layout(
        shape, is_transposed, None if padding.is_sent and not scheme.needs_keys else padding
    )


def read_layout(shape: tuple[int, ...], is_transposed: bool, padding: Padding | None) -> Layout:
    """Return the layout of a frame with the ``coded_shape`` ``shape``. Raises FrameError."""
    if padding is None:
        return Layout(shape, is_transposed)
    if len(shape) == 3 and shape[1] == padding.shape[1]:
        layout = Layout((*padding.shape, shape[2]), is_transposed, padding)
        if layout.coded_shape == shape:
            return layout
    raise FrameError(f"a tensor of shape {shape} does not have this padding")


def looks_like_mask(x: Tensor, samples: Samples | None, is_second: bool) -> bool:
    """Return whether a tensor that ``is_second`` to an activation, or may be one, holds a mask."""
    if not is_compressible(x):
        return False
    x = local(x.detach())
    # Only with the rows first can an attention sink be told from a position of padding.
    may_be_padded = x.dim() > 1 and (is_second or samples is not None)
    return is_mask(x) or (may_be_padded and has_masked_ends(find_layout(x, samples).view_rows(x)))
