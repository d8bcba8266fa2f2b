"""Fit the linear map from what both ends know about a position to the rest of its value, by least
squares.

Only the sending end fits it, in any arithmetic, to values that both ends have decoded, with more
weight on recent ones. The receiver gets the nearest exact ``Map`` whenever enough has been sent
since the last to make its size negligible.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from thinwire.schemes.prediction.exact import Map

_DECAY = 0.95  # of older steps' weight, each step
_RIDGE = 1e-3  # relative to the mean square of the inputs
_MIN_STEPS = 10  # between two maps
_SHARE = 64  # send a map after this many times its own bytes
_LARGEST = 1e36  # of one step's sums, so that the running sums stay within float32
#: The running sums start again if they are this many times a step's. It is usually 20 at most.
_STALE = 1 << 12
#: About how many positions of a message are used for fitting.
SAMPLED = 64


class Fit:
    """The running sums from which a sender fits a linear predictor by least squares."""

    def __init__(self) -> None:
        self._inner = self._outer = torch.zeros(0, 0)
        self._steps = self._sent = 0

    def sent(self, nbytes: int) -> None:
        """Count the bytes that were sent in a completed step."""
        self._sent += nbytes

    def add(self, source: Tensor, target: Tensor) -> None:
        """Add the pairs of ``source`` [n, inputs] and ``target`` [n, outputs], float32, of one
        step."""
        if not source.numel():
            return
        # These bounds hold for each of the step's sums.
        largest_input = float(source.abs().max())
        inner_bound = len(source) * largest_input * largest_input
        outer_bound = len(source) * largest_input * float(target.abs().max())
        if not (inner_bound < _LARGEST and outer_bound < _LARGEST):
            return
        is_stale = _is_stale(self._inner, inner_bound) or _is_stale(self._outer, outer_bound)
        if is_stale or self._outer.shape != (source.shape[1], target.shape[1]):
            self.forget()
            self._inner = source.new_zeros(source.shape[1], source.shape[1])
            self._outer = source.new_zeros(source.shape[1], target.shape[1])
        self._inner.mul_(_DECAY).addmm_(source.T, source)
        self._outer.mul_(_DECAY).addmm_(source.T, target)
        self._steps += 1

    def due(self) -> Map | None:
        """Return the current map if it is time to send one."""
        size = Map.nbytes(*self._outer.shape)
        if self._steps < _MIN_STEPS or self._sent < _SHARE * size:
            return None
        self._steps = self._sent = 0
        inner = self._inner.double()
        ridge = _RIDGE * inner.diagonal().mean().clamp(min=1e-30)
        inner.diagonal().add_(ridge)
        weights, info = torch.linalg.solve_ex(inner, self._outer.double())
        if int(info) or not bool(torch.isfinite(weights).all()):
            return None
        return Map.of(weights)

    def forget(self) -> None:
        """Reset the sums."""
        self.__init__()  # type: ignore[misc]

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state."""
        counts = torch.tensor([self._steps, self._sent])
        return {"inner": self._inner, "outer": self._outer, "counts": counts}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore a state; raises KeyError, TypeError or ValueError if it does not fit."""
        inner, outer, counts = state["inner"].clone(), state["outer"].clone(), state["counts"]
        if inner.dim() != 2 or outer.shape != inner.shape or len(inner) != inner.shape[1]:
            raise ValueError("the saved sums have other sizes")
        floats = inner.dtype == outer.dtype == torch.float32
        if not floats or not bool(torch.isfinite(inner).all() & torch.isfinite(outer).all()):
            raise ValueError("the saved sums are invalid")
        if counts.dtype != torch.int64 or counts.shape != (2,) or bool((counts < 0).any()):
            raise ValueError("the saved counts are invalid")
        self._steps, self._sent = counts.tolist()
        self._inner, self._outer = inner, outer


def _is_stale(sums: Tensor, bound: float) -> bool:
    """Return whether steps whose sums are within ``bound`` would hardly change ``sums``."""
    return bound > 0 and bool((sums.diagonal().abs() > _STALE * bound).any())
