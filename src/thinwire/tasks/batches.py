"""Batches of samples of any kind: their order, and the keys under which schemes cache them.

Everything here depends only on counts and seeds, so all ranks compute the same batches without
communication.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from thinwire.models.initial_weights import seeded_generator

IGNORED = -100  # the target of positions that the loss ignores


@dataclass(frozen=True)
class Batch:
    """A batch of samples.

    Attributes:
        inputs: The input of the first stage, ``[rows, …]``.
        target: The targets, int64 ``[rows, …]``.
        sample_ids: The argument of ``tw.Pipeline.step``.
        lengths: The argument of ``tw.Pipeline.step``.
        decoder_inputs: The second text of an encoder-decoder model, int64 ``[rows, …]``.
    """

    inputs: Tensor
    target: Tensor
    sample_ids: Tensor
    lengths: Tensor | None  # None: all positions of all rows
    decoder_inputs: Tensor | None = None

    def entering(self, device: torch.device | None = None) -> tuple[Tensor, ...]:
        """Return the inputs of the first stage."""
        given = (self.inputs, self.decoder_inputs)
        return tuple(x.to(device) for x in given if x is not None)

    @property
    def context(self) -> dict[str, Tensor]:
        """The tensors that both ends of a link may use for prediction."""
        tokens = {} if self.inputs.is_floating_point() else {"token": self.inputs}
        return {**tokens, "target": self.target}


class Samples(ABC):
    """A data set whose samples are numbered from 0."""

    #: The number of variants of each sample that recur in turn. With 0, no variant recurs.
    variants: int = 1

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def batch(self, numbers: Tensor, epoch: int = 0) -> Batch:
        """Return the samples with these numbers (1-D int64), as they are in ``epoch``."""

    @abstractmethod
    def filled(self, batch: Batch, rows: int) -> Batch:
        """Pad ``batch`` to ``rows`` rows of one shape; the added rows have no valid target."""

    def ids(self, numbers: Tensor, epoch: int) -> Tensor:
        """The ``sample_ids`` of a batch of these numbers in ``epoch``."""
        return numbers

    def targets(self, numbers: Tensor) -> int:
        """How many valid targets the samples of these numbers have."""
        return len(numbers)

    def input_tokens(self, numbers: Tensor) -> int:
        """Return the number of tokens in these samples of text, without padding."""
        batch = self.batch(numbers)
        return batch.inputs.numel() if batch.lengths is None else int(batch.lengths.sum())


@dataclass(frozen=True)
class Split:
    """The splits of a run. The test split is used only for the final metrics."""

    training: Samples
    validation: Samples
    test: Samples | None = None

    @property
    def parts(self) -> dict[str, Samples]:
        """The evaluation splits, by the names that their losses have in a summary."""
        return {"val": self.validation} | ({} if self.test is None else {"test": self.test})


def evenly_spread(count: int, limit: int | None) -> Tensor:
    """Return at most ``limit`` evenly spaced indices below ``count``; None returns all of them."""
    if limit is None or limit >= count:
        return torch.arange(count)
    return torch.arange(limit) * count // limit


def epoch_order(count: int, seed: int, epoch: int) -> Tensor:
    """The sample numbers of one epoch in a shuffled order, 1-D int64; the same on every rank."""
    return torch.randperm(count, generator=seeded_generator(f"order:{seed}:{epoch}"))


@dataclass(frozen=True)
class BatchSampler:
    """The batches of a run with ``count`` samples; ``replicas`` share the ``batch`` of each step.

    A short last batch is kept, unless a replica would get fewer than ``least`` samples of it. With
    ``fixed``, every epoch has the batches of the first epoch in a new order. With ``shards``, each
    replica has the same samples in all epochs.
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
        """The number of steps of the replica with the fewest samples."""
        count, batch = self.count // self.replicas, self.batch // self.replicas
        return count // batch + (count % batch >= self.least)

    @property
    def left_out(self) -> int:
        """The samples of an epoch that are not trained on."""
        most = self.steps_per_epoch * (self.batch // self.replicas)
        sizes = [len(range(r, self.count, self.replicas)) for r in range(self.replicas)]
        return self.count - sum(min(size, most) for size in sizes)

    def steps(self, done: int = 0) -> Iterator[tuple[int, tuple[Tensor, ...]]]:
        """Yield ``(epoch, sample numbers of each replica)`` for every step after the first
        ``done``, without end."""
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
        """Return each replica's samples in the order of an epoch; their counts differ by at most
        one."""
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
