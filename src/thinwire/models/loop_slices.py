"""Gives a loop over one dimension a backward pass whose cost is in proportion to its rounds.

The gradient of ``x[:, :, i]`` is as large as ``x``, and autograd adds one up for each ``i``. The
gradients of the pieces of ``x.unbind(2)`` are stacked once. The values are the same.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode

from thinwire.utils._torch_internals import get_version


class UnbindOnce(TorchFunctionMode):
    """Takes the slices of a tensor from one ``unbind``, if a loop begins to take them in order."""

    def __init__(self) -> None:
        super().__init__()
        self._pieces: dict[tuple[Tensor, int, int], tuple[Tensor, ...]] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__getitem__ and args[0].requires_grad and isinstance(args[1], tuple):
            x, index = args
            dims = [d for d, i in enumerate(index) if not isinstance(i, slice) or i != slice(None)]
            if len(dims) == 1 and type(index[dims[0]]) is int:
                key = x, dims[0], get_version(x)
                if index[dims[0]] == 0 and key not in self._pieces:
                    self._pieces[key] = x.unbind(dims[0])
                if key in self._pieces:
                    return self._pieces[key][index[dims[0]]]
        return func(*args, **(kwargs or {}))
