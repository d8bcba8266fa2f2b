"""Recomputes one output of a module without computing the others.

The position biases of T5 are the same in every batch, and larger than the hidden states. Stages
therefore recompute them from the few weights that they depend on, instead of receiving them:

1. The module runs once on the meta device, which computes only shapes. A ``Recording`` notes each
   operation with its arguments and its output.
2. ``Recording.trace_back`` selects the operations that lead to the wanted tensor.
3. The ``Replay`` runs only these again, with real tensors in place of the traced ones.

A traced tensor is identified by its ``id``. The operations keep their tensors alive, so no id is
used twice.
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
    """One recorded call. Its arguments and its output may be nested containers of tensors."""

    function: Callable[..., Any]
    args: Any
    kwargs: Any
    output: Any


class Recording(TorchFunctionMode):
    """Records the operations on tensors in a ``with`` block."""

    def __init__(self) -> None:
        super().__init__()
        self._operations: list[_Operation] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        output = func(*args, **kwargs)
        self._operations.append(_Operation(func, args, kwargs, output))
        return output

    def trace_back(self, tensor: Tensor) -> Replay:
        """Return a replay of the operations on which ``tensor`` depends."""
        needed_ids = {id(tensor)}
        selected: list[_Operation] = []
        # From the last to the first: an operation that writes a needed tensor needs its arguments.
        for operation in reversed(self._operations):
            written_ids = _collect_ids(operation.output)
            if _is_in_place(operation.function):  # It may return nothing, as ``x[0] = 1`` does.
                written_ids |= _collect_ids(operation.args[:1])
            if needed_ids & written_ids:
                selected.append(operation)
                needed_ids |= _collect_ids((operation.args, operation.kwargs))
        selected.reverse()
        return Replay(tensor, selected, needed_ids)


class Replay:
    """Repeats operations that were traced on the meta device, with real tensors.

    Attributes:
        needed_ids: The ids of the traced result, and of all traced tensors that it depends on.
        fits_all_sizes: Whether the replay is also right for inputs of other sizes.
    """

    def __init__(
        self, result: Tensor, operations: Sequence[_Operation], needed_ids: set[int]
    ) -> None:
        self._result = result
        self._operations = operations
        self.needed_ids = needed_ids
        # Any integer may be a size of the traced input, as in ``torch.arange(length)``.
        self.fits_all_sizes = not any(map(_has_integer_argument, operations))

    def __call__(self, inputs: Mapping[int, Tensor], device: torch.device) -> Tensor:
        """Compute the result on ``device``.

        ``inputs`` has the real weights and arguments, by the ids of the traced ones.
        """
        real_tensors = dict(inputs)

        def make_real(argument: Any) -> Any:
            if isinstance(argument, Tensor):
                return real_tensors.get(id(argument), argument)
            if argument == _META:  # as in ``torch.arange(3, device=x.device)``
                return device
            return argument

        with device:  # This places the new tensors of operations that name no device.
            for operation in self._operations:
                args, kwargs = tree_map(make_real, (operation.args, operation.kwargs))
                real_outputs = list_tensors(operation.function(*args, **kwargs))
                for traced, real in zip(list_tensors(operation.output), real_outputs, strict=True):
                    real_tensors[id(traced)] = real
        return real_tensors[id(self._result)]


def _collect_ids(tree: Any) -> set[int]:
    """Return the ids of the tensors in nested containers."""
    return {id(tensor) for tensor in list_tensors(tree)}


def _has_integer_argument(operation: _Operation) -> bool:
    arguments = tree_leaves((operation.args, operation.kwargs))
    return any(isinstance(x, int) and not isinstance(x, bool) for x in arguments)


def _is_in_place(function: Any) -> bool:
    """Return whether a function's name says that it changes its first argument."""
    name: str = getattr(function, "__name__", "")
    if name.startswith("__"):
        return name == "__setitem__" or name.startswith("__i")  # such as ``__iadd__``
    return name.endswith("_")  # such as ``add_``
