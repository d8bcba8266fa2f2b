"""Batches of samples of any kind: their order, and the keys under which schemes cache them.

Everything here depends only on counts and seeds, so all ranks compute the same batches without
communication.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from thinwire.app.config.config import Config
from thinwire.app.tasks.limits import IGNORED, sample_limits
from thinwire.models.initial_weights import seeded_generator
from thinwire.pipeline.request import row_lengths

_PROBE_ROWS = 32  # samples at a time, to find their size


@dataclass(frozen=True)
class Batch:
    """A batch of samples.

    Attributes:
        inputs: The input of the first stage, ``[rows, …]``.
        target: The targets, int64 ``[rows, …]``.
        sample_ids: The argument of ``tw.Pipeline.step``.
        lengths: The argument of ``tw.Pipeline.step``.
        decoder_inputs: The second text of an encoder-decoder model, int64 ``[rows, …]``.
        decoder_lengths: The valid positions in each row of ``decoder_inputs``.
        extras: Further tensors for the objective by name, each ``[rows, …]``.
    """

    inputs: Tensor
    target: Tensor
    sample_ids: Tensor
    lengths: Tensor | None  # None: all positions of all rows
    decoder_inputs: Tensor | None = None
    decoder_lengths: Tensor | None = None
    extras: Mapping[str, Tensor] = dataclasses.field(default_factory=dict)

    def select_rows(self, rows: Tensor) -> Batch:
        """Return the batch with these rows, in their order."""
        tensors: dict[str, Any] = {
            name: x[rows] for name, x in vars(self).items() if isinstance(x, Tensor)
        }
        return Batch(**tensors, extras={name: x[rows] for name, x in self.extras.items()})

    def model_inputs(self, device: torch.device | None = None) -> tuple[Tensor, ...]:
        """Return the inputs of the first stage."""
        tensors = (self.inputs, self.decoder_inputs)
        return tuple(x.to(device) for x in tensors if x is not None)

    @property
    def num_tokens(self) -> int:
        """The number of positions that are no padding."""
        return self.inputs.numel() if self.lengths is None else int(row_lengths(self.lengths).sum())

    @property
    def context(self) -> dict[str, Tensor]:
        """The tensors that both ends of a link may use for prediction."""
        tokens = {} if self.inputs.is_floating_point() else {"token": self.inputs}
        return {**tokens, "target": self.target}


class SampleLengths(NamedTuple):
    """The size of samples of text; for other samples, both widths are 0.

    Attributes:
        longest: The width of the widest batch, which decides the memory.
        usual: The mean width of a batch, which decides the time.
        valid: The share of the positions that are no padding.
        trained: The share of the positions that have a target.
        most_trained: The same for the sample that has the most targets.
        lengths: The tokens of evenly spread samples in ascending order, if each micro-batch has
            its own width.
        largest: The tokens of the longest samples in descending order, if they are known.
        prefixes: The tokens that each sample of ``lengths`` can share with others, if any.
        branches: The most branches that a sample has for each of its tokens.
        spread: How many times its tokens a sample has if each of its texts is computed on its
            own, padded to the longest.
    """

    longest: int = 0
    usual: int = 0
    valid: float = 1.0
    trained: float = 1.0
    most_trained: float = 1.0
    lengths: tuple[int, ...] = ()
    largest: tuple[int, ...] = ()
    prefixes: tuple[tuple[int, ...], ...] = ()
    branches: float = 0.0
    spread: float = 1.0

    @property
    def longest_prefix(self) -> int:
        return max(map(len, self.prefixes), default=0)


@dataclass(frozen=True)
class Pool:
    """Some consecutive samples or records, ``count`` in all, of which an epoch takes ``drawn``."""

    count: int
    drawn: int

    @property
    def key(self) -> bytes:
        """The bytes that stand for the pool in the digest of a run's data."""
        return f"{self.drawn}/{self.count}".encode()

    def rescale(self, count: int) -> Pool:
        """Return the pool that gives the same share of ``count`` samples, and at least one."""
        return Pool(count, min(count, max(1, round(self.drawn * count / self.count))))


