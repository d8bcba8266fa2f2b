"""The configuration of AQ-SGD and its variants: which codec serves which kind of section."""

from __future__ import annotations

import dataclasses
import functools
import math

import torch

from thinwire.codecs import Codec
from thinwire.codecs.entropy import Entropy
from thinwire.frame import Kind
from thinwire.schemes.prediction import Expectations, sources
from thinwire.schemes.prediction.sources import OFF
from thinwire.schemes.prediction.token_statistics import REQUIRED_CONTEXT, WeightedExpectations
from thinwire.store.plan import Visit as Mode
from thinwire.utils.errors import SpecError

#: The kinds of rows whose samples were seen before. ``thinwire.Kind`` describes all kinds.
CHANGES = (Kind.CHANGE, Kind.SECOND)
_IN_SECOND = (Kind.SECOND, Kind.RESEED)
_IN_CHANGE = (Kind.CHANGE, Kind.SAME)
KINDS = (
    *(Kind.VALUE, Kind.FIRST, Kind.REPAIR),
    *(Kind.CHANGE, Kind.SECOND, Kind.RESEED, Kind.SAME),
    Kind.DENSE,
)
KIND_OF = {
    Mode.FIRST: Kind.FIRST,
    Mode.AGAIN: Kind.CHANGE,
    Mode.REPEAT: Kind.VALUE,
    Mode.UNKEPT: Kind.VALUE,
}


@dataclasses.dataclass(frozen=True)
class AQSGDConfig:
    """The configuration that a scheme passes to its ends.

    ``name`` is its spec. ``ref`` is the storage format of references, or None if there are none.
    ``predict_from`` is the option ``by``, from which values and changes are predicted. With
    ``resends_values``, the value is sent if the change has more energy. With ``weighted``, step
    sizes follow the gradients.
    """

    name: str
    change: Codec
    first: Codec
    second: Codec
    ref: str | None
    resends_values: bool = True
    predict_from: str = OFF
    weighted: bool = False

    def __post_init__(self) -> None:
        if self.weighted and not (self.predict_from == "token" and self.has_unit_gain):
            raise SpecError(
                f"{self.name}: weighted needs by=token, and the codec entropy without dither at "
                "every visit, as in delta(entropy:2,first=entropy:4,by=token,weighted)"
            )

    def get_codec(self, kind: Kind) -> Codec:
        """Return the codec for sections of ``kind``."""
        if kind in _IN_SECOND:
            return self.second
        return self.change if kind in _IN_CHANGE else self.first

    def make_predictor(self, fits_maps: bool) -> Expectations:
        """Return an end's predictor before it has learned anything."""
        if self.weighted:
            return WeightedExpectations(self.ref is not None, fits_maps)
        return Expectations(sources(self.predict_from), self.ref is not None, fits_maps)

    @functools.cached_property
    def has_unit_gain(self) -> bool:
        """Whether the channels' means are subtracted as they are, for the codec ``entropy``.

        It sends outliers apart itself, within its budget. They would distort the gain of a row,
        which is therefore 1, unless the means harm that row.
        """
        has_means = self.predict_from == "mean" or self.weighted
        return has_means and all(
            isinstance(coder, Entropy) and not coder.dither for coder in self.codecs
        )

    @property
    def required_context(self) -> frozenset[str]:
        """The names of the tensors in ``Visit.context`` that it needs in training."""
        return REQUIRED_CONTEXT if self.weighted else sources(self.predict_from).required_context

    @property
    def codecs(self) -> set[Codec]:
        """All codecs that it uses."""
        return {self.change, self.first, self.second}


def is_measured(energy: float) -> bool:
    """Return whether a float32 sum of squares is safe from overflow and underflow."""
    return 1e-20 < energy < math.inf


def negligible_share(dtype: torch.dtype) -> float:
    """Return the share of a value's energy below which a change is less than the value's rounding
    error."""
    # A looser rule would let an accurate reference become inaccurate again.
    return (torch.finfo(dtype).eps / 2) ** 2
