"""The workload of a run: the compute time, memory and message sizes of each block of its model."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

import thinwire as tw
from thinwire.app.config.config import KINDS, SEQ2SEQ, Config, ParallelConfig
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.measure.coding import CodingCost, measure_coding
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.choosing import build_sampler, choose_exchange
from thinwire.app.planning.simulation.costs import EdgeCost, MessageCost
from thinwire.app.tasks.base import (
    ActivationBytes,
    Data,
    MicrobatchSpec,
    Model,
    SideTensor,
    find_row_tie,
)
from thinwire.app.tasks.batches import SampleLengths
from thinwire.app.tasks.microbatches import estimate_run_lengths
from thinwire.app.tasks.registry import task_of
from thinwire.data_parallel.reducer import DEFAULT
from thinwire.models.tracing.metering import measure
from thinwire.schemes.base import STEADY_VISIT

_TIMED_VALUES = 1 << 18  # values on which a codec is timed


class BlockTiming(NamedTuple):
    """The seconds of a block on a device.

    Attributes:
        fixed: The forward and the backward pass of any micro-batch.
        sample: What each sample in it adds to them.
        update: The optimizer's step.
    """

    fixed: tuple[float, float]
    sample: tuple[float, float]
    update: float = 0.0

    def scale(self, factor: float) -> BlockTiming:
        """Return the times of a block that takes ``factor`` times as long."""
        return BlockTiming(
            (self.fixed[0] * factor, self.fixed[1] * factor),
            (self.sample[0] * factor, self.sample[1] * factor),
            self.update * factor,
        )

    @staticmethod
    def transpose(timings: Sequence[BlockTiming]) -> list[tuple[float, ...]]:
        """Return, for each of the five numbers of a timing, its values in all ``timings``."""
        rows = [(*timing.fixed, *timing.sample, timing.update) for timing in timings]
        return list(zip(*rows, strict=True))

    @staticmethod
    def average(timings: Sequence[BlockTiming]) -> BlockTiming:
        """Return the mean of several timings of a block."""
        means = [statistics.fmean(column) for column in BlockTiming.transpose(timings)]
        return BlockTiming((means[0], means[1]), (means[2], means[3]), means[4])


class CodingTimes(NamedTuple):
    """A plan's seconds on one machine: the coding of one sample, and the overhead of a step."""

    encode_forward: float
    decode_forward: float
    encode_backward: float
    decode_backward: float
    overhead: float


class BlockWork(NamedTuple):
    """One block of the model. The first includes the embedding, and the last the head.

    Attributes:
        parameters: The number of its trainable parameters.
        weights: The bytes of all its weights.
        shape: The shape of its output for a sample of the usual length.
        activations: Returns the memory of a micro-batch.
        has_gradients: Whether its output has a gradient.
        tables: The bytes of those weights that are frozen tables, and may stay in RAM.
    """

    parameters: int
    weights: int
    shape: tuple[int, ...]
    activations: Callable[[MicrobatchSpec], ActivationBytes]
    has_gradients: bool = True
    tables: int = 0


@dataclass(frozen=True)
class ModelWorkload:
    """The workload of a run.

    Attributes:
        first_steps: The steps of the first epoch, in which every sample is new.
        ties: The shapes of the trainable parameters that the first and the last block share.
        shared: The bytes of all weights that they share.
        state: The optimizer's bytes for a parameter.
        least_rows: The minimum number of samples in a micro-batch.
        can_recompute: Whether the model has activation checkpointing.
        by_tokens: Whether micro-batches are made by their tokens, unless their number is fixed.
        packs: Whether texts can share a row.
        recomputes_by_size: Whether activation checkpointing can depend on a micro-batch's tokens.
        tables: The bytes that a process with all blocks may keep in RAM; a tied head may not.
        embedding: The one of ``ties`` that the last block owns, and whose rows the first borrows.
        forward_passes: See ``Model``, as for ``side_tensor`` and ``constant_bytes``.
        sample_noun: See ``Task``.
        has_images: Whether the samples have images, which only the first machine can read.
        first_blocks: The least number of blocks in the first stage.
        exchange: The default exchange of the replicas' gradients.
    """

    blocks: Sequence[BlockWork]
    batch: int
    steps: int
    first_steps: int
    ties: Sequence[tuple[int, ...]] = ()
    shared: int = 0
    extent: SampleLengths = SampleLengths()  # noqa: RUF009  a tuple
    state: float = 8.0
    least_rows: int = 1
    can_recompute: bool = False
    by_tokens: bool = False
    packs: bool = False
    recomputes_by_size: bool = False
    tables: int = 0
    embedding: tuple[int, ...] | None = None
    forward_passes: int = 1
    side_tensor: SideTensor | None = None
    constant_bytes: int = 0
    sample_noun: str = "sample"
    has_images: bool = False
    first_blocks: int = 1
    exchange: str = DEFAULT

    @property
    def parameters(self) -> int:
        """The number of trainable parameters in the whole model."""
        return sum(block.parameters for block in self.blocks) - sum(map(math.prod, self.ties))

    @property
    def checkpoint_bytes(self) -> float:
        """The bytes of one checkpoint."""
        return (4 + self.state) * self.parameters + self.constant_bytes


