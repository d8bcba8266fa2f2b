"""A setting: a field of a dataclass that the command line and files of settings know."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any


def setting(
    default: Any,
    help_text: str,
    choices: tuple[str, ...] | None = None,
    tasks: tuple[str, ...] | None = None,
    otherwise: Mapping[str, Any] | None = None,
) -> Any:
    """A dataclass field with the line that ``--help`` shows for it.

    ``tasks``: those that have it, where not all do. ``otherwise``: the defaults under other tasks
    or optimizers.
    """
    known = {"help": help_text, "choices": choices, "tasks": tasks, "otherwise": otherwise or {}}
    return dataclasses.field(default=default, metadata=known)
