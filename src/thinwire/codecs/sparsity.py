"""Parsing of shares such as ``0.1`` and ``0.1/int8``, for codecs that keep part of a row's
values."""

from __future__ import annotations

import functools
import re
from decimal import Decimal
from fractions import Fraction
from typing import ClassVar

from thinwire.codecs.base import Codec
from thinwire.codecs.raw import Raw
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import names, nearest, parse

RAW = Raw()
_SHARE = re.compile(r"[0-9]*\.?[0-9]+|[0-9]+\.")
_MOST_DECIMALS = 9
#: Codecs that select values themselves.
_SELECTING = {"topk", "randk", "threshold", "sidco", "raw"}


class ShareCodec(Codec):
    """The base of codecs with the field ``share``. Errors call them by their ``family``."""

    family: ClassVar[str]
    share: str

    def __post_init__(self) -> None:
        object.__setattr__(self, "share", canonical(self.family, self.share))

    @property
    def fraction(self) -> Fraction:
        """The share of kept values, as an exact fraction."""
        return fraction(self.share)

    @property
    def sparse(self) -> bool:
        return self.fraction < 1

    @property
    def values(self) -> Codec:
        """The codec of the kept values."""
        return get_value_codec(self.family, self.share)

    def kept(self, n: int) -> int:
        """Return how many of ``n`` values are kept, or asked for if the data decide that."""
        return kept(self.fraction, n)


@functools.cache
def fraction(share: str) -> Fraction:
    """Return the share of kept values as an exact fraction."""
    return Fraction(share.partition("/")[0])


def canonical(name: str, share: str) -> str:
    """Check ``share``, its number and its codec, and return it in canonical form. Raises
    SpecError."""
    number, slash, coder = str(share).partition("/")
    if slash:
        values_codec(name, coder)
    return canonical_number(name, number) + slash + coder


def canonical_number(name: str, text: str) -> str:
    """Return the number of a share in canonical form. Raises SpecError."""
    if not _SHARE.fullmatch(text):
        raise SpecError(
            f"{name}: {text!r} is not a share such as 0.1; write {name}:0.1 or {name}:0.1/int8"
        )
    whole, _, decimals = text.partition(".")
    whole, decimals = whole.lstrip("0") or "0", decimals.rstrip("0")
    share = Fraction(f"{whole}.{decimals or '0'}")
    if not 0 < share <= 1:
        raise SpecError(f"{name}: a share of {text} is not above 0 and at most 1")
    if len(decimals) > _MOST_DECIMALS:
        raise SpecError(f"{name}: a share has at most {_MOST_DECIMALS} decimals, not {text}")
    return f"{whole}.{decimals}" if decimals else whole


def shares_around(share: str) -> list[str]:
    """``share``, twice and four times as much, and half and a quarter of it, the largest first."""
    number, slash, coder = share.partition("/")
    steps = [Decimal(number) * times for times in map(Decimal, ("4", "2", "1", "0.5", "0.25"))]
    shown = [f"{value:f}" for value in steps if value < 1]
    fitting = [text for text in shown if len(text.partition(".")[2]) <= _MOST_DECIMALS]
    return [f"{text}{slash}{coder}" for text in fitting]


def get_value_codec(name: str, share: str) -> Codec:
    """Return the codec of the kept values."""
    _, slash, coder = share.partition("/")
    return values_codec(name, coder) if slash else RAW


@functools.cache
def values_codec(name: str, coder: str) -> Codec:
    """Parse the codec of kept values; raises SpecError if it cannot be used for them."""
    usable = set(names("codec")) - _SELECTING
    codec = parse(coder) if coder in usable else None
    if not isinstance(codec, Codec) or not codec.fixed_size or codec.encodes_rows_jointly:
        raise SpecError(
            f"{name}: {coder!r} is not a codec for the kept values{nearest(coder, usable)}"
        )
    return codec


def kept(share: Fraction, n: int) -> int:
    """Return how many of ``n`` values are kept, rounded up."""
    return -(-n * share.numerator // share.denominator)
