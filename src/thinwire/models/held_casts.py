"""Casts the weights of a stage once for a generated text, and not for each token.

Reading a weight, writing its cast and reading that moves several times the bytes of the cast alone.
Autocast's own cache ends with each pass, and never has frozen weights.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models.widening import autocast_dtype
from thinwire.utils import devices
from thinwire.utils.ram import available_memory

_LOG = logging.getLogger(__name__)
_IN_USE: ContextVar[HeldCasts | None] = ContextVar("held casts", default=None)


class HeldCasts:
    """The casts of a stage's weights, which must not change while they are held."""

    def __init__(self, stage: Any, device: torch.device) -> None:
        modules = stage.modules() if isinstance(stage, nn.Module) else ()
        self._layers = [x for x in modules if type(x) is nn.Linear and x.weight.itemsize == 4]
        self._device = device
        self._casts: dict[Tensor, Tensor] = {}
        self._free_bytes: int | None = None
        self._has_noted = False

    def clear(self) -> None:
        """Drop the casts."""
        self._casts = {}
        self._free_bytes = None

    @contextlib.contextmanager
    def use(self) -> Iterator[None]:
        """Return a context in which ``cast_weight`` and the plain linear layers keep casts."""
        token = _IN_USE.set(self)
        self._set_class(_CastLinear)
        try:
            yield
        finally:
            self._set_class(nn.Linear)
            _IN_USE.reset(token)

    def _set_class(self, kind: type) -> None:
        for layer in self._layers:
            object.__setattr__(layer, "__class__", kind)  # A module's own way takes milliseconds.

    def hold(self, weight: Tensor, dtype: torch.dtype) -> Tensor | None:
        """Return the cast of a weight, or None if there is no memory to keep it."""
        cast = self._casts.get(weight)
        if cast is not None and cast.dtype == dtype:
            return cast
        if self._free_bytes is None:  # The cache of the text may grow into the other half.
            memory = devices.memory(self._device)
            self._free_bytes = (memory.free if memory else available_memory() or 0) // 2
        nbytes = weight.numel() * dtype.itemsize
        if nbytes <= self._free_bytes:
            self._free_bytes -= nbytes
            self._casts[weight] = weight.to(dtype)
            return self._casts[weight]
        if not self._has_noted:
            self._has_noted = True
            _LOG.warning("note: for lack of memory, some weights are cast again for each token")
        return None


def hold_cast(weight: Tensor, dtype: torch.dtype) -> Tensor | None:
    """Return a parameter in ``dtype``, if it has that or generation can keep its cast."""
    if weight.dtype == dtype:
        return weight
    held = None if torch.compiler.is_compiling() else _IN_USE.get()
    return None if held is None else held.hold(weight, dtype)


def cast_weight(weight: Any, dtype: torch.dtype) -> Tensor:
    """Return a parameter in ``dtype``."""
    cast = hold_cast(weight, dtype)
    return weight.to(dtype) if cast is None else cast


class _CastLinear(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        weight = cast_weight(self.weight, autocast_dtype(self.weight))
        return functional.linear(x, weight, self.bias)
