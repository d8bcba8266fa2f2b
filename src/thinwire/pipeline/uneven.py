"""Runs torch's schedules on micro-batches that differ in their rows, widths and number.

A schedule would split a batch evenly, into a fixed number of micro-batches. So it is given no
inputs, and only the micro-batches' numbers as its target. The first stage and the loss look their
tensors up by these numbers, and the stages skip the numbers that a step does not use.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.pipeline.agreement import narrow_like_input
from thinwire.pipeline.link.boundary import StepPlan
from thinwire.pipeline.objective import Objective
from thinwire.pipeline.stage import PipelineStage
from thinwire.pipeline.torch_internals import get_loss_fn, get_microbatches, replace_loss
from thinwire.utils import devices


@contextlib.contextmanager
def inputs_given(stage: PipelineStage, plan: StepPlan, inputs: Sequence[Tensor]) -> Iterator[None]:
    """Let the first stage take its micro-batches from ``inputs`` inside the block."""
    rows = [microbatch.rows for microbatch in plan.microbatches]
    parts = zip(*(devices.upload(x, stage.device).split(rows) for x in inputs), strict=True)
    stage.presplit_inputs = [
        tuple(x[:, :width].contiguous() for x, width in zip(part, microbatch.widths, strict=True))
        for part, microbatch in zip(parts, plan.microbatches, strict=True)
    ]
    try:
        yield
    finally:
        stage.presplit_inputs = ()


@contextlib.contextmanager
def target_given(
    schedule: Any, plan: StepPlan, target: Tensor, extras: Mapping[str, Tensor]
) -> Iterator[Tensor]:
    """Let the loss take its rows of ``target`` and ``extras``, and yield the schedule's target."""
    loss_fn = get_loss_fn(schedule)
    batch_widths = plan.positions_of or (plan.seq_len,)
    rows = [microbatch.rows for microbatch in plan.microbatches]

    def take_rows(x: Tensor, number: int) -> Tensor:
        part = x.narrow(0, sum(rows[:number]), rows[number])
        return narrow_like_input(part, batch_widths, plan.microbatches[number].widths)

    def loss_by_number(output: Any, numbers: Tensor) -> Any:
        number = int(numbers)
        if number >= len(rows):
            return torch.zeros(())
        if isinstance(loss_fn, Objective):
            loss_fn.microbatch_extras = {name: take_rows(x, number) for name, x in extras.items()}
        return loss_fn(output, take_rows(target, number))

    with replace_loss(schedule, loss_by_number):
        yield torch.arange(get_microbatches(schedule))
