"""Parse option values that the benchmarks have in common."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import one_line

T = TypeVar("T")


def number(option: str, text: str, maximum: int) -> int:
    """Parse a whole number from 1 to ``maximum``; raises ConfigError."""
    if not re.fullmatch(r"[0-9]{1,9}", text) or not 1 <= int(text) <= maximum:
        raise ConfigError(f"{option}: '{text}' is not a whole number from 1 to {maximum}")
    return int(text)


def writable(text: str, option: str = "--out", example: str = "bench.json") -> Path:
    """Check that a file can be written, before minutes are spent on measuring; raises
    ConfigError."""
    path = Path(text)
    try:
        is_folder = path.is_dir()
        can_write = os.access(path if path.exists() else path.parent, os.W_OK)
    except (OSError, ValueError) as error:  # a name too long, or with a NUL character
        raise ConfigError(f"{option}: can't use {text}: {error}") from None
    if text == "" or is_folder:
        raise ConfigError(f"{option}: '{text}' is not a file; name one, as {example}")
    if not can_write:
        raise ConfigError(f"{option}: can't write {text}; its folder must be there, and writable")
    return path


def parse_lists(option: str, texts: Sequence[str], parse: Callable[[str], T | None]) -> list[T]:
    """Parse comma-separated lists, without duplicates."""
    return list(dict.fromkeys(value for text in texts for value in parse_list(option, text, parse)))


def parse_list(option: str, text: str, parse: Callable[[str], T | None]) -> list[T]:
    """Parse a comma-separated list. A comma after a number without a unit is a decimal comma, as in
    ``1,5gbit``."""
    values: list[T] = []
    prefix = ""
    for part in text.split(","):
        number_text = prefix + part
        try:
            value = parse(number_text)
        except ValueError as error:
            if not prefix and part.strip().isdecimal() and part is not text:
                prefix = f"{part},"
                continue
            raise ConfigError(f"{option}: {one_line(error)}") from None
        if value is None:
            raise ConfigError(f"{option}: '{number_text}' can't be shaped; write 100mbit")
        values.append(value)
        prefix = ""
    if prefix:
        raise ConfigError(f"{option}: '{prefix[:-1]}' has no unit; write 100mbit, or 5ms")
    return values
