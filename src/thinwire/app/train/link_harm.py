"""The harm that a run's links have done so far, and the bits that hold it below a bound."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

#: So many answer tokens give a probe a standard error of about 6 %.
PROBED_TOKENS = 500
_TWO_ERRORS = 2.7  # Two relative standard errors are this over the root of the tokens.
MAX_ADDED_BITS = 2.0
_BIT_STEP = 0.25
_MARGIN = 0.8  # Bits are taken back only if the harm then stays below this share of the bound.
_MEMORY = 3  # Earlier probes weigh at most so many times as much as a new one.


@dataclasses.dataclass
class LinkHarm:
    """The state of a run's probes of its links, which each checkpoint has.

    Attributes:
        total: The summed KL divergence of all ``tokens`` that were probed.
        estimate: The mean divergence at the present bits, which rests on ``weight`` tokens.
        visit: The visit of the samples to which the estimate applies, from 0.
        added_bits: The bits that activations get beside their budgets.
        most_added_bits: The most that they have got.
        is_short: Whether the harm is above the bound, although no bits are left to add.
    """

    total: float = 0.0
    tokens: int = 0
    estimate: float = 0.0
    weight: int = 0
    visit: int = 0
    added_bits: float = 0.0
    most_added_bits: float = 0.0
    is_short: bool = False

    def add_probe(self, kl: float, tokens: int, visit: int) -> None:
        """Take the mean divergence of a probe in. A small one is averaged with earlier ones."""
        self.total += kl * tokens
        self.tokens += tokens
        earlier = self.weight if visit == self.visit else 0
        earlier = min(earlier, max(PROBED_TOKENS - tokens, 0), _MEMORY * tokens)
        self.weight = earlier + tokens
        self.estimate = (earlier * self.estimate + tokens * kl) / self.weight
        self.visit = visit

    def choose_bits(self, bound: float, max_bits: float) -> None:
        """Choose the fewest added bits, up to ``max_bits``, that are expected to hold ``bound``."""
        before = self.added_bits
        if self.estimate > bound:
            is_sure = self.estimate > bound * (1 + _TWO_ERRORS / math.sqrt(self.weight))
            self.is_short |= is_sure and before >= max_bits
            self.added_bits = min(self._find_bits(bound), max_bits)
        else:
            self.is_short = False
            self.added_bits = min(self._find_bits(_MARGIN * bound), before)
        self.most_added_bits = max(self.most_added_bits, self.added_bits)
        self.estimate *= 4 ** (before - self.added_bits)

    def _find_bits(self, harm: float) -> float:
        """Return the added bits that would do at most this harm. A bit divides it by four."""
        if self.estimate <= 0:
            return 0.0
        bits = self.added_bits + math.log(self.estimate, 4) - math.log(harm, 4)
        return max(0, math.ceil(bits / _BIT_STEP)) * _BIT_STEP

    def summarize(self, bound: float | None) -> dict[str, Any]:
        """Return the entry of the run's summary."""
        return {
            "kl": self.total / self.tokens,
            "last_kl": self.estimate,
            "tokens": self.tokens,
            "bound": bound,
            "most_added_bits": self.most_added_bits,
            "is_short": self.is_short,
        }
