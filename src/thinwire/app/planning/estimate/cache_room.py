"""Estimates which share of the references of AQ-SGD the machines of a run have space for.

All ends of links get the same capacity, which is that of the machine with the least space. The
planner and the run itself find it by the same arithmetic.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from thinwire.app.config.config import Config
from thinwire.app.planning.estimate import memory, storage
from thinwire.app.tasks.base import Model
from thinwire.app.tasks.batches import Samples
from thinwire.store.tier import STEPS_IN_RAM

#: Below a sixteenth, a store drops its members before any recurs; see ``store/plan.py``.
_MIN_SHARE = 0.07
_CHECKPOINTS = 3  # Two are kept, and the best one may be neither of them.
_EXPORT_BYTES = 34 / 32  # of a weight in the suggested export, a GGUF file in q8_0
#: So many bytes stay free on a disk, or this share of a small one's free space.
_RESERVE = 2e9
_RESERVE_SHARE = 0.1


class FreeSpace(NamedTuple):
    """The bytes that one machine offers to the references.

    Attributes:
        disk: Its free disk space, with that of the run's own checkpoints and references.
        ram: The RAM that the references of all its ranks may take.
        download: The files of the model that it lacks.
        rank_disk: The limit of each rank by ``--ref.disk``, where 0 means RAM alone.
        rank_ram: The limit of each rank by ``--ref.budget``.
    """

    disk: float = math.inf
    ram: float = math.inf
    download: float = 0.0
    rank_disk: float = math.inf
    rank_ram: float = math.inf

    @classmethod
    def from_settings(cls, config: Config, ram: float, **facts: float) -> FreeSpace:
        """Return the space within the user's limits. ``ram`` counts only without a budget."""
        budget, limit = storage.parse_limits(config)
        space = cls(ram=ram, **facts) if budget is None else cls(rank_ram=budget, **facts)
        return space if limit is None else space._replace(rank_disk=limit)


class Holder(NamedTuple):
    """A rank: its machine, its ends of links with references, and its share of the model."""

    machine: int
    ends: int
    model_share: float = 1.0


def estimate_checkpoint_bytes(config: Config, model: Model) -> float:
    """Return the most bytes of a run's checkpoints and of its result."""
    checkpoint = (4 + memory.optimizer_bytes(config)) * model.num_trainable + model.constant_bytes
    return _CHECKPOINTS * checkpoint + 4 * model.num_trainable


def estimate_export_bytes(model: Model) -> float:
    """Return the bytes of the suggested export."""
    return _EXPORT_BYTES * model.num_parameters


