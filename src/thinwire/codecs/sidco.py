"""``sidco:0.001``: of each row about a thousandth of the values, by a threshold of magnitudes.

It is found by fitting a distribution, not by sorting (see ``thinwire.codecs.tails``), and corrected
where a count shows that it is off. At most 1.3 times what was asked for is kept. Of short rows, and
where no threshold does, as of constant magnitudes, exactly the largest are, as in ``topk``. Bytes
are as ``thinwire.codecs.counted`` has them; values may go through another codec,
``sidco:0.001/int8``.

Where gradients are averaged, each tensor adapts its number of stages to how many values its
thresholds let through: ``Adaption``.
"""

from __future__ import annotations

import copy
import dataclasses
import math
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

from torch import Tensor

from thinwire.codecs import sparsity, tails
from thinwire.codecs.base import Codec
from thinwire.codecs.counted import Counted, Selection
from thinwire.codecs.tails import Fit
from thinwire.native import topk
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

#: Rows of fewer values are selected from sooner than fitted to.
_FEW = 1 << 14
_MOST_TIMES = Fraction(13, 10)
_MOST_STAGES = 30
_CALLS = 5
_TOLERANCE = 0.2
_NEVER = 1e9


class Adaption(NamedTuple):
    """The number of stages for the thresholds of one tensor, and the statistics that adapt it.

    After every fifth call, the number changes by one if on average a fifth more or fewer values
    than requested have passed. It goes down for more and up for fewer, and the direction is
    reversed when a change has made the result worse.
    """

    stages: float
    direction: float = 1
    deviation: float = _NEVER  # |ln(passed / asked)| when the number was last moved
    total: float = 0  # of passed / asked since then
    calls: float = 0

    def after(self, ratio: float, most: int) -> Adaption:
        """After a call in which ``ratio`` times as many values as asked for have passed."""
        total, calls = self.total + ratio, self.calls + 1
        if calls < _CALLS:
            return self._replace(total=total, calls=calls)
        mean = total / calls
        if abs(mean - 1) <= _TOLERANCE:
            return Adaption(self.stages, self.direction)
        deviation = abs(math.log(max(mean, 1 / _NEVER)))
        direction = -self.direction if deviation > self.deviation else self.direction
        stages = self.stages + (direction if mean < 1 else -direction)
        if not 1 <= stages <= most:
            return Adaption(self.stages, -direction, deviation)
        return Adaption(stages, direction, deviation)


@register("codec", "sidco")
@dataclasses.dataclass(frozen=True)
class Sidco(Counted):
    """``share`` as ``topk`` takes it; ``fit``: exponential, generalized Pareto, or gamma and then
    that; ``stages``: of the fit, to begin with."""

    share: str = dataclasses.field(metadata={"positional": "0.001"})
    fit: Fit = "p"
    stages: int = 3
    _adaptions: list[Adaption] | None = dataclasses.field(
        default=None, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        object.__setattr__(self, "share", sparsity.canonical("sidco", self.share))
        if not 1 <= self.stages <= _MOST_STAGES:
            raise SpecError(f"sidco: stages={self.stages} is not within 1 … {_MOST_STAGES}")

    def adapting(self, rows: list[Adaption]) -> Sidco:
        """The same codec, which takes as many stages for each row as ``rows`` say, and moves
        them on."""
        codec = copy.copy(self)
        object.__setattr__(codec, "_adaptions", rows)
        return codec

    def variants(self) -> Sequence[Codec]:
        return [
            dataclasses.replace(self, share=share) for share in sparsity.shares_around(self.share)
        ]

    @property
    def fraction(self) -> Fraction:
        """The share of values to keep, exactly."""
        return sparsity.fraction(self.share)

    @property
    def values(self) -> Codec:
        return sparsity.get_value_codec("sidco", self.share)

    @property
    def sparse(self) -> bool:
        return self.fraction < 1

    @property
    def modulus(self) -> int:
        return topk.modulus(self.fraction)

    def kept(self, n: int) -> int:
        """How many of ``n`` values are asked for."""
        return sparsity.kept(self.fraction, n)

    def most(self, n: int) -> int:
        return min(n, math.ceil(_MOST_TIMES * self.kept(n)))

    def select_values(self, x: Tensor, row: int) -> Selection:
        magnitudes, asked = x[0], self.kept(x.shape[1])
        if x.shape[1] < _FEW:
            return Selection(asked)
        stages = self.stages
        if self._adaptions is not None:
            stages = int(min(max(self._adaptions[row].stages, 1), _MOST_STAGES))
        fitted = tails.threshold(magnitudes, float(self.fraction), self.fit, stages)
        passed = int(tails.count_above(magnitudes, fitted.above))
        if self._adaptions is not None and (passed or bool(magnitudes.any())):
            most = max(1, math.ceil(-math.log2(self.fraction)))
            self._adaptions[row] = self._adaptions[row].after(passed / asked, most)
        above, passed = tails.correct(magnitudes, fitted, passed, asked)
        if passed > self.most(x.shape[1]):
            return Selection(self.most(x.shape[1]))
        if 2 * passed >= asked:
            return Selection(passed, above)
        # a constant magnitude, or fewer values other than zero than were asked for
        kept = max(1, min(asked, int(magnitudes.count_nonzero())))
        return Selection(kept, above if kept == passed else None)
