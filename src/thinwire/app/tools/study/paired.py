"""Differences between plans, seed by seed, and their standard errors."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Difference:
    """Mean and standard error of values, or of paired differences; a single value has no error."""

    values: tuple[float, ...]

    @property
    def mean(self) -> float:
        return statistics.fmean(self.values)

    @property
    def error(self) -> float | None:
        """The standard error of the mean; None for a single value."""
        if len(self.values) < 2:
            return None
        return statistics.stdev(self.values) / math.sqrt(len(self.values))

    @property
    def beyond(self) -> bool | None:
        """Whether the mean is more than two standard errors from zero; None for a single value."""
        return None if self.error is None else abs(self.mean) > 2 * self.error

    def __str__(self) -> str:
        return self.text()

    def text(self, signed: bool = True, decimals: int = 4) -> str:
        """Return text such as ``+0.0123 ± 0.0004``."""
        sign = "+" if signed and self.mean >= 0 else ""
        error = "" if self.error is None else f" ± {_digits(self.error, decimals)}"
        return f"{sign}{_digits(self.mean, decimals)}{error}"


def paired(one: Mapping[int, float], other: Mapping[int, float]) -> Difference | None:
    """Return the differences ``one`` - ``other``, both by seed; None if they have no seed in
    common."""
    seeds = sorted(set(one) & set(other))
    return Difference(tuple(one[seed] - other[seed] for seed in seeds)) if seeds else None


def _digits(value: float, decimals: int) -> str:
    """Format with ``decimals`` decimals, or as a power of ten if these would all be zeros."""
    is_plain = value == 0 or abs(value) >= 0.5 * 10**-decimals
    return f"{value:.{decimals}f}" if is_plain else f"{value:.0e}"
