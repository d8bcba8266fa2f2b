"""Multiplies the tokens of many quantized experts at once on an accelerator.

The experts that have tokens are sorted by their counts. As many as ``count_batched`` allows are
widened together. Among these, experts with similar counts form a batch, whose tokens are padded to
one length for ``torch.bmm``. Neither widened weights nor padded tokens are kept for the backward
pass. The few tokens of generation need no batches.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from thinwire.models import weight_kernels
from thinwire.models.kernel_choice import widen
from thinwire.models.widening import Parts, autocast_input, get_group
from thinwire.utils import devices

_VALUES_AT_ONCE = 1 << 26  # 134 MB in bfloat16, or 21 of Qwen3-30B-A3B's gate and up projections
# A padded batch has at most so many rows for each token, and so many more for each expert. A few
# rows cost little beside the widening of a matrix.
_ROWS_A_TOKEN = 1.25
_SPARE_ROWS = 16
_ALIGNED_ROWS = 8  # cuBLAS is fastest for multiples of 16 bytes.
#: An adapter as [experts, inputs, rank] and [experts, rank, outputs], and the latter's scaling.
Factors = tuple[Tensor, Tensor, float]


def count_batched(shape: Sequence[int]) -> int:
    """Return how many matrices of a projection of ``shape``, [experts, …], are widened together."""
    return min(shape[0], max(1, _VALUES_AT_ONCE // math.prod(shape[1:])))


@dataclasses.dataclass(frozen=True)
class _Batch:
    """Experts whose tokens are padded to one length.

    Attributes:
        start: The place of the first one among the sorted experts.
        stop: The place after the last one.
        sources: The token of each padded row, [experts, length]. Padding repeats a token.
        targets: The same, but padding has the index after the last token.
    """

    start: int
    stop: int
    sources: Tensor
    targets: Tensor

    def narrow(self, start: int, stop: int) -> _Batch:
        """Return the part of this batch between two places."""
        start = max(start, self.start)
        stop = min(stop, self.stop)
        own = slice(start - self.start, stop - self.start)
        return _Batch(start, stop, self.sources[own], self.targets[own])

    def pad_rows(self, x: Tensor) -> Tensor:
        """Return this batch's rows of ``x`` [tokens, features] as [experts, length, features]."""
        return x.index_select(0, self.sources.flatten()).view(*self.sources.shape, -1)


def _align_length(count: int) -> int:
    return count + -count % _ALIGNED_ROWS


def _find_borders(counts: Sequence[int]) -> list[int]:
    """Return where the batches of these descending counts start, and where the last one stops."""
    borders = [0]
    room = 0.0  # the rows of padding that the current batch may still have
    for place, count in enumerate(counts):
        allowed = _ROWS_A_TOKEN * count + _SPARE_ROWS
        room += allowed - _align_length(counts[borders[-1]])
        if room < 0:
            borders.append(place)
            room = allowed - _align_length(count)
    return [*borders, len(counts)]