@dataclasses.dataclass(frozen=True)
class CacheRoom:
    """The space for the references of a run. Its methods take all ranks, in their order.

    Attributes:
        need: The references of all samples at one end of a link.
        spaces: The free space by the number of the machine.
        checkpoints: The bytes of the checkpoints of the whole model.
        export: The bytes of the export, which the first machine writes.
    """

    config: Config
    need: storage.StorageNeed
    spaces: Mapping[int, FreeSpace]
    checkpoints: float
    export: float

    @classmethod
    def for_run(
        cls, config: Config, model: Model, samples: Samples, spaces: Sequence[FreeSpace]
    ) -> CacheRoom:
        """Return the space of a run with these training samples, on machines with ``spaces``."""
        need = storage.estimate_default_storage(config, model, 1, samples.num_visited)
        return cls(
            config,
            storage.subtract_padding(need, config, model, samples),
            dict(enumerate(spaces)),
            estimate_checkpoint_bytes(config, model),
            estimate_export_bytes(model),
        )

    def find_capacity(self, holders: Sequence[Holder]) -> float:
        """Return the bytes of references that each end of a link may store."""
        capacity = math.inf
        for machine, ends in _group_ends(holders).items():
            space = self.spaces[machine]
            usable = max(space.disk - _RESERVE, (1 - _RESERVE_SHARE) * space.disk)
            left = usable - self._count_other_bytes(holders, machine)
            limit = space.rank_disk / (storage.COPIES * max(ends))
            if not space.rank_disk:  # The disk still has to hold the checkpoints.
                limit = self._find_ram(machine, ends)
            capacity = min(capacity, left / self._count_copies(holders, machine), limit)
        return max(0.0, capacity)

    def estimate_share(self, holders: Sequence[Holder], replicas: int = 1) -> float:
        """Return the share of the samples whose references fit."""
        return min(1.0, self.find_capacity(holders) / self._count_end_bytes(replicas))

    def is_worth_caching(self, holders: Sequence[Holder], replicas: int = 1) -> bool:
        """Return whether the share that fits gains anything, and the RAM holds a few steps."""
        for machine, ends in _group_ends(holders).items():
            # References pass through the RAM on their way from and to a disk.
            is_short = self._find_ram(machine, ends) < STEPS_IN_RAM * self.need.step_bytes
            if is_short and self.spaces[machine].rank_disk:
                return False
        return self.estimate_share(holders, replicas) >= _MIN_SHARE

    def count_disk_bytes(self, holders: Sequence[Holder], replicas: int = 1) -> float:
        """Return the most bytes that the references of all samples take on one machine."""
        copies = max(self._count_copies(holders, machine) for machine in _group_ends(holders))
        return copies * self._count_end_bytes(replicas)

    def count_lacking_bytes(self, holders: Sequence[Holder], replicas: int = 1) -> dict[int, float]:
        """Return the disk space that machines lack for all references, by their numbers."""
        lacking = {}
        for machine in _group_ends(holders):
            needed = self._count_copies(holders, machine) * self._count_end_bytes(replicas)
            needed += self._count_other_bytes(holders, machine)
            needed = min(needed + _RESERVE, needed / (1 - _RESERVE_SHARE))
            if needed > self.spaces[machine].disk:
                lacking[machine] = needed - self.spaces[machine].disk
        return lacking

    def suggest_limit(self, holders: Sequence[Holder], replicas: int = 1) -> float | None:
        """Return the ``--ref.disk`` that holds all references, if the present one does not."""
        ends = max(holder.ends for holder in holders)
        needed = storage.COPIES * ends * self._count_end_bytes(replicas)
        return needed if any(x.rank_disk < needed for x in self.spaces.values()) else None

    def _count_end_bytes(self, replicas: int) -> float:
        """Return the bytes of all references at one end of a link."""
        shards = replicas if self.config.parallel.shards == "fixed" else 1
        return max(1.0, self.need.slot_bytes / shards)

    def _find_ram(self, machine: int, ends: Sequence[int]) -> float:
        """Return the RAM for each end on a machine whose ranks have so many ``ends``."""
        space = self.spaces[machine]
        return min(space.ram / sum(ends), space.rank_ram / max(ends))

    def _count_copies(self, holders: Sequence[Holder], machine: int) -> int:
        """Return how many times the disk of a machine may hold the references of one end."""
        ends = _group_ends(holders)
        count = sum(ends[machine])
        # Under ``auto``, the copy of a checkpoint leaves the references out if space is short.
        checkpoint = self.config.checkpoint
        is_copied = checkpoint.copy and checkpoint.copy_references == "always" and len(ends) > 1
        if is_copied and machine == holders[0].machine:  # The last copy stays until the next is in.
            count += 2 * sum(holder.ends for holder in holders)
        return storage.COPIES * count

    def _count_other_bytes(self, holders: Sequence[Holder], machine: int) -> float:
        """Return the disk space that a machine needs for everything but references."""
        whole = self.spaces[machine].download + self.checkpoints
        if machine == holders[0].machine:  # The export needs all files of the model.
            return whole + self.export
        return whole * min(1.0, sum(x.model_share for x in holders if x.machine == machine))


def _group_ends(holders: Sequence[Holder]) -> dict[int, list[int]]:
    """Return the ends of each rank that has some, by its machine."""
    ends: dict[int, list[int]] = {}
    for holder in holders:
        if holder.ends:
            ends.setdefault(holder.machine, []).append(holder.ends)
    return ends
