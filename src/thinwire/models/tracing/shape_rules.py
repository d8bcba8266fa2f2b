"""Learns how the shapes that a module returns follow from those that it is given.

To find them by running the module takes far longer than a step of training may, and texts have
other lengths in each micro-batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.utils._torch_internals import tree_flatten, tree_leaves, tree_unflatten

_META = torch.device("meta")
_CONSTANT = -1


def to_signature(args: Any, named: Any) -> Any:
    """Return the signature of a call, which leaves out sizes and integers."""
    return tuple(
        (x.dim(), x.dtype) if isinstance(x, Tensor) else int if _is_size(x) else repr(x)
        for x in tree_leaves((args, named))
    )


def list_sizes(args: Any, named: Any) -> list[int]:
    """Return the sizes of all tensors that a call is given, and the whole numbers."""
    sizes: list[int] = []
    for x in tree_leaves((args, named)):
        sizes += x.shape if isinstance(x, Tensor) else [x] if _is_size(x) else []
    return sizes


def _is_size(x: Any) -> bool:
    return isinstance(x, int) and not isinstance(x, bool)


class ShapeRule:
    """Predicts the output shapes of calls whose output sizes are constants or input sizes.

    All rules that fit the calls so far are kept. While they disagree for new sizes, the shapes are
    unknown. If no rule fits, as for a convolution, only the outputs for earlier sizes are known.
    """

    def __init__(self, given: Sequence[int], output: Any) -> None:
        self._leaves, self._tree = tree_flatten(output)
        self._sources = self._find_sources(given, self._leaves)
        self._known = {tuple(given): output}

    def _find_sources(self, given: Sequence[int], leaves: Sequence[Any]) -> list[list[set[int]]]:
        """Return the possible sources of each size of the output."""
        return [
            [{_CONSTANT, *(i for i, size in enumerate(given) if size == n)} for n in x.shape]
            for x in leaves
            if isinstance(x, Tensor)
        ]

    def learn(self, given: Sequence[int], output: Any) -> None:
        """Keep the rules that also fit this call."""
        self._known[tuple(given)] = output
        leaves, tree = tree_flatten(output)
        if tree != self._tree or [*map(_get_form, leaves)] != [*map(_get_form, self._leaves)]:
            self._sources = [[set()]]
            return
        fitting = self._find_sources(given, leaves)
        tensors = (x for x in self._leaves if isinstance(x, Tensor))
        news = (x for x in leaves if isinstance(x, Tensor))
        for before, now, old, new in zip(self._sources, fitting, tensors, news, strict=False):
            for d, sources in enumerate(before):
                sources &= now[d]
                if old.shape[d] != new.shape[d]:
                    sources.discard(_CONSTANT)

    def output(self, given: Sequence[int]) -> Any:
        """Return the output for these input sizes on the meta device, or None if it is unknown."""
        leaves, sources = [], iter(self._sources)
        for x in self._leaves:
            if isinstance(x, Tensor):
                shape: list[int] = []
                for d, places in enumerate(next(sources)):
                    sizes = {x.shape[d] if i == _CONSTANT else given[i] for i in places}
                    if len(sizes) != 1:
                        return self._known.get(tuple(given))
                    shape += sizes
                x = torch.empty(shape, dtype=x.dtype, device=_META)
            leaves.append(x)
        return tree_unflatten(leaves, self._tree)


def _get_form(x: Any) -> Any:
    return (x.dim(), x.dtype) if isinstance(x, Tensor) else repr(x)
