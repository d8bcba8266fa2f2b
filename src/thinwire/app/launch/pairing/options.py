"""The options that the owner of a staying machine has typed, and that its pair remembers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

#: The values of each option, by its name without the dashes before it. A flag has none.
Options = Mapping[str, Sequence[str]]
ALLOW_CODE, ALLOW_FOLDER = "allow-code", "allow-folder"
KEEP_RUNS, KEEP_DAYS = "keep-runs", "keep-days"


class Limits(NamedTuple):
    """The finished runs that a machine keeps, and the days for which it keeps unfinished ones."""

    runs: int = 3
    days: float = 14.0


def read_limits(options: Options) -> Limits:
    """Return the values of ``--keep-runs`` and ``--keep-days``. Raises ValueError."""
    usual = Limits()
    (runs,) = options.get(KEEP_RUNS, [usual.runs])
    (days,) = options.get(KEEP_DAYS, [usual.days])
    return Limits(int(runs), float(days))


def list_allowed(options: Options) -> list[str]:
    """Return the paths that the owner has named, by any option, and that jobs may so use."""
    return [value for values in options.values() for value in values if Path(value).is_absolute()]


def select_widening(options: Options) -> dict[str, Sequence[str]]:
    """Return the options that let the other machine do more than by default."""
    return {
        name: values
        for name, values in options.items()
        if name == ALLOW_CODE or list_allowed({name: values})
    }


def to_words(options: Options) -> list[str]:
    """Return options as they are typed."""
    words = []
    for name, values in options.items():
        for value in values:
            words += [f"--{name}", value]
        if not values:
            words.append(f"--{name}")
    return words


def to_job_words(options: Options) -> list[str]:
    """Return the options of ``thinwire join`` that make it do one job.

    A staying process outlasts updates, so later releases have to accept these words.
    """
    words = ["--job", *(f"--{ALLOW_FOLDER}={path}" for path in list_allowed(options))]
    for name, values in options.items():
        if name not in (ALLOW_FOLDER, KEEP_RUNS, KEEP_DAYS):
            words += [f"--{name}={value}" for value in values]
    if ALLOW_CODE not in options:
        words.append("--no-code")
    return words
