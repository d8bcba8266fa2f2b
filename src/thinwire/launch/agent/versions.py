"""Compares the installations and the clocks of two machines when they meet."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from importlib import metadata
from typing import Any

import thinwire
from thinwire.config.config import ConfigError

_CLOCK_S = 60.0
#: Raise it when the messages between machines change, since the release number may stay the same.
_PROTOCOL = 2


def get_versions() -> dict[str, str]:
    """Return the installed versions. That of torch may differ, as each gives the golden bytes."""
    return {
        "thinwire": f"{thinwire.__version__}+{_PROTOCOL}",
        "torch": metadata.version("torch").partition("+")[0],
    }


class MismatchError(ConfigError):
    """Raised for a difference between two machines, with a message that names both."""


def compare_greeting(
    greeting: Mapping[str, Any], format_mismatch: Callable[[str, str, str, Mapping[str, Any]], str]
) -> Iterator[str]:
    """Yield a note on each harmless difference from the coordinator's machine.

    Raises:
        MismatchError: The two installations can't work together.
    """
    for name, ours in get_versions().items():
        theirs = greeting["versions"][name]
        if ours != theirs:
            difference = format_mismatch(name, ours, theirs, greeting)
            if name != "torch":
                raise MismatchError(f"{difference}; install the same")
            yield f"note: {difference}; that works if both give the same bytes"
    ahead = time.time() - greeting["time"]
    if abs(ahead) > _CLOCK_S:
        yield (
            f"note: this clock is {ahead / 60:+.0f} minutes from that of {greeting['host']}; the "
            "run does not mind, but logs can't be compared"
        )
