"""Reads and writes ``run.json`` as it is stored, in whichever format."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from thinwire.utils.console.errors import ConfigError
from thinwire.utils.disk import patiently, write_json

RUN_FILE = "run.json"
#: The format of a new run and of its manifests. Up to 10, the number stood in ``config.toml``, as
#: the setting ``data.rules``, and the first release has stored none.
FORMAT = 11


def read_stored(folder: Path) -> dict[str, Any]:
    """Return the entries of the run in ``folder``. Raises ConfigError."""
    path = folder / RUN_FILE
    try:
        # A number that is not finite could not be written again.
        return {**json.loads(patiently(path.read_bytes), parse_constant=lambda word: None)}
    except FileNotFoundError:
        raise ConfigError(f"{folder} is no run folder: it has no {RUN_FILE}") from None
    except OSError as error:
        raise ConfigError(f"can't read {path}: {error.strerror}") from None
    except (ValueError, TypeError, RecursionError):
        raise ConfigError(f"{path} is damaged") from None


def check_format(stored: dict[str, Any], folder: Path) -> None:
    """Raise ConfigError unless this release can read the run with these entries."""
    number = stored.get("format", FORMAT)
    if type(number) is not int or number < FORMAT:
        raise ConfigError(f"{folder / RUN_FILE} is damaged")
    if number > FORMAT:
        raise ConfigError(
            f"{folder} was stored by a newer thinwire, in format {number}, and this one reads "
            f"formats up to {FORMAT}; upgrade thinwire"
        )


def write_stored(folder: Path, stored: dict[str, Any]) -> None:
    """Replace all entries atomically. Raises OSError."""
    write_json(folder / RUN_FILE, stored)
