"""A table of mean vectors by id, weighted towards recent observations.

Both ends of a link learn it from decoded values, in integers, whose sums do not depend on their
order: nothing has to be sent, and the two tables are bit-identical.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from thinwire.native.expect import MEMORY, exponent_for, means
from thinwire.schemes.prediction.ops import ops

#: The largest value of the first step has up to 2^13 units.
_UNITS = 13
_MIN_UNITS, _MAX_UNITS = 1 << 9, 1 << 15  # of a step's largest value, else the unit is changed
#: A table starts again if a step's largest value is this many octaves above what the unit is for,
#: or if a mean is this many times that value. The old means would take thousands of steps to fade.
_JUMP_OCTAVES = 8
_STALE = 16
#: The most vectors to sum at once, so that sums stay within 32 bits.
_AT_ONCE = 1 << 13
#: The largest value of a saved table: sums over several tables must stay within float32.
_LARGEST = 2.0**120
#: Larger ids wrap around; a power of two.
MOST_IDS = 1 << 17


class Table:
    """A table of ``size`` learned mean vectors of ``width`` values, such as one for each token.

    Both ends of a link update it alike, and predict activations from it. It starts at zero.
    """

    def __init__(self, size: int, width: int, device: torch.device | str = "cpu") -> None:
        self.size, self.width = size, width
        self.sums = torch.zeros((size, width), dtype=torch.int32, device=device)
        self.counts = torch.zeros(size, dtype=torch.int32, device=device)
        self._unit: int | None = None  # its exponent
        #: float32 [size, width]
        self.values = torch.zeros((size, width), dtype=torch.float32, device=device)

    def learn(self, ids: Tensor, x: Tensor, largest: Tensor, rest: bool = False) -> Tensor | None:
        """Learn from vectors ``x`` [n, width] float32, finite and contiguous, observed with ``ids``
        [n].

        ``largest`` [n] are their largest magnitudes. With ``rest``, ``x`` becomes what the table
        left of them before, and the largest magnitudes of that are returned.
        """
        if not ids.shape[0]:
            return largest
        unit = self._settled_unit(largest.amax())
        state, learn = (self.sums, self.counts, self.values), ops(x).learn
        if ids.shape[0] <= _AT_ONCE:
            return learn(*state, ids, x, unit, rest)
        parts = zip(ids.split(_AT_ONCE), x.split(_AT_ONCE), strict=True)
        remainders = [learn(*state, id_group, vectors, unit, rest) for id_group, vectors in parts]
        return (
            torch.cat([magnitudes for magnitudes in remainders if magnitudes is not None])
            if rest
            else None
        )

    def grow(self, size: int) -> None:
        """Add zero vectors for more ids."""
        more = size - self.size
        self.sums = torch.cat([self.sums, self.sums.new_zeros(more, self.width)])
        self.counts = torch.cat([self.counts, self.counts.new_zeros(more)])
        self.values = torch.cat([self.values, self.values.new_zeros(more, self.width)])
        self.size = size

    def _settled_unit(self, largest: Tensor) -> int:
        """Return the unit, after changing it if values have become much larger or smaller."""
        peak = float(largest)
        unit = exponent_for(peak, _UNITS)
        if self._unit is None:
            self._unit = unit
        units = peak * 2.0**-self._unit
        if not _MIN_UNITS <= units <= _MAX_UNITS and peak > 0:
            shift = unit - self._unit
            if shift >= _JUMP_OCTAVES or float(self.values.abs().max()) > _STALE * peak:
                self.sums = torch.zeros_like(self.sums)
                self.counts = torch.zeros_like(self.counts)
            else:
                self.sums = self.sums >> shift if shift > 0 else _widen(self.sums, -shift)
            self._unit = unit
            self._refresh()
        return self._unit

    def _refresh(self) -> None:
        assert self._unit is not None
        all_ids = torch.arange(self.size, device=self.sums.device)
        means(self.sums, self.counts, self.values, all_ids, self._unit)

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        unit = torch.tensor([] if self._unit is None else [self._unit], dtype=torch.int64)
        return {"sums": self.sums, "counts": self.counts, "unit": unit}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore a state; raises ValueError if it does not fit."""
        if state["sums"].shape != self.sums.shape or state["counts"].shape != self.counts.shape:
            raise ValueError("the saved table has another size")
        sums, counts, units = state["sums"], state["counts"], state["unit"].tolist()
        integers = sums.dtype == counts.dtype == torch.int32 and state["unit"].dtype == torch.int64
        if not integers or len(units) > 1 or not all(-100 <= unit <= 100 for unit in units):
            raise ValueError("the saved table is invalid")
        counted = bool(((counts >= 0) & (counts <= MEMORY)).all())
        if not sums.numel() or not counted or len(sums) > MOST_IDS:
            raise ValueError("the saved table has impossible counts or sizes")
        self.sums, self.counts = sums.clone(), counts.clone()
        self._unit = units[0] if units else None
        self.values.zero_()
        if self._unit is not None:
            self._refresh()
        if not bool((self.values.abs() <= _LARGEST).all()):
            raise ValueError("the saved table has values that are too large")


def _widen(sums: Tensor, shift: int) -> Tensor:
    """Convert ``sums`` to a unit that is 2^shift times smaller, within int32."""
    most = (1 << 30) >> min(shift, 30)
    return sums.clamp(-most, most) << min(shift, 30)
