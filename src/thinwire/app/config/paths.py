"""Checks the paths in the settings that another machine has sent against the limit on files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from thinwire.app.config import by_name
from thinwire.app.config.field import PathKind
from thinwire.app.data import files
from thinwire.utils import confinement

_DATA = (PathKind.DATA, PathKind.WEIGHTED_DATA)


def check_paths(values: Mapping[str, Any], reads_data: bool) -> None:
    """Raise ConfigError if a machine that joins would use a path outside its limit.

    The paths that it does not use are those of the starting machine, and may be anywhere.

    Args:
        values: The settings by name.
        reads_data: Whether the job reads the data's own files.
    """
    if not confinement.is_confined():
        return
    used = [PathKind.INPUT, PathKind.OUTPUT, *(_DATA if reads_data else ())]
    for setting in by_name.iter_settings():
        if setting.path in used:
            for place in _iter_places(values.get(setting.name), setting.path):
                confinement.check(place)


def _iter_places(value: object, kind: PathKind | None) -> Iterator[str]:
    """Yield the files, folders and patterns in the value of a setting."""
    for text in value if isinstance(value, list | tuple) else [value]:
        if not isinstance(text, str):  # such as the fraction of data.validation
            continue
        if kind not in _DATA:
            yield text
            continue
        path = text.rpartition(":")[0] if kind is PathKind.WEIGHTED_DATA else text
        yield from (entry.place for entry in files.parse_path(path))
