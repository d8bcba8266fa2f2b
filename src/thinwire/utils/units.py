"""Link rates, times and sizes as people write them; needs nothing slow, as the command reads them.

A number may have a decimal point or comma, and its unit any usual spelling: ``1 Gb``, ``100
Mbit/s``, ``1,5 gbit``, ``200 µs``, ``2G``. Capitals only count in ``MB/s``, which are bytes.
"""

from __future__ import annotations

import math
import re

_LEAST_RATE = 1e3  # bit/s
_MOST_LATENCY = 60.0  # seconds
_QUANTITY = re.compile(r"([0-9.,'’]+)((?:e[+-]?[0-9]+)?)(.*)", re.IGNORECASE | re.DOTALL)
_PREFIX = r"(kilo|mega|giga|tera|[kmgt]i?|)"
_FLAGS = re.IGNORECASE | re.ASCII
_RATE = re.compile(
    _PREFIX + r"(bits?|bytes?|octets?|be|b|)((?:(?:/|p|per)s(?:ec(?:ond)?)?)?)", _FLAGS
)
_SIZE = re.compile(_PREFIX + r"(bytes?|octets?|b|o|)", _FLAGS)
_TIME = re.compile(
    r"(n|nano|[uµμ]|micro|m|milli|)s(?:ecs?|econds?)?|(min)(?:s|utes?)?|(h)(?:rs?|ours?)?", _FLAGS
)
#: All other prefixes mean micro.
_SECONDS = {"": 1.0, "m": 1e-3, "milli": 1e-3, "n": 1e-9, "nano": 1e-9, "min": 60.0, "h": 3600.0}


def parse_rate(text: str) -> float | None:
    """A link rate in bit/s from ``100mbit``, ``1 Gb``, ``10 MB/s``, ``1e8``; None for ``none``.

    Raises ValueError on anything else, on what may be bits or bytes (``1 GB``), and below 1 kbit/s,
    where a number has most likely lost its unit and a step would take hours.
    """
    if text.strip().lower() == "none":
        return None
    number, unit = _quantity(text)
    match = _RATE.fullmatch(unit)
    rate = number * _factor(match[1]) if match else 0.0
    if not match or not 0 < rate < math.inf:
        raise ValueError(f"{text!r} is no link rate; write 100mbit, 1gbit, or none")
    if match[2] == "B" and (not match[3] or unit.isupper()):
        bits, eight = (f"{count:g}{match[1].lower()}bit" for count in (number, number * 8))
        raise ValueError(f"{text!r} may be bits or bytes: write {bits}, or {eight}")
    if match[2] == "B" or match[2].lower().startswith(("by", "o")):
        rate *= 8
    if rate < _LEAST_RATE:
        raise ValueError(
            f"{text!r} is {rate:g} bit/s, which is below 1 kbit/s; write {number:g}mbit"
        )
    return rate


def parse_latency(text: str) -> float:
    """Seconds from ``5ms``, ``0.03s``, ``200 µs`` or ``0``.

    Raises ValueError on anything else, and above 60 s.
    """
    if text.strip().lower() == "none":
        return 0.0
    number, unit = _quantity(text)
    seconds = 0.0 if number == 0 and not unit else _seconds(number, unit)
    if not seconds < math.inf:
        raise ValueError(f"{text!r} is no latency; write 5ms, 0.03s, or 0")
    if seconds > _MOST_LATENCY:
        raise ValueError(f"{text!r} is a latency above 60 s; write 5ms, 0.03s, or 0")
    return seconds


def parse_duration(text: str) -> float:
    """Seconds from ``90``, ``90 s``, ``1,5 min`` or ``12h``. Raises ValueError."""
    number, unit = _quantity(text)
    seconds = _seconds(number, unit or "s")
    if not seconds < math.inf:
        raise ValueError(f"{text!r} is no time; write 90s, or 2min")
    return seconds


def _seconds(number: float, unit: str) -> float:
    """A time with its unit; NaN where it has none."""
    match = _TIME.fullmatch(unit)
    if match is None:
        return math.nan
    return number * _SECONDS.get(match[match.lastindex or 1].lower(), 1e-6)


def parse_bytes(text: str) -> float:
    """Bytes from ``2gb``, ``500 MB``, ``2G``, ``1gib`` or ``0``. Raises ValueError."""
    number, unit = _quantity(text)
    match = _SIZE.fullmatch(unit)
    if not number < math.inf or not match or (number and not unit):
        raise ValueError(f"{text!r} is no size; write 500mb, 2gb or 1gib")
    return number * _factor(match[1])


def _factor(prefix: str) -> float:
    """What ``M``, ``mega`` and ``Mi`` stand for."""
    power = " kmgt".index(prefix[:1].lower() or " ")
    return float((1024 if prefix[1:].lower() == "i" else 1000) ** power)


def _quantity(text: str) -> tuple[float, str]:
    """The number at the beginning of a text, and what follows it; NaN where there is none."""
    match = _QUANTITY.fullmatch("".join(text.split()))
    if match is None:
        return math.nan, text
    digits = re.sub(r"(?<=\d)['’](?=\d{3})", "", match[1])
    if re.fullmatch(r"[1-9]\d{0,2},\d{3}", digits):
        whole, rest = digits.replace(",", ""), match[2] + match[3]
        raise ValueError(
            f"{text!r} may be {whole}{rest} or {digits.replace(',', '.')}{rest}; write one of them"
        )
    for decimal, between in (".,", ",."):
        if re.fullmatch(rf"\d{{1,3}}(\{between}\d{{3}})+(\{decimal}\d+)?", digits) and (
            decimal in digits or digits.count(between) > 1
        ):
            digits = digits.replace(between, "").replace(decimal, ".")
            break
    else:
        digits = digits.replace(",", ".")
    try:
        return float(digits + match[2]), match[3]
    except ValueError:
        return math.nan, text


def bytes_text(count: float) -> str:
    """Format a number of bytes: ``17.2 kB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:,.3g} TB"
