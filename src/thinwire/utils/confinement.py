"""The folders outside of which a job of another machine may use no file, as under ``join --stay``.

Settings are checked when they are accepted. The places that open data, models and templates ask
here again, since a link, a pattern or a row of the data may lead anywhere.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Iterable, Iterator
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


def check_links(folder: Path) -> None:
    """Raise ConfigError if a link leads out of a folder from which a library reads by itself."""
    if is_confined():
        # Models keep their files in the first two levels.
        for pattern in ("*", "*/*"):
            for path in folder.glob(pattern):
                check(path)


def walk(root: Path) -> Iterator[Path]:
    """Yield the files below a folder, through links, and each folder that may not be listed."""
    seen: set[str] = set()
    for folder, folders, names in os.walk(root, followlinks=True):
        real = os.path.realpath(folder)
        if real in seen:  # a link to a folder above
            folders.clear()
            continue
        seen.add(real)
        refused = [name for name in folders if not is_allowed(Path(folder, name))]
        for name in refused:
            folders.remove(name)
        yield from (Path(folder, name) for name in (*names, *refused))


def find_refused_folder(pattern: str) -> Path | None:
    """Return a folder that may not be listed, but would be in order to expand a pattern."""
    parts = Path(pattern).parts if is_confined() else ()
    for number, part in enumerate(parts):
        if not glob.has_magic(part):
            continue
        # The folders that this lists have been checked for the earlier parts.
        for name in glob.glob(str(Path(*parts[:number])), recursive=True):  # noqa: PTH207
            if not is_allowed(name):
                return Path(name)
            for folder in walk(Path(name)) if part == "**" else ():
                if not is_allowed(folder) and folder.is_dir():
                    return folder
    return None


def format_refusal(path: str | Path) -> str:
    """Return the reason for not using a path."""
    return f"{path} is outside the work folder of join --stay, and no --allow-folder names it"
