"""An argument parser with one-line errors, without abbreviations, and with preformatted help."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from thinwire.console.errors import ConfigError
from thinwire.spec import nearest


class Parser(argparse.ArgumentParser):
    """``ArgumentParser`` that raises ``ConfigError`` instead of printing its usage."""

    def __init__(self, prog: str, description: str, **options: Any) -> None:
        super().__init__(
            prog=prog,
            description=description,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
            **options,
        )

    def read(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Like ``parse_args``, but suggest the nearest option for an unknown one."""
        options, unknown = self.parse_known_args(list(arguments))
        if unknown and unknown[0].startswith("-"):
            flags = [flag for flag in self._option_string_actions if flag.startswith("--")]
            name = unknown[0].partition("=")[0]
            raise ConfigError(f"unknown option {name}{nearest(name, flags)}")
        if unknown:
            raise ConfigError(f"unexpected argument '{unknown[0]}'")
        return options

    def add_json(self) -> None:
        self.add_argument("--json", action="store_true", help="print one JSON document on stdout")

    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


def within(least: float, most: float) -> Callable[[str], float]:
    """Return the ``type`` of an option that takes a number in this range, whole if its ends are."""

    def number(text: str) -> float:
        if not least <= (value := type(least)(text)) <= most:
            raise argparse.ArgumentTypeError(f"{text} is not from {least} to {most}")
        return value

    return number
