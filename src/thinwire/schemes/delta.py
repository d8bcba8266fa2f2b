"""``delta(change, first=int8, second=change)``: send changes since the last visit (AQ-SGD).

This file has the options. The algorithm of Wang et al. 2022 is in ``aq_sgd/algorithm.py``, and
``aq_sgd/sender.py`` adds steps 3 and 4. For each sample both ends hold the reference m: the value
on which the receiver has computed at the last visit. On a visit with value x

1. at the sample's first visit: y <- decode(first.encode(x));
2. later: y <- m + decode(change.encode(x - m)), a closed loop, since m includes old errors; the
   second visit, where the change is largest, uses ``second``;
3. if the change has more energy than the value: y <- decode(second.encode(x));
4. if the change is less than the rounding error of x's dtype: y <- m, and no payload is sent;
5. the receiver computes on y; the sender back-propagates through its exact x;
6. m <- y in the format ``ref``: fp32, bf16, int8 or int4.

"First" is per sample, not per epoch. A sample's second occurrence in a step, a sample for which
there is no room, and evaluation send a value in the ``first`` codec and leave m unchanged. Both
ends add the same decoded payload with one addition for each value, and store the sum by the same
function, so that their copies are bit-identical.

The option ``by`` names sources of predictions, such as a position's token (see ``predicted``). Both
ends then predict each value from these, and each change from its reference, and only the error of
that prediction is coded. Each row scales its prediction by the gain that makes this error smallest,
which is 0 if the prediction would harm.

The option ``weighted`` gives weighted AQ-SGD (``aq_sgd/weighted.py``), which quantizes more finely
where earlier gradients were larger. Only first visits and the values of step 3 are then predicted
from their tokens, and step 4 is left out.
"""

from __future__ import annotations

import dataclasses
import operator
from typing import Literal

from thinwire.codecs import Codec, codec
from thinwire.schemes.aq_sgd import AQSGDConfig, AQSGDScheme
from thinwire.schemes.base import STEADY_VISIT, Keyed, Scheme, check_standalone
from thinwire.schemes.predicted import Predicted, build_table_scheme
from thinwire.schemes.prediction import sources
from thinwire.schemes.prediction.sources import OFF
from thinwire.schemes.value import Value
from thinwire.utils.spec import register

#: Compressed, as the first epoch would otherwise limit the speed-up of the whole run.
FIRST_VISIT = codec("int8")


@register("scheme", "delta")
@dataclasses.dataclass(frozen=True)
class Delta(AQSGDScheme):
    """A scheme that sends the change of a sample's values since its last visit.

    Attributes:
        change: The codec of the third and later visits.
        first: The codec of a sample's first visit.
        second: The codec of its second visit. Default: ``change``.
        ref: The format in which references are stored.
        by: The sources from which values and changes are predicted.
        weighted: Whether errors are weighted by their effect on the loss.
    """

    change: Codec
    first: Codec = FIRST_VISIT
    second: Codec = dataclasses.field(
        default=None,  # type: ignore[assignment]  # set by __post_init__
        metadata={"derive": operator.attrgetter("change")},
    )
    ref: Literal["fp32", "bf16", "int8", "int4"] = "int8"
    by: str = OFF
    weighted: bool = False

    def __post_init__(self) -> None:
        if self.second is None:
            object.__setattr__(self, "second", self.change)  # type: ignore[unreachable]
        check_standalone("delta", *self._codecs)
        sources(self.config.predict_from)

    @property
    def _codecs(self) -> tuple[Codec, Codec, Codec]:
        return self.change, self.first, self.second

    @property
    def config(self) -> AQSGDConfig:
        return AQSGDConfig(
            str(self), *self._codecs, self.ref, predict_from=self.by, weighted=self.weighted
        )

    @property
    def keyed(self) -> Keyed:
        return Keyed("sample", shared=True, kept=self.ref)

    def codec_at(self, visit: int) -> Codec:
        return (self.first, self.second, self.change)[min(visit, STEADY_VISIT)]

    @property
    def has_first(self) -> bool:
        return True

    def with_first(self, codec: Codec) -> Delta:
        if self.weighted:  # The bit budgets of all visits are chosen together.
            return self
        return dataclasses.replace(self, first=codec)

    def stateless(self) -> Scheme:
        return Value(self.first)

    def evaluated(self) -> Scheme:
        if self.weighted:
            return Predicted(self.first, self.by, weighted=True)
        return build_table_scheme(self.first, self.by)
