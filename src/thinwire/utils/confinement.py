"""The folders outside of which a job of another machine may use no file, as under ``join --stay``.

The places that open data, models and templates ask here, so the limit holds whichever message has
named a path.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path

from thinwire.utils.console.errors import ConfigError

_VARIABLE = "_THINWIRE_CONFINEMENT"  # In the environment, it reaches every worker.


def confine(allowed: Iterable[str | Path], private: Path) -> None:
    """Limit this process, and all that it starts, to some folders, except for ``private``."""
    os.environ[_VARIABLE] = json.dumps([*map(os.path.realpath, (private, *allowed))])


def is_confined() -> bool:
    return _VARIABLE in os.environ


def is_allowed(path: str | Path) -> bool:
    """Return whether a path may be used. It need not exist, and may be a pattern."""
    if not is_confined():
        return True
    private, *allowed = json.loads(os.environ[_VARIABLE])
    real = Path(os.path.realpath(os.path.expanduser(path)))  # noqa: PTH111  Path refuses ~draft.
    return any(map(real.is_relative_to, allowed)) and not real.is_relative_to(private)


def check(path: str | Path | None) -> None:
    """Raise ConfigError if a path may not be used."""
    if path is not None and not is_allowed(path):
        raise ConfigError(format_refusal(path))


def format_refusal(path: str | Path) -> str:
    """Return the reason for not using a path."""
    return f"{path} is outside the work folder of join --stay, and no --allow-folder names it"