@dataclass(frozen=True)
class Rotation:
    """The samples that each epoch of a mix takes: all ``fixed`` ones, and some of each pool.

    The pools follow the fixed samples. Each is gone through in a circle, so after any number of
    epochs its samples have been taken equally often, within one.

    Attributes:
        limit: The most samples of an epoch. If it leaves some out, all epochs take the same.
        epochs: The number of epochs that the run begins.
    """

    fixed: int
    pools: Sequence[Pool]
    limit: int | None = None
    epochs: int = 1

    @property
    def _unlimited_size(self) -> int:
        return self.fixed + sum(pool.drawn for pool in self.pools)

    @property
    def epoch_size(self) -> int:
        """The number of samples in each epoch."""
        return min(self._unlimited_size, self.limit or self._unlimited_size)

    @property
    def num_visited(self) -> int:
        """The number of different samples in all epochs."""
        if self.epoch_size < self._unlimited_size:
            return self.epoch_size
        return self.fixed + sum(min(pool.count, self.epochs * pool.drawn) for pool in self.pools)

    def list_samples(self, epoch: int) -> Tensor:
        """Return the numbers of an epoch's samples, 1-D int64."""
        if self.epoch_size < self._unlimited_size:
            epoch = 0
        parts = [torch.arange(self.fixed)]
        first = self.fixed
        for number, pool in enumerate(self.pools):
            # The circle is shuffled, since a file may be sorted by topic or by class.
            circle = torch.randperm(pool.count, generator=seeded_generator(f"pool:{number}"))
            turn = epoch * pool.drawn + torch.arange(pool.drawn)
            parts.append(first + circle[turn % pool.count])
            first += pool.count
        return torch.cat(parts)[spaced_indices(self._unlimited_size, self.limit)]


