"""Normalizes the spellings of labels, and maps them to classes."""

from __future__ import annotations

import decimal
import difflib
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from thinwire.utils.errors import DataError

_WHOLE = re.compile(r"-?(0|[1-9][0-9]*)")
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?")
_GAPS = ("", "nan", "NaN", "<NA>", "#N/A")  # as pandas and spreadsheets write them
_MANY = 200  # classes; of more, which look alike is not said
_ALIKE = 0.8
_MOST_GRADES, _FEW = 21, 4  # different numbers that may still be classes


def to_text(value: Any, names: Sequence[str] | None = None) -> str | None:
    """A label as text, None where a record has none; ``names``: those of numbered labels, of which
    -1 stands for none. Raises ValueError for what can't be a class."""
    if isinstance(value, list) and len(value) < 2:  # as programs for several labels write one
        value = value[0] if value else None
    if value is None or value != value or (isinstance(value, str) and value.strip() in _GAPS):
        return None
    if not isinstance(value, str | int | float):
        raise ValueError(f"is {type(value).__name__}, not a class")
    if isinstance(value, float) and value.is_integer():
        value = int(value)  # a column with a gap has floats of them all
    if isinstance(value, int) and abs(value) >= 1 << 63:
        raise ValueError("is a number too large for a class")
    if names is not None and type(value) is int:
        return names[value] if 0 <= value < len(names) else None
    return str(value)


def normalize(label: str) -> str:
    """Return a key that is equal for labels that differ only in case, blanks or number format."""
    label = " ".join(unicodedata.normalize("NFKC", label).split()).casefold()
    if _NUMBER.fullmatch(label) and "." in label:
        label = label.rstrip("0").rstrip(".")
    return "0" if label == "-0" else label


def assign_classes(counts: Mapping[str, int], known: Collection[str] = ()) -> dict[str, str]:
    """Return the class of each label: equal ones are one, named as it is written most often.

    ``known``: names that have to stay apart, as they are.
    """
    named = {normalize(name): name for name in reversed([*known])}
    written = Counter[str]()
    for label, count in counts.items():
        written[label.strip()] += count
    for label, _ in written.most_common():
        same = normalize(label)
        named.setdefault(same, same if _NUMBER.fullmatch(same) else label)
    return {label: label if label in known else named[normalize(label)] for label in counts}


def sort_names(names: Iterable[str]) -> list[str]:
    """Sort numbers by value, and names alphabetically."""
    distinct = set(names)
    if all(map(_WHOLE.fullmatch, distinct)):
        return sorted(distinct, key=decimal.Decimal)  # int refuses thousands of digits.
    if all(map(_NUMBER.fullmatch, distinct)):
        return sorted(distinct, key=float)
    return sorted(distinct)


def check_classes(values: Sequence[Any], what: str) -> None:
    """Raise DataError if ``values`` are scores; ``what`` names them."""
    if are_scores(values):
        raise DataError(
            f"{what} has numbers with fractions, which are not classes; round them, name another "
            "column with --data.label, or list them with --data.classes"
        )


def are_scores(values: Sequence[Any]) -> bool:
    """Return whether labels are numbers with many different fractions; half stars are classes."""
    try:
        numbers = [float(str(value).replace(",", ".")) for value in values]
    except ValueError:
        return False
    distinct = {number for number in numbers if number == number}
    if len(distinct) > _MOST_GRADES:
        return not all(map(float.is_integer, distinct))
    return len(distinct) == len(numbers) > _FEW and not all((2 * x).is_integer() for x in distinct)


def list_warnings(counts: Mapping[str, int]) -> list[str]:
    """Lines on classes that may be mistakes: seen once, or like another in all but some letters."""
    lines = []
    once = [name for name, count in counts.items() if count == 1]
    if once and len(once) < len(counts):
        shown = ", ".join(f"'{name}'" for name in once[:5]) + (", …" if len(once) > 5 else "")
        lines.append(f"{'class' if len(once) == 1 else 'classes'} seen once: {shown}")
    words = [name for name in sort_names(counts) if len(name) > 3 and not re.search(r"[0-9]", name)]
    for place, name in enumerate(words if len(words) <= _MANY else []):
        like = difflib.get_close_matches(name, words[place + 1 :], n=1, cutoff=_ALIKE)
        if like:
            lines.append(
                f"classes '{name}' and '{like[0]}' look alike: {counts[name]:,} and "
                f"{counts[like[0]]:,} times"
            )
    return lines


def sort_counts(counts: Mapping[str | None, int]) -> dict[str, int]:
    """Return how often each class is there, in their order; records without one don't count."""
    return {name: counts[name] for name in sort_names(name for name in counts if name is not None)}
