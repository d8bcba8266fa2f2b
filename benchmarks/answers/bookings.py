"""A task with checkable answers: a booking in words becomes a record of digits."""

from __future__ import annotations

import calendar
import json
import random
from pathlib import Path

_SMALL = (
    *("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"),
    *("eleven", "twelve", "thirteen", "fourteen", "fifteen", "sixteen", "seventeen", "eighteen"),
    "nineteen",
)
_TENS = ("twenty", "thirty", "forty", "fifty", "sixty", "seventy", "eighty", "ninety")
_SENTENCES = (
    "{count} seats for {date} at {time}",
    "On {date}, {time}, {count} guests",
    "{count} tickets, {time}, {date}",
    "At {time} on {date} {count} chairs",
)


def _in_words(number: int) -> str:
    if number < 20:
        return _SMALL[number]
    tens, ones = divmod(number, 10)
    return _TENS[tens - 2] + (f"-{_SMALL[ones]}" if ones else "")


def booking(source: random.Random, is_hard: bool) -> dict[str, str]:
    """Return a row such as ``six seats for May 4 at half past two pm`` with ``6|5/4|14:30``.

    The hours of ``pm`` and ``quarter to`` take longest to learn. A quarter of the rows has them, or
    nearly half with ``is_hard``.
    """
    count, month, day = source.randrange(2, 100), source.randrange(1, 13), source.randrange(1, 29)
    hour, is_pm = source.randrange(2, 10), source.random() < (0.25 if is_hard else 0.12)
    plain = [("", 0), ("half past ", 30), ("quarter past ", 15)] * (1 if is_hard else 2)
    phrase, minutes = source.choice([*plain, ("quarter to ", -15)])
    clock = divmod(60 * (hour + 12 * is_pm) + minutes, 60)
    sentence = source.choice(_SENTENCES).format(
        count=_in_words(count),
        date=f"{calendar.month_name[month]} {day}",
        time=f"{phrase}{_SMALL[hour]}{' pm' * is_pm}",
    )
    record = f"{count}|{month}/{day}|{clock[0]}:{clock[1]:02}"
    return {"prompt": f"{sentence}:", "completion": record}


def write(folder: Path, training: int, held_out: int, is_hard: bool) -> None:
    """Write ``train.jsonl`` and ``validation.jsonl``, which have no row in common."""
    source, rows = random.Random(0), dict[str, None]()
    while len(rows) < training + held_out:
        rows[json.dumps(booking(source, is_hard)) + "\n"] = None
    lines = list(rows)
    (folder / "validation.jsonl").write_text("".join(lines[:held_out]))
    (folder / "train.jsonl").write_text("".join(lines[held_out:]))
