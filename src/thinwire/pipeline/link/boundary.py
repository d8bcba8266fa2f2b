"""The tensors that cross an edge, and the plan of a step that both of its ends know in advance."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.pipeline.link.probing import ProbePass
from thinwire.schemes import Scheme


class TensorLayout(NamedTuple):
    """A model's description of a tensor between its stages. Without one, it is inferred from the
    sizes.

    ``input`` is the index of the model's input that has as many positions, in the second dimension.
    ``is_hidden`` is whether the tensor is an activation, which is compressed. ``scheme`` gives it a
    scheme of its own, as a function of its link's. That scheme is used without state.
    """

    input: int | None
    is_hidden: bool
    scheme: Callable[[Scheme], Scheme] | None = None


@dataclasses.dataclass(frozen=True)
class Boundary:
    """A tensor that crosses an edge, with its shape for one micro-batch at the declared maximum.

    ``batched``: its first dimension is the micro-batch's rows. ``sequence``: its second dimension
    varies with the length of the sequences.

    If a stage's activation has its rows elsewhere, ``rows_first`` describes it as its links see it,
    and ``declared`` leads back from there. It is [tokens, width] or [1, tokens, width] in the stage
    if it ``is_folded``, and otherwise [positions, rows, …].

    A first tensor without a gradient ``is_doubtful`` if another could as well be the activation.
    """

    index: int
    shape: tuple[int, ...]
    dtype: torch.dtype
    requires_grad: bool
    batched: bool = True
    sequence: bool = False
    layout: TensorLayout | None = None
    rows_first: Boundary | None = None
    declared: Boundary | None = None
    is_folded: bool = False
    is_doubtful: bool = False

    @property
    def coded(self) -> bool:
        """The activation itself, or any float tensor that takes part in the backward pass.

        Masks (possibly holding -inf), tables and integer tensors would wreck a scale: they travel
        as they are.
        """
        is_hidden = self.requires_grad or (self.index == 0 and not self.is_doubtful)
        if self.layout is not None:
            is_hidden = self.layout.is_hidden
        return self.dtype.is_floating_point and self.batched and is_hidden

    def own_scheme(self, link_scheme: Scheme) -> Scheme | None:
        """Return the tensor's scheme on a link with ``link_scheme``, or None if it takes that."""
        if self.layout is None or self.layout.scheme is None:
            return None
        # References and predictions are agreed on, saved and compared for a link as a whole.
        return self.layout.scheme(link_scheme).stateless()

    def shape_for(self, rows: int, seq_len: int | None) -> tuple[int, ...]:
        """Return the largest shape for a micro-batch of ``rows`` sequences of ``seq_len``
        positions."""
        shape = list(self.shape)
        if self.batched:
            shape[0] = rows
        if self.sequence and seq_len is not None:
            shape[1] = seq_len
        return tuple(shape)

    def put_rows_first(self, x: Tensor, max_shape: tuple[int, ...]) -> Tensor | None:
        """Return a stage's tensor with its rows first, or None if it does not fit ``max_shape``."""
        rows, positions, *features = max_shape
        if self.is_folded:
            # Fewer tokens were packed without padding, so equal parts of them are not samples.
            fits = x.shape[-2:] == (rows * positions, *features) and x.numel() > 0
            return x.reshape(max_shape) if fits else None
        fits = x.shape[1:] == (rows, *features) and 0 < len(x) <= positions
        return x.transpose(0, 1).contiguous() if fits else None

    def is_unarranged(self, shape: tuple[int, ...]) -> bool:
        """Return whether a message holds the stage's own tensor, behind two dimensions of 1."""
        return len(shape) == len((self.declared or self).shape) + 2

    def restore_layout(self, y: Tensor | None) -> Tensor | None:
        """Return a decoded tensor as its stage takes it, and contiguous as torch delivers it."""
        if y is not None and self.is_unarranged(y.shape):
            return y[0, 0]
        if y is None or self.declared is None:
            return y
        if self.is_folded:
            return y.reshape(*self.declared.shape[:-2], -1, y.shape[-1])
        return y.transpose(0, 1).contiguous()


@dataclasses.dataclass(frozen=True)
class MicroBatch:
    """The description of one micro-batch that both ends have: its rows, their samples and valid
    positions.

    ``known`` is whether all rows have the same inputs as at their samples' last visits. ``context``
    holds these rows of the step's context tensors, by name. ``texts`` has the lengths of the texts
    in each row, if rows are packed. ``widths`` has the positions of each input, if they are not
    those of the whole batch. The first ``prefix_rows`` rows hold a prefix of all other rows.
    """

    rows: int
    keys: tuple[int, ...] | None = None
    lengths: tuple[int, ...] | None = None
    known: bool = False
    context: Mapping[str, Tensor] = dataclasses.field(default_factory=dict, compare=False)
    texts: tuple[tuple[int, ...], ...] = ()
    widths: tuple[int, ...] = ()
    prefix_rows: int = 0


@dataclasses.dataclass(frozen=True)
class StepPlan:
    """The description of a step that both ends have before any receive is posted.

    ``next_keys`` are the sample ids of the next step. ``frozen_stages`` is the number of leading
    stages that compute the same output at each visit of a sample. ``loss_scale`` multiplies the
    loss before the backward pass, unless it is None. With ``dense``, values are sent uncompressed
    and leave the state that lossless codecs would. With ``measure``, senders measure the
    compression error. ``positions_of`` has the number of positions of each input, if the model has
    several. ``probe`` is set if the forward pass is compared with another one.
    """

    step: int
    train: bool
    microbatches: tuple[MicroBatch, ...]
    seq_len: int | None = None
    compresses: bool = True  # False: evaluation on exact values
    seed: int = 0
    next_keys: tuple[int, ...] | None = None
    frozen_stages: int = 0
    loss_scale: float | None = None
    dense: bool = False
    measure: bool = False
    positions_of: tuple[int | None, ...] = ()
    probe: ProbePass | None = None

    def max_shape(self, boundary: Boundary, microbatch: int) -> tuple[int, ...]:
        """Return the largest shape of a tensor in one of the step's micro-batches."""
        widths = self.input_widths(microbatch)
        shape = boundary.shape_for(self.microbatches[microbatch].rows, widths[0])
        if len(widths) == 1 or boundary.layout is None or boundary.layout.input is None:
            return shape
        positions = widths[boundary.layout.input]
        return shape if positions is None else (shape[0], positions, *shape[2:])

    def input_widths(self, microbatch: int) -> tuple[int | None, ...]:
        """Return the positions of each of the model's inputs in a micro-batch."""
        return self.microbatches[microbatch].widths or self.positions_of or (self.seq_len,)

    def weight(self, microbatch: int) -> float:
        """Return a micro-batch's weight in the batch's mean: 1 if all have the same number of
        rows."""
        rows = [mb.rows for mb in self.microbatches]
        return rows[microbatch] * len(rows) / sum(rows)

    @property
    def positions(self) -> int:
        """The number of valid positions in all rows, or of rows if there are no lengths."""
        return sum(mb.rows if mb.lengths is None else sum(mb.lengths) for mb in self.microbatches)

    @property
    def keys(self) -> tuple[int, ...]:
        """The sample ids of all micro-batches, in order; empty if there are none."""
        return tuple(key for mb in self.microbatches for key in mb.keys or ())
