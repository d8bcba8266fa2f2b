"""``sidco:0.001``: of each row about a thousandth of the values, by a threshold of magnitudes.

It is found by fitting a distribution, not by sorting (see ``thinwire.codecs.tails``), and corrected
where a count shows that it is off. At most 1.3 times what was asked for is kept. Of short rows, and
where no threshold does, as of constant magnitudes, exactly the largest are, as in ``topk``. Bytes
are as ``thinwire.codecs.counted`` has them; values may go through another codec,
``sidco:0.001/int8``.

Where gradients are averaged, a row is a whole bucket, as the authors join all layers into one
vector. They adapt the number of stages to the counts, which the correction makes needless here.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from fractions import Fraction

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


@register("codec", "sidco")
@dataclasses.dataclass(frozen=True)
class Sidco(sparsity.ShareCodec, Counted):
    """``share`` as ``topk`` takes it; ``fit``: exponential, generalized Pareto, or gamma and then
    that; ``stages``: of the fit."""

    share: str = dataclasses.field(metadata={"positional": "0.001"})
    fit: Fit = "p"
    stages: int = 3

    family = "sidco"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 1 <= self.stages <= _MOST_STAGES:
            raise SpecError(f"sidco: stages={self.stages} is not within 1 … {_MOST_STAGES}")

    def variants(self) -> Sequence[Codec]:
        return [
            dataclasses.replace(self, share=share) for share in sparsity.shares_around(self.share)
        ]

    @property
    def modulus(self) -> int:
        return topk.modulus(self.fraction)

    def most(self, n: int) -> int:
        return min(n, math.ceil(_MOST_TIMES * self.kept(n)))

    def select_values(self, x: Tensor) -> Selection:
        magnitudes, asked = x[0], self.kept(x.shape[1])
        if x.shape[1] < _FEW:
            return Selection(asked)
        fitted = tails.threshold(magnitudes, float(self.fraction), self.fit, self.stages)
        passed = int(tails.count_above(magnitudes, fitted.above))
        above, passed = tails.correct(magnitudes, fitted, passed, asked)
        if passed > self.most(x.shape[1]):
            return Selection(self.most(x.shape[1]))
        if 2 * passed >= asked:
            return Selection(passed, above)
        # a constant magnitude, or fewer values other than zero than were asked for
        kept = max(1, min(asked, int(magnitudes.count_nonzero())))
        return Selection(kept, above if kept == passed else None)
