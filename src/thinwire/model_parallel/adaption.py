"""The two levels at which error bounds of embeddings adapt (arXiv 2407.04272): by table, and over
the iterations."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

from thinwire.codecs.bound import ErrorBound
from thinwire.utils import devices

#: Loose, as given, tight: in the proportions of the authors' 0.05, 0.03 and 0.01.
FACTORS = (5 / 3, 1.0, 1 / 3)
AS_GIVEN = 1
#: The homogenisation above which a table gets the next tighter bound.
_THRESHOLDS = (0.01, 0.2)
#: The factor of all bounds, by the share of the schedule that has passed; afterwards it is 1.
SCHEDULES: dict[str, Callable[[float], float]] = {
    "step": lambda passed: 2 - math.floor(10 * passed) / 10,
    "linear": lambda passed: 2 - passed,
    "log": lambda passed: 2 - math.log1p(passed * (math.e - 1)),
    "constant": lambda passed: 2.0,
}


def homogenisation(rows: Tensor, bound: ErrorBound) -> float:
    """Return the share of the distinct ``rows`` [n, dim] that coding makes equal to others."""
    distinct = torch.unique(devices.to_float64(rows.detach()), dim=0)
    coded = torch.round(distinct / bound.grid([rows]).step)
    return 1 - len(torch.unique(coded, dim=0)) / len(distinct)


def next_level(level: int, merged: float) -> int:
    """Return a table's place in ``FACTORS`` by its homogenisation. A bound loosens again only at
    half the threshold, so that it does not flip from batch to batch."""
    return sum(merged > (t / 2 if level > k else t) for k, t in enumerate(_THRESHOLDS))
