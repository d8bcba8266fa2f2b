"""``threshold:2``: of each row the values beyond twice its root mean square, as a baseline.

At least one is kept, at most 1 / t**2 of them; the rest become zero. How many there are depends on
the data, as ``thinwire.codecs.counted`` has it. Kept values travel as they are or through another
codec, ``threshold:2/int8``.
"""

from __future__ import annotations

import dataclasses
import math
import re
from fractions import Fraction

import torch
from torch import Tensor

from thinwire.codecs import sparsity
from thinwire.codecs.base import Codec
from thinwire.codecs.counted import Counted, Selection
from thinwire.native import topk
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

_FACTOR = re.compile(r"[0-9]{1,3}(\.[0-9]{1,6})?")


@register("codec", "threshold")
@dataclasses.dataclass(frozen=True)
class Threshold(Counted):
    """``factor`` is a decimal above 0, and may name the values' codec: ``2/int8``."""

    factor: str = dataclasses.field(metadata={"positional": "2"})

    def __post_init__(self) -> None:
        number, slash, coder = str(self.factor).partition("/")
        if not _FACTOR.fullmatch(number) or not Fraction(number):
            raise SpecError(
                f"threshold: {number!r} is not a factor such as 2; write threshold:2 or "
                "threshold:2/int8"
            )
        if slash:
            sparsity.values_codec("threshold", coder)
        plain = f"{Fraction(number).numerator}" if Fraction(number).denominator == 1 else number
        object.__setattr__(self, "factor", plain + slash + coder)

    @property
    def values(self) -> Codec:
        return sparsity.get_value_codec("threshold", self.factor)

    @property
    def _times(self) -> Fraction:
        return sparsity.fraction(self.factor)

    @property
    def modulus(self) -> int:
        """The modulus for a quarter of the maximum number of kept values."""
        return topk.modulus(min(Fraction(1), 1 / (4 * self._times**2)))

    def most(self, n: int) -> int:
        """The most of ``n`` values that can be so far off."""
        return max(min(n, math.floor(n / self._times**2)), min(n, 1))

    def select_values(self, x: Tensor) -> Selection | None:
        peak = float(x.abs().max())
        if not math.isfinite(peak):
            return None
        scaled = x.to(torch.float64) / (peak or 1.0)
        limit = float(self._times) * float(scaled.square().mean()) ** 0.5
        beyond = int((scaled.abs() > limit).sum())
        return Selection(min(max(beyond, 1), self.most(x.shape[1])))
