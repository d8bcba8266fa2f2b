"""The place of a process among the ranks of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch

from thinwire.network import Transport


class Roster(NamedTuple):
    """The replicas that form a group in elastic training.

    Attributes:
        transport: A transport among the ranks that hold the same stages as this one.
        members: The slots of the replicas, the oldest member first.
        generation: The number of this roster.
        is_first: Whether the group is new, so that its first member's checkpoint is the model.
    """

    transport: Transport
    members: list[int]
    generation: int
    is_first: bool


class Coordinator(Protocol):
    """The coordinator, as a rank of an elastic replica sees it.

    Attributes:
        slot: The number of the replica.
        follows: Whether the replica takes its model from others, instead of its own checkpoint.
    """

    slot: int
    follows: bool

    def join(self, step: int) -> Roster:
        """Wait until this replica, whose model is that of ``step``, is admitted."""

    def roster(self, step: int) -> Roster | None:
        """Return the group after ``step`` if replicas join then; all ranks get the same answer."""

    def finish(self) -> None:
        """Report that training is over, so that no replica is admitted any more."""


@dataclass(frozen=True)
class RankPlace:
    """The rank of a process, its device, and the shape of its process group.

    The tensor-parallel shards of a stage, which send most, have consecutive ranks, and so have the
    processes of a replica. In elastic training, the process group has only one replica.

    Attributes:
        local_world_size: The number of processes on this machine.
        replicas: The number of replicas in the process group.
        tensor_size: The number of tensor-parallel shards of each stage.
        coordinator: The coordinator in elastic training, and None otherwise.
    """

    rank: int
    world_size: int
    device: torch.device
    local_world_size: int = 1
    replicas: int = 1
    tensor_size: int = 1
    coordinator: Coordinator | None = None

    @property
    def data_shard(self) -> int:
        """The number of the data shard that this process trains on."""
        return self.coordinator.slot if self.coordinator else self.replica

    @property
    def is_follower(self) -> bool:
        """Whether its replica continues from the step of other replicas."""
        return bool(self.coordinator and self.coordinator.follows)

    @property
    def replica(self) -> int:
        """The number of its replica within the process group."""
        return self.rank * self.replicas // self.world_size

    @property
    def pipeline_rank(self) -> int:
        """Its rank among the processes of its pipeline."""
        return self.pipeline_ranks.index(self.rank)

    @property
    def pipeline_ranks(self) -> list[int]:
        """The ranks of its pipeline."""
        size = self.world_size // self.replicas
        first = self.replica * size + self.rank % self.tensor_size
        return list(range(first, (self.replica + 1) * size, self.tensor_size))

    @property
    def data_ranks(self) -> list[int]:
        """The ranks that hold the same parameters in each replica."""
        size = self.world_size // self.replicas
        return list(range(self.rank % size, self.world_size, size))

    @property
    def tensor_ranks(self) -> list[int]:
        """The ranks that hold the tensor-parallel shards of its stages."""
        first = self.rank - self.rank % self.tensor_size
        return list(range(first, first + self.tensor_size))
