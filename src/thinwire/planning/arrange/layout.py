"""Remembers what a user has decided about a run's layout, and asks for its next arrangement.

Nothing here imports torch.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.config import by_name
from thinwire.config.config import BY_REPLICAS, Config
from thinwire.config.requests import ArrangeRequest, Rearrangement
from thinwire.config.run_info import RunInfo
from thinwire.planning.resolve import budgets
from thinwire.utils.json_checks import list_of

_LINK_CODECS = ("plan.forward", "plan.backward")
_OF_REPLICAS = tuple(
    f"parallel.{name}"
    for name in ("sync_every", "sync_seconds", "overlap", "fragments", "keep_going")
)
#: These hold on any machines, if they have been given.
_CODECS = (*_LINK_CODECS, "plan.gradients", *_OF_REPLICAS)
#: These hold too if they have been given to a run that measures its machines.
_OF_MEMORY = (
    *("pipeline.microbatches", "pipeline.microbatch_tokens"),
    *("train.recompute", "train.recompute_above", "train.offload_embeddings"),
)
#: These suit one number of processes only.
_PLACING = (
    *("parallel.data", "parallel.tensor", "parallel.shares", "plan.edges", "pipeline.schedule"),
    *("pipeline.stages", "pipeline.stages_per_rank", "pipeline.cuts", "pipeline.ahead"),
    "parallel.pipeline",
)
#: Given with ``--resume``, these are meant for the next arrangement, and may not suit the last.
FOR_NEXT = (*_OF_MEMORY, *_PLACING)
_CHOSEN = (*_CODECS, *FOR_NEXT)
_PROCESSES = ("nproc", "nprocs", "machines", "address", "link.transport")


class Rearranging(enum.Enum):
    """What ``--resume`` does with the arrangement of a run."""

    NO = enum.auto()
    LAID_OUT = enum.auto()  # The user has given another layout.
    ON_ALL = enum.auto()  # ``--nodes`` names another number of machines.
    FASTEST = enum.auto()  # ``--arrange auto`` may also leave machines out.
    ALWAYS_ALL = enum.auto()  # ``--arrange all`` also holds for machines that join later.

    @property
    def measures(self) -> bool:
        """Whether the machines are measured."""
        return self in (Rearranging.ON_ALL, Rearranging.FASTEST, Rearranging.ALWAYS_ALL)


class GivenLayout(NamedTuple):
    """The decisions of a user that outlast a run's machines. ``run.json`` has them as ``layout``.

    Attributes:
        settings: Those of the settings that an arrangement would choose.
        processes: The processes of each machine; empty if the run measures its machines.
        homes: For each present machine, its place among those ``processes``.
        uses_all: Whether a run that measures its machines takes each one, even if that is slower.
    """

    settings: dict[str, Any]
    processes: Sequence[int] = ()
    homes: Sequence[int] = ()
    uses_all: bool = False

    @classmethod
    def from_config(cls, config: Config) -> GivenLayout:
        """Return the whole layout of resolved settings."""
        values = by_name.to_values(config)
        machines = range(config.machines or 1)
        settings = {name: values[name] for name in _CHOSEN if name in values}
        return cls(settings, [len(config.get_ranks(k)) for k in machines], [*machines])

    def leave_to_measuring(self, uses_all: bool = False) -> GivenLayout:
        """Return what remains of this layout under ``--arrange auto`` or ``--arrange all``."""
        settings = self.select_settings(_CODECS) if self.processes else dict(self.settings)
        if not uses_all:
            settings.pop("parallel.pipeline", None)
        return GivenLayout(settings, uses_all=uses_all)

    def add_settings(self, typed: Mapping[str, Any]) -> GivenLayout:
        """Return the layout with those settings of a ``--resume`` that are to outlast it."""
        names = _CODECS if self.processes else _CHOSEN
        changes = {name: value for name, value in typed.items() if name in names}
        return self._replace(settings=self.settings | changes)

    def select_settings(self, names: Collection[str]) -> dict[str, Any]:
        """Return some settings, without default codecs, which depend on the number of links."""
        values = {name: value for name, value in self.settings.items() if name in names}
        if values.get("plan.gradients") == BY_REPLICAS:  # It would replace the search's choice.
            del values["plan.gradients"]
        if budgets.is_default_pair(*(values.get(name, "") for name in _LINK_CODECS)):
            return {name: value for name, value in values.items() if name not in _LINK_CODECS}
        return values

    def can_use(self, machines: int) -> bool:
        """Return whether the run may grow to so many machines by itself."""
        return not self.processes or machines <= len(self.processes)


def read_layout(folder: Path, config: Config) -> GivenLayout:
    """Return what has been given of the layout of the run in ``folder``, which has ``config``."""
    layout = _parse_layout(RunInfo.read_if_any(folder))
    is_shrunk = layout and len(layout.processes) > len(layout.homes) == (config.machines or 1)
    if layout is None or (layout.processes and not is_shrunk):
        return GivenLayout.from_config(config)
    return layout


def _parse_layout(facts: RunInfo) -> GivenLayout | None:
    """Return the stored layout, or that of a run's first arrangement. A damaged one is none."""
    try:
        if facts.layout:
            layout = GivenLayout(**facts.layout)
        else:
            request = facts.arrange
            layout = GivenLayout(request["values"], uses_all=bool(request.get("uses_all")))
        settings = {name: value for name, value in layout.settings.items() if name in _CHOSEN}
        by_name.build(settings)
    except (AttributeError, LookupError, TypeError, ValueError):
        return None
    are_numbers = list_of(lambda value: type(value) is int)
    is_valid = all(not x or are_numbers(x) for x in (layout.processes, layout.homes))
    return layout._replace(settings=settings) if is_valid else None


