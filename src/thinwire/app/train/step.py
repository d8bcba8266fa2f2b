"""One step of a run on this rank: the passes of the pipeline, and the optimizer's update."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import torch

from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch
from thinwire.app.tasks.microbatches import make_filler_batch
from thinwire.app.train.build import ReplicaBatch, Run
from thinwire.app.train.probe import Probe
from thinwire.pipeline import StepResult
from thinwire.pipeline.link.probing import ProbePass


@dataclasses.dataclass(frozen=True)
class SkippedStep(StepResult):
    """The result of a step that was skipped, since its loss or gradient was not finite."""


def train_step(
    run: Run,
    step: int,
    batch: ReplicaBatch,
    next_batch: ReplicaBatch | None,
    measure: bool,
    after_backward: Callable[[], None],
    probe: Probe | None = None,
    pause: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
) -> StepResult:
    """Run the forward and backward pass of a step, and update the weights if all is finite.

    Args:
        run: The run on this rank.
        step: The number of the step, from 1.
        batch: This replica's batch.
        next_batch: Its next batch, or None in the last step.
        measure: Whether to measure the errors of the codecs.
        after_backward: A function that is called after the backward pass.
        probe: A probe of this step's links, which is finished before the weights change.
        pause: Returns a context whose time does not count as the step's.
    """
    first_pass = probe.first if probe and probe.is_training else None
    optimizer: Any = run.optimizer
    # Replicas that add up their gradients divide their losses by the targets of all of them.
    num_targets = None if run.replicas.reducer is None else batch.targets
    if run.needs_closure:
        next_batch = None  # Such an optimizer passes the same samples twice.

    def compute_gradients() -> StepResult:
        result = _forward_backward(run, step, batch, num_targets, next_batch, measure, first_pass)
        after_backward()
        return result

    if run.needs_closure:
        optimizer.steps = step - 1  # A checkpoint has only the state of parameters.
        result: StepResult = optimizer.step(
            compute_gradients, lambda: _accumulate_epoch_gradient(run, step, batch.epoch)
        )
        return result
    optimizer.zero_grad(set_to_none=True)
    # The forward pass updates running statistics, before anyone knows whether it is finite.
    buffers = [x for norm in run.norm_layers if norm.training for x in norm.buffers()]
    saved_buffers = [(x, x.clone()) for x in buffers]

    def restore_buffers() -> None:
        for buffer, saved in saved_buffers:
            buffer.copy_(saved)

    result = compute_gradients()
    # A run that has chosen float16 by itself loses no step to it. It lowers the loss scale as far
    # as that helps, and then makes a last attempt in float32.
    can_repeat = run.fallback.repeats_steps
    while result.overflow and can_repeat:
        if run.scale.is_bad_step(result):
            run.fallback.leave_float16(f"step {step} overflows")
            can_repeat = False
        else:
            run.scale.update(overflow=True)
        restore_buffers()
        optimizer.zero_grad(set_to_none=True)
        result = compute_gradients()
    if run.scale.is_bad_step(result):
        restore_buffers()
        return SkippedStep(**vars(result))
    if run.scale.update(result.overflow):  # After an overflow, only the loss scale changes.
        if probe is not None:
            with pause():
                probe.finish()
        run.stopwatch.begin_step()
        with run.stopwatch.running():
            optimizer.step()
    return result


def _accumulate_epoch_gradient(run: Run, step: int, epoch: int) -> None:
    """Accumulate the gradient of the mean loss of an epoch, in which a short batch counts less."""
    first_step = epoch * run.steps_per_epoch
    batches = list(itertools.islice(run.iter_batches(first_step), run.steps_per_epoch))
    num_targets = sum(batch.targets for batch in batches)
    for batch, next_batch in zip(batches, [*batches[1:], None], strict=True):
        _forward_backward(run, step, batch, num_targets, next_batch, measure=False)


def load_batch(run: Run, batch: ReplicaBatch) -> Batch:
    """Return the samples of a batch, or a filler if this replica has none in the step."""
    training = run.samples.training
    min_rows = run.task.min_rows * run.microbatching.min_samples
    # An epoch's last batch may have been drawn for fewer micro-batches than the run has now.
    needs_rows = bool(run.config.parallel.sampling) and not run.microbatching.has_own_widths
    if len(batch.indices):
        samples = training.get_batch(batch.indices, batch.epoch)
    elif needs_rows:
        samples = training.get_batch(batch.indices.new_zeros(1), batch.epoch)
        samples = dataclasses.replace(samples, target=torch.full_like(samples.target, IGNORED))
    else:
        return make_filler_batch(training)
    if needs_rows and len(samples.inputs) < min_rows:
        return training.pad_batch(samples, min_rows)
    return samples


def compute_step_loss(run: Run, step: int) -> float:
    """Return the loss of the current weights on a step's samples (collective in a replica)."""
    batch = load_batch(run, next(run.iter_batches(step - 1)))
    if run.tensor_shards is not None:
        run.tensor_shards.begin_pass(None, codec=False)
    return run.evaluate_batch(batch, run.samples.training, codec=False).loss


def _forward_backward(
    run: Run,
    step: int,
    batch: ReplicaBatch,
    num_targets: int | None,
    next_batch: ReplicaBatch | None,
    measure: bool,
    probe: ProbePass | None = None,
) -> StepResult:
    """Run the forward and backward pass of a batch, whose loss is divided by ``num_targets``."""
    training = run.samples.training
    samples, shapes = run.microbatching.split_batch(load_batch(run, batch), training)
    if run.tensor_shards is not None:
        run.tensor_shards.begin_pass(step, codec=step > run.dense_steps)
    next_sample_ids = None
    if next_batch is not None:
        next_sample_ids = training.sample_ids(next_batch.indices, next_batch.epoch)
        # Prefixes have ids too.
        if run.microbatching.sharing.prefixes and run.pipeline.link_schemes.needs_keys:
            next_samples, _ = run.microbatching.split_batch(load_batch(run, next_batch), training)
            next_sample_ids = next_samples.sample_ids
    inputs, context = run.prepare_inputs(samples)
    return run.pipeline.step(
        *inputs,
        target=samples.target,
        sample_ids=samples.sample_ids,
        lengths=samples.lengths,
        next_sample_ids=next_sample_ids,
        dense=step <= run.dense_steps,
        measure=measure,
        context=context,
        count=num_targets,
        loss_scale=run.scale.value,
        microbatch_shapes=shapes,
        extras=samples.extras,
        probe=probe,
    )
