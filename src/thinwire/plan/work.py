"""The workload of a run: compute time, memory and message sizes of each block of its model."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

import thinwire as tw
from thinwire.console.bar import tracked
from thinwire.console.errors import ConfigError
from thinwire.console.words import one_line
from thinwire.planning import doctor
from thinwire.planning.choosing import sampler_of
from thinwire.planning.simulation import Compute, Edge, Message
from thinwire.settings.config import Config
from thinwire.tasks import cuts
from thinwire.tasks.base import Data, Model
from thinwire.tasks.registry import task_of
from thinwire.tasks.stage import BuiltInStage

_PARAMETER_STATE = 16  # bytes of a parameter in fp32, its gradient and AdamW's two moments


@dataclass(frozen=True)
class BlockWork:
    """The cost of one block of the model on the measured machine.

    The first block includes the embedding, the last one the head. ``fixed`` and ``sample``: forward
    and backward seconds per micro-batch, and per sample in it. ``kept``: activation bytes per
    sample that the backward needs. ``shape``: of one sample's output. ``parameters``: those that
    learn; the others take ``frozen_bytes``.
    """

    fixed: tuple[float, float]
    sample: tuple[float, float]
    parameters: int
    kept: float
    shape: tuple[int, ...]
    frozen_bytes: int = 0


@dataclass(frozen=True)
class Work:
    """The workload of a run: the blocks of its model, the batch size and the number of steps."""

    blocks: Sequence[BlockWork]
    batch: int
    microbatches: int
    steps: int
    first_steps: int  # steps of the first epoch, in which every sample is new
    ties: Sequence[tuple[int, ...]] = ()  # shapes of parameters shared by first and last block

    @property
    def parameters(self) -> int:
        """Number of parameters that learn in the whole model."""
        return sum(block.parameters for block in self.blocks)

    def compute(self, rows: float, indices: range) -> Compute:
        """Compute time of a stage made of these blocks, for a micro-batch of ``rows`` samples."""
        blocks = [self.blocks[k] for k in indices]
        return Compute(
            *(
                sum(b.fixed[direction] + rows * b.sample[direction] for b in blocks)
                for direction in (0, 1)
            )
        )

    def memory(self, rows: float, indices: range, in_flight: int) -> float:
        """Bytes that a stage needs: parameters, gradients and optimizer state, and the activations
        of the micro-batches in flight."""
        blocks = [self.blocks[k] for k in indices]
        return float(
            sum(
                _PARAMETER_STATE * b.parameters + b.frozen_bytes + in_flight * rows * b.kept
                for b in blocks
            )
        )


def work_of(
    config: Config,
    data: Data,
    say: Callable[[str], None],
    measured: Mapping[str, Any] | None = None,
) -> Work:
    """Return the workload of a resolved configuration. ``measured``: the output of ``thinwire
    doctor`` for the same run; without it, each block is timed on this machine."""
    task = task_of(config)
    samples = task.split(config, data)
    single = dataclasses.replace(
        config.draft(), parallel=dataclasses.replace(config.parallel, data=1)
    )
    epoch = max(sampler_of(single, task, samples.training).steps_per_epoch, 1)
    pipeline = dataclasses.replace(config.pipeline, stages=task.blocks(config), cuts=None)
    block_config = dataclasses.replace(config.draft(), pipeline=pipeline)
    model = task.model(block_config, data)
    if measured is None:
        blocks = _timed(block_config, model, say)
    else:
        try:
            blocks = _from_measurements(block_config, model, measured)
        except ConfigError:
            raise
        except (ArithmeticError, LookupError, TypeError, ValueError) as error:
            raise ConfigError(
                f"--links: it lacks the stage times that thinwire doctor --json writes: "
                f"{type(error).__name__} {one_line(error)}"
            ) from None
    return Work(
        blocks,
        config.train.batch,
        config.pipeline.microbatches,
        config.train.steps or config.train.epochs * epoch,
        epoch,
        [tie.shape for tie in model.ties],
    )


def _from_measurements(
    config: Config, model: Model, measured: Mapping[str, Any]
) -> list[BlockWork]:
    """Derive the cost of each block from the stage times that ``thinwire doctor`` measured, scaled
    to the machine of rank 0. ``model`` has one block per stage."""
    stages: dict[int, list[float]] = {}
    first_speed, replicas = measured["ranks"][0]["speed"], config.parallel.data
    for rank in measured["ranks"]:
        for stage in rank["stages"]:
            if not 0 <= stage["forward_s"] < math.inf or not 0 <= stage["backward_s"] < math.inf:
                raise ValueError("a stage takes no time")
            speed = rank["speed"] / first_speed / stage["rows"] / replicas
            stage_totals = stages.setdefault(stage["stage"], [0.0, 0.0, 0.0])
            stage_totals[0] += speed * stage["forward_s"]
            stage_totals[1] += speed * stage["backward_s"]
            stage_totals[2] += stage["parameters"] / replicas
    parameters = sum(round(stage_totals[2]) for stage_totals in stages.values())
    if not 0.5 < parameters / model.parameters < 2:  # a tied matrix counts at both of its ends
        raise ConfigError(
            f"--links: {parameters:,} parameters were measured, but this run has "
            f"{model.parameters:,}: measure it with the same settings"
        )
    ends = cuts.even(config.num_stages, len(stages))  # blocks of a stage count alike
    blocks = []
    for number, stage_totals in enumerate(stages[index] for index in sorted(stages)):
        block_indices = cuts.span(ends, number)
        times = stage_totals[0] / len(block_indices), stage_totals[1] / len(block_indices)
        for index in block_indices:
            (stage,) = model.stages([index])
            blocks.append(_block(config, model, stage, (0.0, 0.0), times))
    return blocks


def _timed(config: Config, model: Model, say: Callable[[str], None]) -> list[BlockWork]:
    """Time each block on this machine. ``model`` has one block per stage."""
    rows = max(2, config.microbatch_rows)
    sizes, blocks = (rows, rows // 2), []
    say(f"measuring the model on micro-batches of {sizes[0]} and {sizes[1]}")
    for index in tracked("timing blocks", range(config.num_stages), config.num_stages):
        (stage,) = model.stages([index])
        full_seconds, half_seconds = (
            doctor.stage_seconds(stage, *_example_inputs(config, model, index, n)) for n in sizes
        )
        sample = [
            max((a - b) / (rows - rows // 2), 0.0)
            for a, b in zip(full_seconds, half_seconds, strict=True)
        ]
        fixed = [max(a - rows * s, 0.0) for a, s in zip(full_seconds, sample, strict=True)]
        times = (fixed[0], fixed[1]), (sample[0], sample[1])
        blocks.append(_block(config, model, stage, *times))
    return blocks


def _example_inputs(config: Config, model: Model, index: int, rows: int) -> list[Tensor]:
    examples, _ = model.tensors(index, config.num_stages, rows)
    return [torch.zeros_like(x, device="cpu") for x in examples]


def _block(
    config: Config,
    model: Model,
    stage: BuiltInStage,
    fixed: tuple[float, float],
    sample: tuple[float, float],
) -> BlockWork:
    """Add memory, parameters and output shape to the times of a block."""
    index, rows = stage.stage_index, 2  # a single row has no statistics in BatchNorm
    kept = _activation_bytes(stage, _example_inputs(config, model, index, rows)) / rows
    parameters = sum(p.numel() for p in stage.parameters() if p.requires_grad)
    frozen = sum(x.nbytes for x in (*stage.parameters(), *stage.buffers()) if not x.requires_grad)
    last = index == config.num_stages - 1
    shape = () if last else tuple(model.boundary(index, 1).shape[1:])
    return BlockWork(fixed, sample, parameters, kept, shape, frozen)


def _activation_bytes(stage: nn.Module, inputs: Sequence[Tensor]) -> float:
    """Bytes that a forward saves for the backward, without the parameters."""
    parameter_storages = {p.untyped_storage().data_ptr() for p in stage.parameters()}
    saved_bytes: dict[int, int] = {}

    def record(saved: Tensor) -> Tensor:
        storage = saved.untyped_storage()
        if storage.data_ptr() not in parameter_storages:
            saved_bytes[storage.data_ptr()] = storage.nbytes()
        return saved

    with saved_tensors_hooks(record, lambda saved: saved):
        output = stage(*(x.detach().requires_grad_(x.is_floating_point()) for x in inputs))
    del output
    return float(sum(saved_bytes.values()))


class MachineCosts:
    """Coding costs of plans on this machine, measured once per plan and activation shape."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._rows = max(1, work.batch // work.microbatches)
        self._costs: dict[tuple[tuple[int, ...], tuple[str, str]], doctor.CodingCost] = {}

    def edge(self, plan: tuple[str, str], cut: int, rows: float, first: bool) -> Edge:
        """Return the messages at the edge after block ``cut``, for micro-batches of ``rows``
        samples; ``first``: samples are new."""
        shape = self._work.blocks[cut - 1].shape
        values = math.prod(shape)
        if plan[0] == "off":
            raw = Message(4 * rows * values)
            return Edge(raw, raw, own=False)
        if (shape, plan) not in self._costs:
            self._costs[shape, plan] = doctor.coding(*plan, (self._rows, *shape), 2)
        cost = self._costs[shape, plan].edge
        forward, backward = cost.forward, cost.backward
        share = rows / self._rows
        scheme = tw.scheme(plan[0])
        if first and scheme.has_first:
            nbytes = self._rows * scheme.nbytes_at(0, values)
            forward = dataclasses.replace(forward, nbytes=float(nbytes))
        assert backward is not None
        return Edge(_scaled(forward, share), _scaled(backward, share))

    def overhead(self, plan: tuple[str, str]) -> float:
        """Coding overhead of a plan, in seconds per step; its edges must have been measured."""
        return max(
            (
                cost.overhead
                for (_, costed_plan), cost in self._costs.items()
                if costed_plan == plan
            ),
            default=0.0,
        )


def _scaled(message: Message, factor: float) -> Message:
    return Message(message.nbytes * factor, message.encode * factor, message.decode * factor)
