"""Recomputes one output of a module without computing the others.

The position biases of T5 are the same in every batch, and larger than the hidden states. Stages
therefore recompute them from the few weights that they depend on. The module runs once for its
shapes, and the operations that lead to the tensor are repeated with real values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from thinwire.utils._torch_internals import list_tensors, tree_leaves, tree_map

_META = torch.device("meta")


class _Operation(NamedTuple):
    run: Callable[..., Any]
    args: Any
    named: Any
    output: Any


class Recording(TorchFunctionMode):
    """Notes the operations on tensors in a block of code."""

    def __init__(self) -> None:
        super().__init__()
        self._operations: list[_Operation] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        self._operations.append(_Operation(func, args, kwargs or {}, output))
        return output

    def trace_back(self, tensor: Tensor) -> Replay:
        """Return the operations that ``tensor`` is computed by."""
        needed, operations = {id(tensor)}, list[_Operation]()
        for operation in reversed(self._operations):
            changed = {id(x) for x in list_tensors(operation.output)}
            if _works_in_place(operation.run):
                changed |= {id(x) for x in list_tensors(operation.args[:1])}
            if not needed.isdisjoint(changed):
                operations.append(operation)
                needed |= {id(x) for x in list_tensors((operation.args, operation.named))}
        return Replay(tensor, operations[::-1], needed)


class Replay:
    """Replays operations that were traced on the meta device with real tensors.

    ``needs`` has the ids of the traced tensors that the operations read.
    """

    def __init__(self, result: Tensor, operations: Sequence[_Operation], needs: set[int]) -> None:
        self._result, self._operations, self.needs = result, operations, needs
        #: Whether it holds for inputs of other sizes too, since no operation is given numbers.
        self.is_general = not any(
            isinstance(x, int) and not isinstance(x, bool)
            for operation in operations
            for x in tree_leaves((operation.args, operation.named))
        )

    def __call__(self, given: Mapping[int, Tensor], device: torch.device) -> Tensor:
        """Return the tensor; ``given``: the real ones, by the ids of those in the run."""
        values = dict(given)

        def real(x: Any) -> Any:
            return values.get(id(x), x) if isinstance(x, Tensor) else device if x == _META else x

        with device:
            for run, args, named, output in self._operations:
                args, named = tree_map(real, (args, named))
                made = run(*args, **named)
                values |= dict(zip(map(id, list_tensors(output)), list_tensors(made), strict=True))
        return values[id(self._result)]


def _works_in_place(run: Any) -> bool:
    name = getattr(run, "__name__", "")
    is_special = name.startswith("__")
    return name == "__setitem__" or (name.startswith("__i") if is_special else name.endswith("_"))