class Batches:
    """The batches of tokens that are sorted by expert, of which each expert has ``counts``."""

    def __init__(self, counts: Sequence[int], device: torch.device) -> None:
        sizes = np.array(counts, dtype=np.int64)
        ends = sizes.cumsum()
        experts = np.argsort(-sizes, kind="stable")[: np.count_nonzero(sizes)]
        spans = list(itertools.pairwise(_find_borders(sizes[experts].tolist())))
        arrays = [experts]
        for start, stop in spans:
            own = experts[start:stop, None]
            rows = ends[own] - sizes[own] + np.arange(_align_length(counts[experts[start]]))
            sources = np.minimum(rows, ends[own] - 1)
            targets = np.where(rows < ends[own], rows, ends[-1])
            arrays.append(np.stack([sources, targets]))
        joined = devices.upload(torch.from_numpy(np.concatenate(arrays, axis=None)), device)
        self._experts, *parts = joined.split([array.size for array in arrays])
        self._batches = [
            _Batch(start, stop, *part.view(2, stop - start, -1))
            for (start, stop), part in zip(spans, parts, strict=True)
        ]

    def project(self, x: Tensor, stacks: Parts, adapters: Sequence[Factors]) -> Tensor:
        """Project ``x`` [tokens, inputs] to [tokens, outputs].

        Args:
            x: The tokens, sorted by expert.
            stacks: The stacked buffers of the experts' ``QuantizedLinear`` layers.
            adapters: The active adapters.
        """
        x = autocast_input(x)
        factors = []
        if adapters:
            # Several adapters add up to one whose rank is the sum of theirs.
            a = torch.cat([a for a, _, _ in adapters], 2)
            b = torch.cat([b * scaling for _, b, scaling in adapters], 1)
            factors = [factor.to(x.dtype).index_select(0, self._experts) for factor in (a, b)]
        y: Tensor = _Projection.apply(self, stacks, x, *factors)  # type: ignore[no-untyped-call]
        return y

    def multiply(
        self,
        x: Tensor,
        stacks: Parts,
        width: int,
        product: Callable[[_Batch, Tensor, Tensor], Tensor],
    ) -> Tensor:
        """Return [tokens, width], from ``product(batch, padded x, weights)`` of each batch."""
        result = x.new_empty(len(x) + 1, width)  # The last row takes the results of the padding.
        step = count_batched((len(stacks.codes), _count_values(stacks)))
        for start in range(0, len(self._experts), step):
            stop = start + step
            wide = widen(stacks, x.dtype, self._experts[start:stop])
            for whole in self._batches:
                if whole.start < stop and start < whole.stop:
                    batch = whole.narrow(start, stop)
                    own = slice(batch.start - start, batch.stop - start)
                    y = product(batch, batch.pad_rows(x), wide[own])
                    result.index_copy_(0, batch.targets.flatten(), y.flatten(0, 1))
                    del y
            del wide  # Otherwise it would still exist while the next experts are widened.
        return result[:-1]


class SingleTokens(NamedTuple):
    """A few tokens, each of which is multiplied with the codes of its ``chosen`` expert."""

    chosen: Tensor

    def project(self, x: Tensor, stacks: Parts, adapters: Sequence[Factors]) -> Tensor:
        """Project as ``Batches.project`` does, but in any order and without gradients."""
        x = autocast_input(x)
        addend = None
        for *factors, scaling in adapters:
            a, b = (factor.index_select(0, self.chosen).to(x.dtype) for factor in factors)
            change = torch.bmm(torch.bmm(x[:, None], a) * scaling, b)
            addend = change if addend is None else addend + change
        return weight_kernels.multiply(x, stacks, addend, self.chosen)


def _count_values(stacks: Parts) -> int:
    """Return the size of one expert's widened matrix."""
    codes = stacks.codes
    return math.prod(codes.shape[1:-1]) * get_group(codes)


class _Projection(torch.autograd.Function):
    """Computes ``x @ weight.T + x @ a @ b`` for each expert; the two factors may be absent."""

    @staticmethod
    def forward(ctx: Any, batches: Batches, stacks: Parts, x: Tensor, *factors: Tensor) -> Tensor:
        ctx.batches = batches
        ctx.stacks = stacks
        ctx.inputs = x.shape[1]
        if factors:
            ctx.save_for_backward(x, *factors)

        def product(batch: _Batch, padded: Tensor, weights: Tensor) -> Tensor:
            matrices = weights[..., : ctx.inputs].mT
            if not factors:
                return torch.bmm(padded, matrices)
            a, b = (factor[batch.start : batch.stop] for factor in factors)
            # The large product comes last. Once it is rounded, a small addition would be lost.
            return torch.bmm(torch.bmm(padded, a), b).baddbmm_(padded, matrices)

        return batches.multiply(x, stacks, stacks.codes.shape[1], product)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        of_a, of_b = [], []

        def product(batch: _Batch, padded: Tensor, weights: Tensor) -> Tensor:
            of_x = torch.bmm(padded, weights[..., : ctx.inputs])
            if saved:
                x = batch.pad_rows(saved[0])
                a, b = (factor[batch.start : batch.stop] for factor in saved[1:])
                # A token that is repeated as padding must count only once.
                padded.masked_fill_(batch.targets[..., None] == len(gradient), 0)
                of_inner = torch.bmm(padded, b.mT)
                of_a.append(torch.bmm(x.mT, of_inner))
                of_b.append(torch.bmm(torch.bmm(x, a).mT, padded))
                of_x.baddbmm_(of_inner, a.mT)
            return of_x

        of_tokens = ctx.batches.multiply(gradient, ctx.stacks, ctx.inputs, product)
        of_factors = [torch.cat(of_a), torch.cat(of_b)] if saved else []
        return None, None, of_tokens, *of_factors
