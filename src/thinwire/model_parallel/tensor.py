"""Tensor parallelism as in Megatron-LM: ranks hold shards of a matrix, and sum or gather results.

Each operation sends in one direction of the pass only; coding counts as the identity in the other.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from thinwire.codecs import Codec
from thinwire.model_parallel.collective import Collective

FORWARD, BACKWARD = "tensor forward", "tensor backward"
_Map = Callable[[Tensor], Tensor]


@dataclasses.dataclass
class TensorGroup:
    """The ranks that share matrices, and their codecs; ``kind`` names the forward traffic."""

    collective: Collective
    forward: Codec
    backward: Codec
    kind: str = FORWARD

    def by_columns(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return this rank's output features of a linear layer, from the whole input."""
        x = _apply_pair(
            x, _identity, lambda grad: self.collective.all_reduce(grad, self.backward, BACKWARD)
        )
        return functional.linear(x, weight, bias)

    def by_rows(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the whole output of a linear layer, from this rank's input features."""
        y = _apply_pair(
            functional.linear(x, weight),
            lambda part: self.collective.all_reduce(part, self.forward, self.kind),
            _identity,
        )
        return y if bias is None else y + bias.to(y.dtype)

    def gather(self, x: Tensor) -> Tensor:
        """Return the features of all ranks, from those of this one."""
        return _apply_pair(x, lambda own: self._gather(own, self.forward, self.kind), self._own)

    def split(self, x: Tensor) -> Tensor:
        """Return this rank's features, of all."""
        return _apply_pair(x, self._own, lambda own: self._gather(own, self.backward, BACKWARD))

    def _gather(self, x: Tensor, coder: Codec, kind: str) -> Tensor:
        return torch.cat(self.collective.all_gather(x, coder, kind), -1)

    def _own(self, x: Tensor) -> Tensor:
        """This rank's share of the last dimension, as torch's ``Shard`` cuts it."""
        size = -(-x.shape[-1] // self.collective.size)
        return x[..., self.collective.rank * size :][..., :size]


def _identity(x: Tensor) -> Tensor:
    return x


def _apply_pair(x: Tensor, forward: _Map, backward: _Map) -> Tensor:
    """Return ``forward(x)``, whose gradient goes through ``backward``."""
    y: Tensor = _Maps.apply(x, forward, backward)  # type: ignore[no-untyped-call]
    return y


class _Maps(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, forward: _Map, backward: _Map) -> Tensor:
        ctx.way_back = backward
        return forward(x).detach()  # no view, which a later layer could not change in place

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        return ctx.way_back(grad), None, None
