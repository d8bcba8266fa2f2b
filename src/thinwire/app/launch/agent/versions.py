"""Compares the installations and the clocks of two machines when they meet."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from importlib import metadata
from typing import Any

import thinwire
from thinwire.app.config.config import ConfigError
from thinwire.utils.console.words import printable
from thinwire.utils.installation import Installation, identify_own

_CLOCK_S = 60.0
_MAX_CHARS = 64  # of a version
#: Raise it when the messages between machines change, since the release number may stay the same.
_PROTOCOL = 27
_REMEDY = "install the same commit on all machines"


@functools.cache
def get_versions() -> dict[str, str]:
    """Return the installed versions. That of torch may differ, as each gives the golden bytes.

    That of thinwire has the digest of its source, since machines with other code may train wrongly.
    """
    return {
        "thinwire": f"{thinwire.__version__}-{identify_own().digest[:8]}+{_PROTOCOL}",
        "torch": metadata.version("torch").partition("+")[0],
    }


def describe_self(host: str, now: float) -> dict[str, Any]:
    """Return the part of a coordinator's greeting that ``compare_greeting`` reads."""
    return {"host": host, "time": now, "code": identify_own(), "versions": get_versions()}


def compare_greeting(greeting: Mapping[str, Any], now: float) -> Iterator[str]:
    """Yield a note on each difference from the coordinator's machine.

    Raises:
        ConfigError: The two installations can't work together.
    """
    ours = get_versions()
    theirs = _read_versions(greeting)
    if ours["thinwire"] != theirs["thinwire"]:
        here = ours["thinwire"]
        there = theirs["thinwire"]
        if _parse_protocol(there) == _PROTOCOL:  # Then it names its commit in the same form.
            here += f" ({identify_own()})"
            there += f" ({Installation.from_json(greeting['code'])})"
        difference = f"thinwire is {here} here and {there} on {greeting['host']}"
        raise ConfigError(f"{difference}{format_older(greeting)}; {_REMEDY}")
    if ours["torch"] != theirs["torch"]:
        difference = f"torch is {ours['torch']} here and {theirs['torch']} on {greeting['host']}"
        yield f"note: {difference}; that works if both give the same bytes"
    ahead = now - greeting["time"]
    if abs(ahead) > _CLOCK_S:
        yield (
            f"note: this clock is {ahead / 60:+.0f} minutes from that of {greeting['host']}; the "
            "run does not mind, but logs can't be compared"
        )


def _read_versions(greeting: Mapping[str, Any]) -> Any:
    """Return the versions in a greeting. That of 530b505b has the plain ones as ``releases``."""
    return greeting.get("releases", greeting["versions"])


def format_other_version(ours: str, theirs: str, host: str, own_host: str = "") -> str:
    """Return the line for a machine that has other code, where there is no coordinator."""
    order = _parse_protocol(ours) - _parse_protocol(theirs)
    place = f"on {own_host}" if own_host else "here"
    difference = f"thinwire is {ours} {place} and {printable(theirs[:_MAX_CHARS])} on {host}"
    return f"{difference}{_format_older(order, own_host or 'this machine', host)}; {_REMEDY}"


def _parse_protocol(version: str) -> int:
    protocol = version.rpartition("+")[2][:_MAX_CHARS]
    return int(protocol) if protocol.isdecimal() else 0


def format_older(greeting: Mapping[str, Any]) -> str:
    """Return a clause that names the machine with the older thinwire, if that is known."""
    theirs = _read_versions(greeting)["thinwire"]
    order = _PROTOCOL - _parse_protocol(theirs)
    if not order:
        order = _compare_dates(identify_own(), Installation.from_json(greeting["code"]))
    return _format_older(order, greeting.get("name", "this machine"), greeting["host"])


def _compare_dates(ours: Installation, theirs: Installation) -> int:
    """Return by how many seconds our commit is newer, or 0 if either is not known."""
    return ours.time - theirs.time if ours.commit and theirs.commit else 0


def _format_older(order: int, here: str, there: str) -> str:
    if not order:
        return ""
    return f"; {there if order > 0 else here} has the older one"
