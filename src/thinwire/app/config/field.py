"""A setting: a field of a dataclass that the command line and files of settings know."""

from __future__ import annotations

import dataclasses
import enum
import math
from collections.abc import Mapping
from typing import Any, NamedTuple


class Role(enum.Flag):
    """Says who chooses a setting that the user has left open, and what the choice depends on."""

    PLAIN = enum.auto()  # It keeps its default.
    RECIPE = enum.auto()  # It decides the result, and is chosen once.
    # The others suit the machines, and a run that is resumed or arranged again may change them.
    MEETING = enum.auto()
    PROCESSES = enum.auto()
    STAGES = enum.auto()
    REPLICAS = enum.auto()
    SCHEDULE = enum.auto()
    MEMORY = enum.auto()
    CODECS = enum.auto()
    EXCHANGE = enum.auto()
    LOCAL_STEPS = enum.auto()
    #: These suit one number of processes only.
    PLACEMENT = STAGES | REPLICAS | SCHEDULE
    #: These can stay on any machines.
    TRAFFIC = CODECS | EXCHANGE | LOCAL_STEPS
    ARRANGEMENT = MEETING | PROCESSES | PLACEMENT | MEMORY | TRAFFIC


class PathKind(enum.Enum):
    """Says what a setting names on the disk."""

    DATA = enum.auto()  # a list of files, folders, patterns and ids, each perhaps with a split
    WEIGHTED_DATA = enum.auto()  # several such lists, each with a weight
    INPUT = enum.auto()  # a file or a folder that all machines read
    FIRST_INPUT = enum.auto()  # one that only the first machine reads
    OUTPUT = enum.auto()  # a folder that each machine writes
    FIRST_OUTPUT = enum.auto()  # one that only the first machine writes


class Bounds(NamedTuple):
    """The numbers that a setting allows, without the ends that it ``excludes``."""

    least: float = 0
    most: float = math.inf
    excludes: tuple[float, ...] = ()

    def find_fault(self, value: float) -> str | None:
        """Return what ``value`` must be instead; None if it is allowed."""
        if self == FRACTION and not 0 <= value < 1:
            return "from 0 to below 1"
        if value < self.least or value in self.excludes:
            return f"{'above' if self.excludes else 'at least'} {self.least}"
        most = min(self.most, _INT64) if isinstance(value, int) else self.most
        return f"at most {most}" if value > most else None


_INT64 = 2**63 - 1
COUNT, NOT_NEGATIVE, POSITIVE = Bounds(1), Bounds(0), Bounds(0, excludes=(0,))
FRACTION, PROCESSES, SECONDS = Bounds(0, 1, (1,)), Bounds(1, 1024), Bounds(0, 86400, (0,))
#: These numbers size memory or work. Their limits are far above real runs, and catch a typo.
LAYER_COUNT = Bounds(1, 4096)  # also of stages and fragments, which consist of layers
LORA_RANK = Bounds(1, 4096)
BATCH_SIZE = Bounds(1, 1 << 16)  # also for numbers of micro-batches, of which each has a sample


def setting(
    default: Any,
    help_text: str,
    choices: tuple[str, ...] | None = None,
    tasks: tuple[str, ...] | None = None,
    otherwise: Mapping[str, Any] | None = None,
    *,
    bounds: Bounds = COUNT,
    per_machine: bool = False,
    resumable: bool = False,
    role: Role = Role.PLAIN,
    path: PathKind | None = None,
    is_fact: bool = False,
) -> Any:
    """Return a dataclass field that is a setting.

    Args:
        default: Its value unless another is given.
        help_text: The line that ``--help`` shows.
        choices: The words that it allows.
        tasks: The tasks that have it, if not all do.
        otherwise: Its defaults under other tasks or optimizers.
        bounds: The numbers that it allows.
        per_machine: Whether the machines of a run may differ in it.
        resumable: Whether a resumed run may change it, in a section that is otherwise fixed.
        role: Whether it belongs to the recipe or to a part of the arrangement.
        path: What it names on the disk, if it can be a path. ``join --stay`` limits such settings.
        is_fact: Whether thinwire records it of a run's model. It has no option, and is stored and
            sent with the settings only if it is not None.
    """
    known = {"help": help_text, "choices": choices, "tasks": tasks, "otherwise": otherwise or {}}
    resumable = resumable or role in Role.ARRANGEMENT
    rules = {"bounds": bounds, "per_machine": per_machine, "resumable": resumable, "role": role}
    metadata = known | rules | {"path": path, "is_fact": is_fact}
    return dataclasses.field(default=default, metadata=metadata)
