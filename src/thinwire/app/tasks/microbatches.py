"""Divides the texts of a step among replicas and micro-batches, so that little is padding.

Everything here depends only on samples and settings, so all ranks agree without communication.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from thinwire.app.config.config import Config
from thinwire.app.tasks import shared_prefixes
from thinwire.app.tasks.base import IGNORED, Model
from thinwire.app.tasks.batches import Batch, SampleLengths, Samples, epoch_order, spaced_indices
from thinwire.app.tasks.shared_prefixes import Prefix
from thinwire.models.packing import MAX_PADDING
from thinwire.pipeline.request import SharedShape, row_lengths

T = TypeVar("T")
#: The tokens of a sample in each input of the model. An encoder-decoder has two.
Size = tuple[int, ...]
#: The rows of a micro-batch, and then its width in each input.
Shape = tuple[int, ...]

_NUM_PROBES = 256  # samples whose lengths stand for all
_NUM_STEPS = 4  # that are simulated in place of all
_NUM_LONGEST = 64  # A stage hardly holds more micro-batches at once.
_FIRST_SHARE = 4  # The micro-batches that fill a pipeline may have this fraction of the tokens.
_MIN_SAVING = 0.1  # of the positions of a step, from which prefixes are shared
#: A pass costs as much as this fraction of ``pipeline.microbatch_tokens``, besides its own tokens.
#: That is about right for the default on a CPU, and an arranged run finds the size that suits it.
_PASS_SHARE = 16
_ENOUGH = 3  # With so many micro-batches for each stage, more of them gain nothing.


class PrefixSharing(NamedTuple):
    """The prefixes that a run shares, and the share of the positions that this saves."""

    prefixes: frozenset[Prefix] = frozenset()
    saving: float = 0.0

    def __str__(self) -> str:
        shared = f"{max(map(len, self.prefixes)):,} opening tokens"
        if len(self.prefixes) > 1:
            shared = f"up to {shared}"
        return f"samples share {shared}, which saves {100 * self.saving:.0f} % of the work"


class Microbatching(NamedTuple):
    """How a replica divides its samples of a step into micro-batches.

    Attributes:
        share: The replica's samples in a step, and ``batch`` those of all replicas.
        num_microbatches: The number of micro-batches, unless they are made by ``tokens``.
        tokens: The positions up to which samples share a micro-batch, beside their prefix.
        ranks: The processes of the replica's pipeline, and ``stages`` its stages.
        packs: Whether the model computes no padding, however unlike the rows are.
        has_own_widths: Whether each micro-batch is only as wide as its longest text.
        declared_rows: The rows of a micro-batch with which the stages are declared.
        padded_rows: The size to which each batch is padded, if some edges are left to torch.
    """

    share: int
    batch: int
    num_microbatches: int
    tokens: int | None
    ranks: int
    stages: int
    packs: bool = False
    has_own_widths: bool = True
    declared_rows: int = 1
    padded_rows: int | None = None
    sharing: PrefixSharing = PrefixSharing()

    @classmethod
    def from_config(
        cls,
        config: Config,
        model: Model | None = None,
        replica: int | None = None,
        training: Samples | None = None,
    ) -> Microbatching:
        """Return the micro-batching of a replica, by default of the one with the most samples.

        Only grouping samples needs the ``model``, and sharing prefixes also the ``training`` data.
        """
        if replica is None:
            replica = config.shares.index(config.replica_batch)
        pipeline = config.pipeline
        sharing = PrefixSharing()
        if training is not None and model is not None and model.shares_prefixes:
            # The largest replica decides, so that all share the same prefixes.
            extent = estimate_run_lengths(config, training, model)
            saving = cls.from_config(config, model).estimate_prefix_saving(extent)
            if saving:
                sharing = PrefixSharing(frozenset(filter(None, extent.prefixes)), saving)
        padded_rows = None
        if config.needs_padding:
            padded_rows = config.microbatch_rows * pipeline.microbatches
        return cls(
            share=config.shares[replica],
            batch=config.train.batch,
            num_microbatches=config.num_microbatches(replica),
            tokens=pipeline.microbatch_tokens,
            ranks=config.ranks,
            stages=config.num_stages,
            packs=model is not None and model.can_pack,
            has_own_widths=config.has_own_widths,
            declared_rows=1 if pipeline.microbatch_tokens else config.microbatch_rows,
            padded_rows=padded_rows,
            sharing=sharing,
        )

    @property
    def min_samples(self) -> int:
        """The fewest samples that a batch must have, since even micro-batches can't be empty."""
        return 1 if self.has_own_widths else self.num_microbatches

    @property
    def max_samples(self) -> int:
        """The most samples that the replica may get of a step."""
        if self.tokens is None:  # More samples would make micro-batches larger.
            return self.share
        return min(2 * self.share, self.batch)

    @property
    def max_microbatches(self) -> int:
        """The most micro-batches of a step. By tokens, each sample may need its own."""
        return self.num_microbatches if self.tokens is None else self.max_samples

    def count_schedule_slots(self, filled: int | None = None) -> int:
        """Return the micro-batches of a schedule with room for ``filled`` ones, or for any step."""
        if self.tokens is None:
            return self.num_microbatches
        return round_up_microbatches(filled or self.max_microbatches, self.ranks, self.stages)

    def split_batch(self, batch: Batch, samples: Samples) -> tuple[Batch, list[Shape] | None]:
        """Return a batch of ``samples`` as it enters the pipeline, and its ``microbatch_shapes``.

        Its rows are in the order of the micro-batches, each of which holds a prefix only once.
        """
        if self.padded_rows is not None:  # torch's edges take one shape only, that of a full batch.
            return samples.pad_batch(batch, self.padded_rows), None
        if not self.has_own_widths:
            return batch, None
        if self.sharing.prefixes:
            return self._split_with_prefixes(batch)
        sizes = sample_sizes(batch)
        groups = self.group_rows(sizes)
        shapes = []
        for rows in groups:
            by_input = zip(*(sizes[row] for row in rows), strict=True)
            shapes.append((len(rows), *map(max, by_input)))
        return batch.select_rows(torch.tensor([*itertools.chain(*groups)])), shapes

    def _split_with_prefixes(self, batch: Batch) -> tuple[Batch, list[Shape]]:
        prompts = shared_prefixes.tokens_before_targets(batch)
        prefixes = shared_prefixes.match_prefixes(prompts, self.sharing.prefixes)
        groups = self.group_rows(sample_sizes(batch), prefixes)
        shared = [_shared_prefix(rows, prefixes) for rows in groups]
        batch, counts = shared_prefixes.split_off_prefixes(batch, groups, shared)
        assert batch.lengths is not None
        num_rows = [n + len(rows) for n, rows in zip(counts, groups, strict=True)]
        chunks = row_lengths(batch.lengths).split(num_rows)
        return batch, [
            SharedShape(len(lengths), int(lengths.max()), prefix_rows)
            for lengths, prefix_rows in zip(chunks, counts, strict=True)
        ]

    def group_rows(self, sizes: Sequence[Size], prefixes: Sequence[Prefix] = ()) -> list[list[int]]:
        """Return the rows of each micro-batch, with the shortest ones first and last.

        If the samples have ``prefixes``, those with equal ones are kept together.
        """
        prefixes = prefixes or [()] * len(sizes)
        ascending = sorted(range(len(sizes)), key=lambda row: (prefixes[row], sum(sizes[row])))
        groups = []
        if self.tokens is not None:
            for prefix, same_prefix in itertools.groupby(ascending, prefixes.__getitem__):
                suffixes = [(size[0] - len(prefix), *size[1:]) for size in sizes]
                groups += self._group_by_tokens([*same_prefix], suffixes, self.tokens, len(prefix))
            groups = self._split_for_overlap(groups, sizes, prefixes, self.tokens)
        else:
            # Rows of like lengths save padding. Where there is none, mixed ones even the work out.
            rows = torch.tensor(range(len(sizes)) if self.packs else ascending)
            groups = [
                chunk.tolist()
                for chunk in rows.tensor_split(min(self.num_microbatches, len(sizes)))
            ]
        groups.sort(key=lambda rows: _num_positions(rows, sizes, prefixes))
        return _put_small_at_ends(groups)

    def _split_for_overlap(
        self,
        groups: list[list[int]],
        sizes: Sequence[Size],
        prefixes: Sequence[Prefix],
        budget: int,
    ) -> list[list[int]]:
        """Halve the largest micro-batches as often as makes the step shortest.

        Each further one costs a pass, and another copy of its prefix.
        """
        # Stages in one process stand for as many processes, and must give the same result.
        depth = self.ranks if self.ranks > 1 else self.stages

        def count_positions(rows: Sequence[int]) -> int:
            return _num_positions(rows, sizes, prefixes)

        def estimate_time(division: Sequence[Sequence[int]]) -> float:
            costs = sorted(budget / _PASS_SHARE + count_positions(rows) for rows in division)
            return _estimate_step_time(_put_small_at_ends(costs), depth)

        divisions = [groups]
        while depth > 1 and len(groups) < min(_ENOUGH * depth, len(sizes)):
            largest = max(count_positions(rows) for rows in groups if len(rows) > 1)
            halved = []
            for rows in groups:
                is_large = len(rows) > 1 and 2 * count_positions(rows) > largest
                halved += _halve(rows, count_positions) if is_large else [rows]
            groups = halved
            divisions.append(groups)
        return min(divisions, key=estimate_time) if len(divisions) > 1 else groups

    def _group_by_tokens(
        self, ascending: Sequence[int], sizes: Sequence[Size], budget: int, prefix_len: int
    ) -> list[list[int]]:
        groups: list[list[int]] = [[]]
        before = 0  # the tokens of the groups that are complete
        for row in ascending:
            limit = self._limit_group(budget, before, prefix_len)
            group = [sizes[other] for other in groups[-1]]
            if group and not self._can_group([*group, sizes[row]], limit, prefix_len):
                before += sum(map(sum, group))
                groups.append([])
            groups[-1].append(row)
        return groups

    def _limit_group(self, budget: int, before: int, prefix_len: int) -> int:
        """Return the most tokens of several samples, after groups with ``before`` tokens."""
        if self.stages == 1:
            return budget
        # Half of the earlier groups run before this one, and keep the next stage busy meanwhile.
        # The other half does the same at the end of the step. A group much smaller than its prefix
        # would cost another copy of that, and be no faster.
        return min(budget, max(budget // _FIRST_SHARE, before // 2, 2 * prefix_len))

    def _can_group(self, group: Sequence[Size], limit: int, prefix_len: int) -> bool:
        """Return whether samples may share a micro-batch with a prefix of ``prefix_len`` tokens."""
        by_input = list(zip(*group, strict=True))
        if sum(map(sum, group)) > limit:
            return False
        # The tensors between the stages have a row for each sample, even if a model packs them.
        # Their padding is neither computed nor sent, and is cheaper than another copy of a prefix.
        if len(group) * sum(map(max, by_input)) > limit + prefix_len:
            return False
        return self.packs or all(
            len(group) * max(lengths) <= MAX_PADDING * sum(lengths) for lengths in by_input
        )

    def estimate_step_tokens(self, extent: SampleLengths) -> list[int]:
        """Return the tokens of each micro-batch in a typical step."""
        known = extent.lengths or (extent.usual or 1,)
        spread = [(2 * k + 1) * len(known) // (2 * self.share) for k in range(self.share)]
        mixed = [
            *itertools.chain(
                *(spread[k :: self.num_microbatches] for k in range(self.num_microbatches))
            )
        ]
        shares = self.estimate_prefix_saving(extent) > 0
        prefixes = [extent.prefixes[k] if shares else () for k in mixed]
        return self._count_positions([known[k] for k in mixed], prefixes)

    def sample_steps(self, extent: SampleLengths) -> tuple[tuple[int, ...], ...]:
        """Return the tokens of each micro-batch in some random steps, if their lengths are known.

        Stages wait longer in these than in a typical step, whose lengths are evenly spread. Empty
        micro-batches make their number one that every schedule can run.
        """
        if not extent.lengths:
            return ()
        count = _NUM_STEPS * self.share
        spread = (2 * epoch_order(count, 0, 0) + 1) * len(extent.lengths) // (2 * count)
        shares = self.estimate_prefix_saving(extent) > 0
        steps = []
        for samples in spread.view(_NUM_STEPS, -1).tolist():
            prefixes = [extent.prefixes[k] if shares else () for k in samples]
            tokens = self._count_positions([extent.lengths[k] for k in samples], prefixes)
            empty = [0] * (self.count_schedule_slots(len(tokens)) - len(tokens))
            steps.append((*tokens, *empty))
        return tuple(steps)

    def estimate_prefix_saving(self, extent: SampleLengths) -> float:
        """Return the share of the positions that shared prefixes save; 0 if it is too small."""
        if not extent.prefixes:
            return 0.0
        computed = 0
        for part in epoch_order(len(extent.lengths), 0, 0).split(self.share):
            step = part.tolist()
            lengths = [extent.lengths[k] for k in step]
            computed += sum(self._count_positions(lengths, [extent.prefixes[k] for k in step]))
        saving = (sum(extent.lengths) - computed) / sum(extent.lengths)
        return saving if saving >= _MIN_SAVING else 0.0

    def _count_positions(self, lengths: Sequence[int], prefixes: Sequence[Prefix]) -> list[int]:
        sizes = [(length,) for length in lengths]
        return [_num_positions(rows, sizes, prefixes) for rows in self.group_rows(sizes, prefixes)]

    def max_microbatch_rows(
        self, extent: SampleLengths, held: int, available: int | None = None, spreads: bool = False
    ) -> list[float]:
        """Return upper bounds for the ``held`` largest micro-batches of any step.

        They count rows of the longest sample. A step has at most the ``available`` samples.

        If only the tokens above a threshold are checkpointed, many small micro-batches keep more
        than a few large ones. With ``spreads``, all but the largest therefore share their tokens
        evenly among as many as can be held.
        """
        samples = min(self.max_samples, available or self.batch)
        rows = min(samples, -(-self.share // self.num_microbatches))
        if not extent.longest:
            return [rows] * held
        lengths = [n / extent.longest for n in _list_longest(extent, max(samples, held * rows))]
        if self.tokens is None:
            return [rows * lengths[number * rows] for number in range(held)]
        tokens = self.max_group_tokens(extent, samples) + extent.longest_prefix
        sizes: list[float] = []
        left = sum(lengths[:samples])
        while len(sizes) < held and left > 1e-9:
            sizes.append(min(left, max(tokens / extent.longest, lengths[len(sizes)])))
            left -= sizes[-1]
        if spreads and len(sizes) > 1:
            others = min(held, samples) - 1
            sizes[1:] = [sum(sizes[1:]) / others] * others
        return sizes

    def max_group_tokens(self, extent: SampleLengths, samples: int) -> int:
        """Return the most tokens that several of a step's samples share, without their prefix."""
        assert self.tokens is not None
        if not self.packs:  # The model may have a second input, which the lengths leave out.
            return self.tokens
        # At most all other samples come before a group of two.
        before = sum(_list_longest(extent, max(samples - 2, 0)))
        return self._limit_group(self.tokens, before, extent.longest_prefix)


def _put_small_at_ends(ascending: list[T]) -> list[T]:
    return ascending[::2] + ascending[1::2][::-1]


def _halve(rows: list[int], count: Callable[[Sequence[int]], int]) -> list[list[int]]:
    """Cut ascending rows where the larger part is smallest, so that like lengths stay together."""
    cut = min(range(1, len(rows)), key=lambda k: max(count(rows[:k]), count(rows[k:])))
    return [rows[:cut], rows[cut:]]


def _estimate_step_time(costs: Sequence[float], stages: int) -> float:
    """Return when equal stages are done with micro-batches that have these ``costs`` in each.

    A forward and a backward pass count alike, links take no time, and stages run ahead freely.
    """
    free_at = [0.0] * stages
    turned_at = []  # when the last stage has sent each gradient
    for cost in costs:
        now = 0.0
        for stage in range(stages):
            passes = 2 if stage == stages - 1 else 1
            now = max(now, free_at[stage]) + passes * cost
            free_at[stage] = now
        turned_at.append(now)
    for cost, start in zip(costs, turned_at, strict=True):
        now = start
        for stage in reversed(range(stages - 1)):
            now = max(now, free_at[stage]) + cost
            free_at[stage] = now
    return free_at[0]


def _list_longest(extent: SampleLengths, count: int) -> list[int]:
    """Return upper bounds for the lengths of the ``count`` longest samples."""
    known = [min(length, extent.longest) for length in extent.largest] or [extent.longest]
    return (known + known[-1:] * count)[:count]


def _shared_prefix(rows: Sequence[int], prefixes: Sequence[Prefix]) -> Prefix:
    """Return the prefix of a micro-batch, which has one if all its samples have the same."""
    first = prefixes[rows[0]]
    return first if all(prefixes[row] == first for row in rows) else ()


def _num_positions(rows: Sequence[int], sizes: Sequence[Size], prefixes: Sequence[Prefix]) -> int:
    """Return the number of positions that a micro-batch computes."""
    saved = (len(rows) - 1) * len(_shared_prefix(rows, prefixes))
    return sum(sum(sizes[row]) for row in rows) - saved


def sample_sizes(batch: Batch) -> list[Size]:
    """Return the size of each sample in a batch of texts."""
    if batch.lengths is None:
        return [(batch.inputs.shape[1],)] * len(batch.inputs)
    columns = [row_lengths(batch.lengths).tolist()]
    if batch.decoder_lengths is not None:
        columns.append(batch.decoder_lengths.tolist())
    return list(zip(*columns, strict=True))


def make_filler_batch(samples: Samples) -> Batch:
    """Return a batch without a target, for a replica that gets none of an epoch's last samples."""
    batch = samples.get_batch(torch.tensor([0]))
    length = torch.tensor([1])
    return dataclasses.replace(
        batch,
        target=torch.full_like(batch.target, IGNORED),
        sample_ids=torch.tensor([len(samples)]),  # No link takes it for a real sample.
        lengths=length,
        decoder_lengths=None if batch.decoder_lengths is None else length,
    )


def divide_among_replicas(config: Config, samples: Samples, indices: Tensor) -> list[Tensor]:
    """Divide the samples of a step among the replicas, with tokens in proportion to their shares.

    Each sample, from the longest on, goes to the replica that would be done with it first.
    """
    shares = config.shares
    limits = [Microbatching.from_config(config, replica=k).max_samples for k in range(len(shares))]
    tokens = [sum(size) for size in sample_sizes(samples.get_batch(indices))]
    loads = [0] * len(shares)
    assigned: list[list[int]] = [[] for _ in shares]
    for row in sorted(range(len(tokens)), key=tokens.__getitem__, reverse=True):
        _, replica = min(
            ((loads[other] + tokens[row]) / share, other)
            for other, share in enumerate(shares)
            if len(assigned[other]) < limits[other]
        )
        loads[replica] += tokens[row]
        assigned[replica].append(row)
    return [indices[sorted(rows)] for rows in assigned]


def round_up_microbatches(count: int, ranks: int, stages: int) -> int:
    """Return a number of micro-batches, at least ``count``, that every schedule can run."""
    return -(-max(count, stages) // ranks) * ranks


def estimate_run_lengths(
    config: Config, samples: Samples, model: Model | None = None
) -> SampleLengths:
    """Return the size of the samples as a run computes them.

    Their prefixes are looked for only if a ``model`` is given that can share them.
    """
    if model is not None:
        samples = samples.suit_model(model)
    extent = samples.estimate_sample_lengths(config.replica_batch)
    if not config.has_own_widths or not extent.longest:
        return extent
    indices = spaced_indices(len(samples), _NUM_PROBES)
    # At equal distances, they might all be of one of several kinds of samples that take turns.
    indices += epoch_order(len(indices), 0, 0) % (len(samples) // len(indices))
    batches = [samples.get_batch(chunk) for chunk in indices.split(_NUM_PROBES // 8)]
    lengths = [size[0] for batch in batches for size in sample_sizes(batch)]
    if model is not None and model.shares_prefixes:
        texts = [text for batch in batches for text in shared_prefixes.tokens_before_targets(batch)]
        common = shared_prefixes.choose_prefixes(texts, config.replica_batch)
        if config.pipeline.microbatch_tokens is None:
            common = common[:1]  # A given number of micro-batches has to mix all samples.
        prefixes = shared_prefixes.match_prefixes(texts, common)
        if sum(map(len, prefixes)) >= _MIN_SAVING * sum(lengths):
            order = sorted(range(len(texts)), key=lengths.__getitem__)
            extent = extent._replace(prefixes=tuple(prefixes[k] for k in order))
    return extent._replace(
        usual=round(sum(lengths) / len(lengths)),
        valid=1.0,
        trained=min(1.0, extent.trained / extent.valid),
        lengths=tuple(sorted(lengths)),
        largest=samples.longest_lengths(_NUM_LONGEST),
    )


def make_timing_setup(config: Config, model: Model, extent: SampleLengths) -> tuple[Config, Model]:
    """Return settings and a model whose equal micro-batches approximate a typical step."""
    microbatching = Microbatching.from_config(config, model)
    if microbatching.tokens is not None:
        count = len(microbatching.estimate_step_tokens(extent))
        # Whole samples are timed, so the number must suit them and the schedule.
        rows = max(1, config.replica_batch // count)
        count = microbatching.count_schedule_slots(-(-config.replica_batch // rows))
        pipeline = dataclasses.replace(config.pipeline, microbatches=count)
        config = dataclasses.replace(config.draft(), pipeline=pipeline)
    return config, model.copy_for_length(extent.usual)
