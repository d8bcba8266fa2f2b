"""Measure the coding error on a link: the values sent against those received."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from thinwire.codecs.base import within
from thinwire.counters import Gained, gain_db
from thinwire.utils import devices


@dataclasses.dataclass
class Fidelity:
    """Sums over the messages of a measured step, in float64."""

    values: int = 0
    given: float = 0.0  # sum of squares
    arrived: float = 0.0
    product: float = 0.0
    lost: float = 0.0
    peak: float = 0.0
    gained: Gained = dataclasses.field(default_factory=dict)

    def add(self, x: Tensor, y: Tensor, lengths: Sequence[int] | None) -> None:
        """Add ``x`` [rows, …], which is received as ``y``; only ``lengths[i]`` values of row i, or
        all."""
        sent, arrived = (devices.to_float64(t.detach().reshape(len(x), -1)) for t in (x, y))
        if lengths is not None:
            valid = within(lengths, sent.shape[1], sent.device)
            sent, arrived = sent[valid], arrived[valid]
        if not sent.numel():
            return
        self.values += sent.numel()
        self.given += float(sent.square().sum())
        self.arrived += float(arrived.square().sum())
        self.product += float((sent * arrived).sum())
        self.lost += float((sent - arrived).square().sum())
        self.peak = max(self.peak, float(sent.abs().max()))

    def report(self) -> dict[str, Any]:
        """Return the measures as plain numbers.

        ``relative_error``: the norm of the error over that of the values. ``cosine``: the
        similarity of sent and received values. ``outlier_ratio``: the largest magnitude over the
        root mean square. All are None if there are no values, or only zeros. ``gain_db``, if values
        were predicted: see ``gain_db``.
        """
        report: dict[str, Any] = {"gain_db": gain_db(self.gained)} if self.gained else {}
        if not self.given:
            return dict.fromkeys(("relative_error", "cosine", "outlier_ratio")) | report
        norms = math.sqrt(self.given) * math.sqrt(self.arrived)
        return report | {
            "relative_error": math.sqrt(self.lost / self.given),
            "cosine": self.product / norms if norms else None,
            "outlier_ratio": self.peak / math.sqrt(self.given / self.values),
        }