def find_obstacle(config: Config) -> str | None:
    """Return why a run can't be arranged again, if it can't."""
    if config.parallel.elastic:
        return "its training is elastic"
    if config.data.own:
        return "each machine has its own data"
    if config.plan.merge:
        return "its model merges tokens before each link"
    return None


def make_request(
    config: Config, layout: GivenLayout, machines: int | None, typed: Mapping[str, Any]
) -> ArrangeRequest:
    """Return the request that arranges a run again, on so many ``machines`` or on this one alone.

    All that decides the result stays as in ``config``: the dtype, the adapters, the learning rate,
    and the samples of each step. ``typed`` are the settings that were given with ``--resume``.
    """
    present = by_name.to_values(config)
    values = {name: x for name, x in present.items() if name not in (*_CHOSEN, *_PROCESSES)}
    sampling = (f"{share}:{count}" for share, count in config.sampled_replicas)
    values |= {"parallel.sampling": ",".join(sampling), "parallel.elastic": False}
    if machines is not None:
        values["machines"] = machines
    # The numbers of replicas and stages are only wishes, which the layout has.
    wished = ("parallel.data", "parallel.pipeline")
    typed = {name: x for name, x in typed.items() if name in FOR_NEXT and name not in wished}
    if machines == len(layout.processes):
        wishes = Rearrangement(processes=layout.processes)
        return ArrangeRequest(values | layout.settings | typed, again=wishes)
    names = _CODECS if layout.processes else (*_CODECS, *_OF_MEMORY)
    if (machines or 1) == 1:
        names = tuple(name for name in names if name not in _OF_REPLICAS)
    values |= layout.select_settings(names) | typed
    if values.keys() & _LINK_CODECS:  # The search chooses both or neither.
        values = {name: present[name] for name in _LINK_CODECS} | values
    wishes = Rearrangement()
    replicas = layout.settings.get("parallel.data")
    if not layout.processes:
        wishes = Rearrangement(replicas=replicas, stages=layout.settings.get("parallel.pipeline"))
    elif sum(layout.processes) > 1:  # A single process is neither a pipeline nor replicas.
        stages = sum(layout.processes) // replicas if replicas and replicas > 1 else None
        wishes = Rearrangement(replicas=replicas, stages=stages)
    return ArrangeRequest(values, again=wishes)


def make_survey_settings(request: ArrangeRequest) -> dict[str, Any]:
    """Return resolved settings with which the machines of a request are measured.

    Each has one process, which is described as a replica, since any model allows that.
    """
    values = {name: x for name, x in request.values.items() if name not in _PLACING}
    return values | {
        "nproc": 1,
        "parallel.data": values.get("machines", 1),
        "pipeline.stages": 1,
        "pipeline.stages_per_rank": 1,
        "pipeline.schedule": "LoopedBFS",
    }