def make_per_block_config(config: Config) -> Config:
    """Return the settings of one replica with a stage for each block, without checkpointing."""
    pipeline = dataclasses.replace(
        config.pipeline, stages=task_of(config).count_blocks(config), cuts=None, microbatches=1
    )
    train = dataclasses.replace(config.train, recompute=False, offload=False, recompute_above=None)
    train = dataclasses.replace(train, offload_embeddings=False)
    return dataclasses.replace(
        config.draft(), train=train, parallel=ParallelConfig(), pipeline=pipeline
    )


def estimate_work(config: Config, data: Data) -> tuple[ModelWorkload, Model]:
    """Return the workload of the settings of ``make_per_block_config``, and their model."""
    task = task_of(config)
    train = config.train
    samples = task.build_splits(config, data).training
    model = task.build_model(config, data)
    epoch = max(build_sampler(config, task, samples).steps_per_epoch, 1)
    extent = estimate_run_lengths(config, samples, model)
    blocks = [_estimate_block(config, model, index, extent) for index in range(config.num_stages)]
    whole = model.estimate_weight_size(range(config.num_stages))
    ties = [tie.shape for tie in model.ties]
    row_tie = find_row_tie(config, model.ties)
    work = ModelWorkload(
        blocks,
        train.batch,
        train.steps or train.epochs * epoch,
        epoch,
        ties,
        sum(b.weights for b in blocks) - whole[0] if whole else 4 * sum(map(math.prod, ties)),
        extent,
        memory.optimizer_bytes(config),
        task.min_rows,
        can_recompute=whole is not None,
        by_tokens=config.pipeline.microbatch_tokens is not None,
        packs=model.can_pack,
        recomputes_by_size=bool(extent.lengths) and KINDS[config.model.kind] != SEQ2SEQ,
        tables=model.estimate_table_size(range(config.num_stages)),
        embedding=None if row_tie is None else row_tie.shape,
        forward_passes=model.forward_passes,
        side_tensor=model.side_tensor,
        constant_bytes=model.constant_bytes,
        sample_noun=task.sample_noun,
        has_images=data.images is not None,
        first_blocks=data.first_blocks,
        exchange=choose_exchange(config),
    )
    return work, model


def example_inputs(
    model: Model, index: int, stages: int, rows: int, device: torch.device
) -> list[Tensor]:
    """Return arbitrary inputs for a stage; they vary, so that routers choose all experts."""
    examples = (x.expand(rows, *x.shape[1:]) for x in model.meta_stage_io(index, stages, 1)[0])
    return [
        torch.randn(x.shape).to(device, x.dtype).requires_grad_(x.requires_grad)
        if x.is_floating_point()
        else torch.zeros(x.shape, dtype=x.dtype, device=device)
        for x in examples
    ]


def _estimate_block(config: Config, model: Model, index: int, extent: SampleLengths) -> BlockWork:
    usual = model.copy_for_length(extent.longest)
    is_last = index == config.num_stages - 1
    shape = () if is_last else tuple(usual.meta_boundary(index, 1).shape[1:])
    if shape[:1] == (extent.longest,):
        shape = (extent.usual, *shape[1:])
    has_gradients = is_last or usual.has_gradients(index)
    sizes = model.estimate_weight_size([index])
    if sizes is not None:

        def estimate(load: MicrobatchSpec) -> ActivationBytes:
            # The blocks of a stage are added up, and compute its per-layer embeddings only once.
            return model.estimate_activations(index, load._replace(repeats_embeddings=is_last))

        tables = model.estimate_table_size([index])
        return BlockWork(sizes[1], sizes[0], shape, estimate, has_gradients, tables)
    # This kind of model has no estimate of its memory, so the block is run and measured.
    cpu = torch.device("cpu")
    stage = model.build_dummy_stage(index, cpu)
    inputs = example_inputs(model, index, config.num_stages, 2, cpu)  # BatchNorm needs two rows.
    saved = measure(stage, stage.parameters(), *inputs)[1].kept / 2
    return BlockWork(
        sum(p.numel() for p in stage.parameters() if p.requires_grad),
        sum(x.nbytes for x in (*stage.parameters(), *stage.buffers())),
        shape,
        lambda load: ActivationBytes(
            load.rows * saved, 4 * load.rows * math.prod(shape), load.rows * saved
        ),
        has_gradients,
    )


