"""Batches of samples, whatever these are: their order, and the keys that schemes remember them by.

Everything here is a function of counts and of seeds, so all ranks arrive at the same batches
without talking.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

IGNORED = -100  # the target of what doesn't count


@dataclass(frozen=True)
class Batch:
    """Some samples: ``inputs`` ``[rows, …]`` of the first stage, ``target`` int64 ``[rows, …]``.

    ``sample_ids`` and ``lengths`` are those of ``tw.Pipeline.step``; ``decoder_inputs`` int64
    ``[rows, …]`` are there for models that take two texts.
    """

    inputs: Tensor
    target: Tensor
    sample_ids: Tensor
    lengths: Tensor | None  # None: all positions of all rows
    decoder_inputs: Tensor | None = None

    def entering(self, device: torch.device | None = None) -> tuple[Tensor, ...]:
        """What enters the first stage."""
        given = (self.inputs, self.decoder_inputs)
        return tuple(x.to(device) for x in given if x is not None)

    @property
    def context(self) -> dict[str, Tensor]:
        """What both ends of a link may predict by."""
        tokens = {} if self.inputs.is_floating_point() else {"token": self.inputs}
        return {**tokens, "target": self.target}


class Samples(ABC):
    """Samples by number, from 0."""

    #: How many variants of each sample recur, one after the other; 0: none ever does.
    variants: int = 1

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        """The samples of the given numbers (1-D int64), as they are in ``epoch``."""

    @abstractmethod
    def filled(self, batch: Batch, rows: int) -> Batch:
        """``batch`` with ``rows`` rows, all of one shape; those added have no valid target."""

    def ids(self, numbers: Tensor, epoch: int) -> Tensor:
        """The ``sample_ids`` of a batch of these numbers in ``epoch``."""
        return numbers

    def targets(self, numbers: Tensor) -> int:
        """How many valid targets the samples of these numbers have."""
        return len(numbers)


@dataclass(frozen=True)
class Split:
    """The samples of a run; those to test on are for its final numbers alone."""

    training: Samples
    validation: Samples
    test: Samples | None = None

    @property
    def parts(self) -> dict[str, Samples]:
        """Those that are not trained on, by the name that their losses have in a summary."""
        return {"val": self.validation} | ({} if self.test is None else {"test": self.test})


def epoch_order(count: int, seed: int, epoch: int) -> Tensor:
    """The sample numbers of one epoch in a shuffled order, 1-D int64; the same on every rank."""
    digest = hashlib.sha256(f"order:{seed}:{epoch}".encode()).digest()
    generator = torch.Generator().manual_seed(int.from_bytes(digest[:7], "little"))
    return torch.randperm(count, generator=generator)


@dataclass(frozen=True)
class BatchSampler:
    """The batches of a run: ``count`` samples, ``batch`` of them a step, shared by ``replicas``.

    A short last batch is kept; only one in which a replica would have fewer than ``least`` samples
    is left out of its epoch. ``fixed``: the batches are those of the first epoch, in an order of
    each epoch's own. ``shards``: a replica has the same samples in all epochs.
    """

    count: int
    batch: int
    least: int
    seed: int = 0
    fixed: bool = False
    replicas: int = 1
    shards: bool = True

    @property
    def steps_per_epoch(self) -> int:
        """As many as the replica with the fewest samples has."""
        count, batch = self.count // self.replicas, self.batch // self.replicas
        return count // batch + (count % batch >= self.least)

    @property
    def left_out(self) -> int:
        """The samples of an epoch that are not trained on."""
        most = self.steps_per_epoch * (self.batch // self.replicas)
        sizes = [len(range(r, self.count, self.replicas)) for r in range(self.replicas)]
        return self.count - sum(min(size, most) for size in sizes)

    def steps(self, done: int = 0) -> Iterator[tuple[int, tuple[Tensor, ...]]]:
        """``(epoch, sample numbers of each replica)`` of one step after the other, for ever; the
        first ``done`` left out."""
        steps, size = self.steps_per_epoch, self.batch // self.replicas
        epoch, skipped = divmod(done, steps)
        while True:
            orders = self._orders(0 if self.fixed else epoch)
            places: Sequence[int] = range(steps)
            if self.fixed and epoch:
                places = epoch_order(steps, self.seed, epoch).tolist()
            for place in places[skipped:]:
                yield epoch, tuple(own[place * size : (place + 1) * size] for own in orders)
            epoch, skipped = epoch + 1, 0

    def _orders(self, epoch: int) -> list[Tensor]:
        """The samples of each replica in the order of an epoch; their numbers differ by one at
        most."""
        if self.replicas == 1 or not self.shards:
            order = epoch_order(self.count, self.seed, epoch)
            return [order[replica :: self.replicas] for replica in range(self.replicas)]
        dealt = epoch_order(self.count, self.seed, -1)
        shards = [dealt[replica :: self.replicas] for replica in range(self.replicas)]
        return [shard[epoch_order(len(shard), self.seed, epoch)] for shard in shards]


def evaluation_batches(samples: Samples, batch: int, microbatches: int) -> Iterator[Batch]:
    """All samples in order, each once.

    A last batch too small for the micro-batches is filled with copies that have no valid target.
    """
    for numbers in torch.arange(len(samples)).split(batch):
        filled = torch.cat([numbers, numbers[-1:].expand(max(0, microbatches - len(numbers)))])
        part = samples.batch(filled)
        part.target[len(numbers) :] = IGNORED
        yield part
