"""Measures the cost of a model's modules without their weights."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.flop_counter import FlopCounterMode

from thinwire.models.tracing.hollow import WAYS, EndOfStage, Gate, Run, Section, alter_ghost
from thinwire.utils._torch_internals import get_view_base, tree_map_only

_META = torch.device("meta")


class Cost(NamedTuple):
    """The operations of a forward, and the bytes that it keeps for the backward."""

    operations: int
    kept: int


def measure(module: Any, own: Iterable[Tensor], /, *args: Any, **named: Any) -> tuple[Any, Cost]:
    """Call a module, and return its output and its cost; the ``own`` tensors are not counted."""
    weights, sizes = {id(x) for x in own}, {}

    def keep(x: Tensor) -> Tensor:
        base = get_view_base(x)  # Each tensor counts once, with all its views.
        if base is None:
            base = x
        if id(base) not in weights:
            sizes[id(base)] = base.numel() * base.element_size()
        return x

    counter = FlopCounterMode(display=False)
    with counter, saved_tensors_hooks(keep, lambda x: x):
        output = module(*args, **named)
    return output, Cost(counter.get_total_flops(), sum(sizes.values()))


class Meter(Run):
    """A forward without weights, which notes the cost of each call."""

    def __init__(self, calls: Sequence[str]) -> None:
        super().__init__(calls, Section(), is_hollow=True)
        self.costs: list[Cost] = []
        self._last = len(calls) - 1

    def on_return(self, gate: Gate, call: int, args: Any, named: Any) -> Any:
        self.costs.append(_try_measure(gate, args, named))
        if call == self._last:  # The logits are not needed.
            raise EndOfStage
        return super().on_return(gate, call, args, named)


def _try_measure(gate: Gate, args: Any, named: Any) -> Cost:
    """Return the cost of a call; none where the module can't run without values."""
    for kind, place in WAYS:
        with contextlib.suppress(RuntimeError, NotImplementedError), place, torch.enable_grad():
            return _measure_call(gate, args, named, kind)
    return Cost(0, 0)


def _measure_call(gate: Gate, args: Any, named: Any, kind: torch.dtype | None) -> Cost:
    weights: list[Tensor] = []

    def make_trainable(x: Tensor) -> Tensor:
        learns = x.is_floating_point()
        x = x.detach().to(_META, kind if learns else None).requires_grad_(learns)
        weights.append(x)
        return x

    module = alter_ghost(gate.ghost, make_trainable)
    # copies, since a module may change what it is given
    args, named = tree_map_only(Tensor, lambda x: make_trainable(x).clone(), (args, named))
    return measure(module, weights, *args, **named)[1]