class PlanCosts:
    """The coding costs of plans, each measured once.

    ``group`` is a process group of this rank alone, if torch.distributed is initialized.

    Attributes:
        site_times: The times of a plan at each site. A plan that is missing here takes as long
            everywhere as on this machine.
    """

    def __init__(self, work: ModelWorkload, group: Any = None) -> None:
        self._work = work
        self._group = group
        self.site_times: dict[tuple[str, str], Sequence[CodingTimes]] = {}
        self._costs: dict[tuple[str, str], tuple[CodingCost, int]] = {}
        self._sides: dict[tuple[str, str], tuple[int, tuple[str, str]]] = {}

    def _measure_plan(self, plan: tuple[str, str]) -> tuple[CodingCost, int]:
        """Return the cost of a plan for one sample, and the number of values in that."""
        plan = budgets.pair_to_time(plan)
        if plan not in self._costs:
            length, *rest = self._work.blocks[0].shape
            shape = min(length, max(1, _TIMED_VALUES // math.prod(rest))), *rest
            self._costs[plan] = measure_coding(*plan, (1, *shape), 2, self._group), math.prod(shape)
        return self._costs[plan]

    def list_plans_to_time(self, plan: tuple[str, str]) -> list[tuple[str, str]]:
        """Return the plan that is timed for ``plan``, and then that for any side tensor."""
        timed = budgets.pair_to_time(plan)
        side = self._work.side_tensor
        return [timed] if side is None else [timed, (side.choose_spec(timed[0]), "raw")]

    def local_coding_times(self, plan: tuple[str, str]) -> CodingTimes:
        """Return the times of a plan on this machine."""
        cost, _ = self._measure_plan(plan)
        forward = cost.edge.forward
        backward = cost.edge.backward
        assert backward is not None
        return CodingTimes(
            forward.encode, forward.decode, backward.encode, backward.decode, cost.overhead
        )

    def _times_at_site(self, plan: tuple[str, str], site: int) -> CodingTimes:
        plan = budgets.pair_to_time(plan)
        if plan in self.site_times:
            return self.site_times[plan][site]
        return self.local_coding_times(plan)

    def build_edge_cost(
        self,
        plan: tuple[str, str],
        cut: int,
        rows: float,
        first: bool,
        ends: Sequence[int] = (0, 0),
        cached: float = 1.0,
    ) -> EdgeCost:
        """Return the messages after ``cut`` blocks, for micro-batches of ``rows`` samples.

        The samples are new if ``first`` is true. ``ends`` are the sites before and after the cut.
        The share ``cached`` of the samples has references, and the others stay new.
        """
        block = self._work.blocks[cut - 1]
        values = rows * math.prod(block.shape)
        has_side = self._work.side_tensor is not None and block.has_gradients
        if plan[0] == "off":
            gradient = MessageCost(4 * values) if block.has_gradients else None
            tensors = 2 if has_side else 1
            return EdgeCost(MessageCost(4 * values * tensors), gradient, is_managed=False)
        cost, measured = self._measure_plan(plan)
        assert cost.edge.backward is not None
        upper, lower = (self._times_at_site(plan, site) for site in ends)
        forward = MessageCost(cost.edge.forward.nbytes, upper.encode_forward, lower.decode_forward)
        backward = MessageCost(
            cost.edge.backward.nbytes, lower.encode_backward, upper.decode_backward
        )
        scheme = tw.scheme(plan[0])
        if budgets.pair_to_time(plan) != plan:  # A budget spends the bytes that it has.
            forward_bytes, backward_bytes = (
                tw.scheme(x).nbytes_at(STEADY_VISIT, measured) for x in plan
            )
            forward = dataclasses.replace(forward, nbytes=float(forward_bytes))
            backward = dataclasses.replace(backward, nbytes=float(backward_bytes))
        if first and scheme.has_first:
            forward = dataclasses.replace(forward, nbytes=float(scheme.nbytes_at(0, measured)))
        elif scheme.has_first:  # Second visits may take more than the later ones, which were timed.
            extra = scheme.nbytes_at(1, measured) - scheme.nbytes_at(STEADY_VISIT, measured)
            epochs = max(1, self._work.steps / self._work.first_steps - 1)
            nbytes = cached * (forward.nbytes + extra / epochs)
            nbytes += (1 - cached) * scheme.nbytes_at(0, measured)
            forward = dataclasses.replace(forward, nbytes=nbytes)
        if has_side:
            forward += self._estimate_side_message(plan, measured, ends)
        share = values * self._work.extent.valid / measured
        backward_share = share if block.has_gradients else 0.0
        return EdgeCost(
            _scale_message_cost(forward, share), _scale_message_cost(backward, backward_share)
        )

    def _estimate_side_message(
        self, plan: tuple[str, str], values: int, ends: Sequence[int]
    ) -> MessageCost:
        """Return what the side tensor adds to a message with the ``values`` that are timed."""
        if plan not in self._sides:
            assert self._work.side_tensor is not None
            spec = self._work.side_tensor.choose_spec(plan[0])
            timed = self.list_plans_to_time(plan)[1]
            self._sides[plan] = tw.scheme(spec).stateless().nbytes_at(0, values), timed
        nbytes, timed = self._sides[plan]
        upper, lower = (self._times_at_site(timed, site) for site in ends)
        return MessageCost(nbytes, upper.encode_forward, lower.decode_forward)

    def step_overhead(self, plan: tuple[str, str], sites: Sequence[int]) -> float:
        """Return the other seconds that a plan adds to a step of a pipeline on these sites."""
        if plan[0] == "off":
            return 0.0
        return max(self._times_at_site(plan, site).overhead for site in sites)


def _scale_message_cost(message: MessageCost, factor: float) -> MessageCost:
    return MessageCost(message.nbytes * factor, message.encode * factor, message.decode * factor)