def rotate_pools(config: Config, count: int, pools: Sequence[Pool]) -> Rotation:
    """Return the rotation of a run with ``count`` training samples, which end with ``pools``."""
    fixed = count - sum(pool.count for pool in pools)
    rotation = Rotation(fixed, pools, sample_limits(config)[0], config.train.epochs)
    if config.train.steps is None:
        return rotation
    epoch_steps = -(-rotation.epoch_size // config.train.batch)
    return dataclasses.replace(rotation, epochs=-(-config.train.steps // epoch_steps))


class RowLayout(Protocol):
    """The attributes of a ``Model`` that decide which rows its stages take."""

    shares_prompts: bool


class Samples(ABC):
    """A data set whose samples are numbered from 0."""

    #: The number of variants of each sample that recur in turn. With 0, no variant recurs.
    variants: int = 1
    #: Chooses the samples of each epoch, unless every epoch takes all.
    rotation: Rotation | None = None
    #: Whether the samples are in a random order already, in which the first epoch takes them.
    is_shuffled: bool = False

    @abstractmethod
    def __len__(self) -> int: ...

    @property
    def epoch_size(self) -> int:
        """The number of samples that an epoch takes."""
        return len(self) if self.rotation is None else self.rotation.epoch_size

    @property
    def num_visited(self) -> int:
        """The number of different samples that all epochs take, and that a link may cache."""
        return len(self) if self.rotation is None else self.rotation.num_visited

    @abstractmethod
    def get_batch(self, indices: Tensor, epoch: int = 0) -> Batch:
        """Return the samples at ``indices`` (1-D int64), as they are in ``epoch``."""

    @abstractmethod
    def pad_batch(self, batch: Batch, rows: int) -> Batch:
        """Pad ``batch`` to ``rows`` rows of one shape; the added rows have no valid target."""

    def suit_model(self, model: RowLayout) -> Samples:
        """Return the same samples, in the rows that the stages of ``model`` take."""
        return self

    def max_width(self) -> int:
        """Return the width of the widest batch of texts, or 0 for other samples."""
        inputs = self.get_batch(spaced_indices(len(self), _PROBE_ROWS)).inputs
        return 0 if inputs.is_floating_point() else inputs.shape[1]

    def longest_lengths(self, count: int) -> tuple[int, ...]:
        """Return the tokens of the ``count`` longest samples, or nothing if they are not known."""
        return ()

    def estimate_sample_lengths(self, batch_size: int) -> SampleLengths:
        """Estimate the size of the samples from a few batches."""
        if not len(self) or not (longest := self.max_width()):
            return SampleLengths()
        rows = min(batch_size, _PROBE_ROWS)
        probes = [*map(self.get_batch, spaced_indices(len(self), 8 * rows).split(rows))]
        positions = sum(probe.inputs.numel() for probe in probes)
        valid = sum(probe.num_tokens for probe in probes)
        counts = [(x.target != IGNORED).reshape(len(x.target), -1).sum(1) for x in probes]
        targets, width = torch.cat(counts), positions / sum(map(len, counts))
        peak = int(targets.max()) / max(probe.inputs.shape[1] for probe in probes)
        trained = int(targets.sum()) / positions
        return SampleLengths(longest, round(width), valid / positions, trained, peak)

    def sample_ids(self, indices: Tensor, epoch: int) -> Tensor:
        """Return the ids under which links cache the samples at ``indices`` in ``epoch``."""
        return indices

    def count_targets(self, indices: Tensor) -> int:
        """Return the number of valid targets in the samples at ``indices``."""
        return len(indices)

    def count_tokens(self, indices: Tensor) -> int:
        """Return the number of tokens in these samples of text, without padding."""
        return self.get_batch(indices).num_tokens


@dataclass(frozen=True)
class Splits:
    """The splits of a run. The test split is used only for the final metrics."""

    training: Samples
    validation: Samples
    test: Samples | None = None

    def suit_model(self, model: RowLayout) -> Splits:
        """Return the splits with the rows that the stages of ``model`` take."""
        test = None if self.test is None else self.test.suit_model(model)
        return Splits(self.training.suit_model(model), self.validation.suit_model(model), test)

    @property
    def eval_splits(self) -> dict[str, Samples]:
        """The evaluation splits, by the names that their losses have in a summary."""
        return {"val": self.validation} | ({} if self.test is None else {"test": self.test})


def spaced_indices(count: int, limit: int | None) -> Tensor:
    """Return at most ``limit`` evenly spaced indices below ``count``; None returns all of them."""
    if limit is None or limit >= count:
        return torch.arange(count)
    return torch.arange(limit) * count // limit


def epoch_order(count: int, seed: int, epoch: int) -> Tensor:
    """Return the shuffled sample indices of an epoch, 1-D int64; the same on every rank."""
    return torch.randperm(count, generator=seeded_generator(f"order:{seed}:{epoch}"))


@dataclass(frozen=True)
class BatchSampler:
    """Chooses the samples of each step, and divides them among the replicas.

    Attributes:
        count: The number of samples in an epoch.
        batch: The samples of a step, in all replicas together.
        min_last_batch: A short last batch is dropped if a replica would get fewer samples of it.
            This may be a number for each replica. With 0, the batch is always kept.
        fixed: Whether every epoch has the batches of the first epoch in a new order.
        shards: Whether each replica has the same samples in all epochs.
        shares: The samples of a step in each replica, if they are not equal.
        local_counts: The samples of each replica, if they have separate data. An epoch then lasts
            until all have seen theirs, and a replica that finishes earlier begins again.
        source: The sampler of other replicas, whose batches are taken and only divided anew.
        rotations: The ``rotation`` of each replica's samples, if any has one.
        is_shuffled: The attribute of the samples. A run of more steps, which has more of these
            samples, then begins with the same batches.
    """

    count: int
    batch: int
    min_last_batch: int | Sequence[int]
    seed: int = 0
    fixed: bool = False
    replicas: int = 1
    shards: bool = True
    shares: Sequence[int] = ()
    local_counts: Sequence[int] = ()
    source: BatchSampler | None = None
    rotations: Sequence[Rotation | None] = ()
    is_shuffled: bool = False

    @functools.cached_property
    def _shares(self) -> Tensor:
        return torch.tensor(self.shares or [self.batch // self.replicas] * self.replicas)

    @functools.cached_property
    def _sample_replicas(self) -> Tensor:
        """The replica of each place in an order of the samples. Replicas take turns, each as often
        as its share is large, so that they share a short last batch in the same proportion."""
        shares = self._shares.tolist()
        turns = [(torch.arange(min(n, self.count)).double() + 0.5) / n for n in shares]
        owners = torch.repeat_interleave(torch.tensor([*map(len, turns)]))
        owners = owners[torch.cat(turns).argsort(stable=True)]
        return owners[torch.arange(self.count) % max(1, len(owners))]

    @functools.cached_property
    def counts(self) -> Tensor:
        """The number of samples that each replica has."""
        if self.local_counts:
            return torch.tensor(self.local_counts)
        return self._sample_replicas.bincount(minlength=self.replicas)

    @functools.cached_property
    def steps_per_epoch(self) -> int:
        """The number of steps of the replica that has the fewest, unless all samples are kept."""
        if self.source is not None:
            return self.source.steps_per_epoch
        counts, shares = self.counts, self._shares
        if self.local_counts or self.min_last_batch == 0:
            return int((-(-counts // shares)).max())
        keeps_last = counts % shares >= torch.tensor(self.min_last_batch)
        return int((counts // shares + keeps_last).min())

    @property
    def num_dropped(self) -> int:
        """The samples of an epoch that are not trained on."""
        if self.source is not None:
            return self.source.num_dropped
        return int((self.counts - self.steps_per_epoch * self._shares).clamp(min=0).sum())

    def iter_steps(self, done: int = 0) -> Iterator[tuple[int, tuple[Tensor, ...]]]:
        """Yield ``(epoch, sample numbers of each replica)`` for every step after the first
        ``done``, without end."""
        if self.source is not None:
            for epoch, drawn in self.source.iter_steps(done):
                indices = torch.cat(drawn)
                owners = self._sample_replicas[: len(indices)]
                yield epoch, tuple(indices[owners == replica] for replica in range(self.replicas))
        steps, sizes = self.steps_per_epoch, self._shares.tolist()
        epoch, skipped = divmod(done, steps)
        while True:
            places = self._replica_orders(0 if self.fixed else epoch)
            for replica, rotation in enumerate(self.rotations):
                if rotation is not None:
                    places[replica] = rotation.list_samples(epoch)[places[replica]]
            orders = [*zip(places, sizes, strict=True)]
            slots: Sequence[int] = range(steps)
            if self.fixed and epoch:
                slots = epoch_order(steps, self.seed, epoch).tolist()
            for slot in slots[skipped:]:
                yield epoch, tuple(order[slot * size : (slot + 1) * size] for order, size in orders)
            epoch, skipped = epoch + 1, 0

    def _replica_orders(self, epoch: int) -> list[Tensor]:
        """Return the order in which each replica takes its part of an epoch's samples."""
        if self.local_counts:
            offsets = (torch.arange(self.steps_per_epoch * n) for n in self._shares.tolist())
            pairs = zip(self.local_counts, offsets, strict=True)
            return [epoch_order(count, self.seed, epoch)[x % count] for count, x in pairs]
        is_sharded = self.replicas > 1 and self.shards
        if self.is_shuffled and (is_sharded or not epoch):
            order = torch.arange(self.count)
        else:
            order = epoch_order(self.count, self.seed, -1 if is_sharded else epoch)
        shards = [order[self._sample_replicas == replica] for replica in range(self.replicas)]
        if not is_sharded or (self.is_shuffled and not epoch):
            return shards
        return [shard[epoch_order(len(shard), self.seed, epoch)] for shard in shards]


def share_among_present(
    drawn: Sequence[Tensor], shares: Sequence[int], members: Sequence[int]
) -> dict[int, Tensor]:
    """Return the samples of a step by replica, if only the ``members`` are present.

    Each keeps those that were ``drawn`` for it, which its links may have cached, and takes some of
    the absent replicas' samples, in proportion to its share.
    """
    present = sorted(members)
    orphans = torch.cat([x for replica, x in enumerate(drawn) if replica not in present])
    *ends, total = itertools.accumulate(shares[replica] for replica in present)
    taken = orphans.tensor_split([len(orphans) * end // total for end in ends])
    return {k: torch.cat([drawn[k], x]) for k, x in zip(present, taken, strict=True)}


def iter_eval_batches(
    samples: Samples, batch_size: int, microbatches: int, before: int = 0, after: int = 0
) -> Iterator[Batch]:
    """Yield the samples in order, except those that other replicas take ``before`` and ``after``
    each batch.

    A last batch too small for the micro-batches is filled with copies that have no valid target.
    """
    for first in range(before, len(samples), before + batch_size + after):
        indices = torch.arange(first, min(first + batch_size, len(samples)))
        padded = torch.cat([indices, indices[-1:].expand(max(0, microbatches - len(indices)))])
        batch = samples.get_batch(padded)
        batch.target[len(indices) :] = IGNORED
        yield batch
