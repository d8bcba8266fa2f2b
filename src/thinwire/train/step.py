"""One step of a run on this rank: the passes of the pipeline, and the optimizer's update."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

from thinwire.pipeline import StepResult
from thinwire.tasks.batches import Batch
from thinwire.tasks.microbatches import filler
from thinwire.train.build import ReplicaBatch, Run


@dataclasses.dataclass(frozen=True)
class _BadStep(StepResult):
    """The result of a step that was skipped, since its loss or gradient was not finite."""


def take_step(
    run: Run,
    step: int,
    part: ReplicaBatch,
    following: ReplicaBatch | None,
    measured: bool,
    passed: Callable[[], None],
) -> StepResult:
    """Run the forward and backward pass of a step, and update the weights if all is finite.

    Args:
        run: The run on this rank.
        step: The number of the step, from 1.
        part: This replica's batch.
        following: Its next batch, or None in the last step.
        measured: Whether to measure the errors of the codecs.
        passed: A function that is called after the backward pass.
    """
    optimizer: Any = run.optimizer
    count = None if run.replicas.reducer is None else part.targets
    if run.takes_closures:
        following = None  # Such an optimizer passes the same samples twice.

    def closure() -> StepResult:
        result = _passes(run, step, part, count, following, measured)
        passed()
        return result

    if run.takes_closures:
        optimizer.steps = step - 1  # A checkpoint has only the state of parameters.
        result: StepResult = optimizer.step(closure, lambda: _whole_epoch(run, step, part.epoch))
        return result
    optimizer.zero_grad(set_to_none=True)
    # The forward pass updates running statistics, before anyone knows whether it is finite.
    statistics = [(x, x.clone()) for norm in run._norms if norm.training for x in norm.buffers()]
    result = closure()
    if run.scale._is_bad(result):
        for buffer, before in statistics:
            buffer.copy_(before)
        return _BadStep(**vars(result))
    if run.scale.fits(result.overflow):
        run.stopwatch.begin_step()
        with run.stopwatch.running():
            optimizer.step()
    return result


def _whole_epoch(run: Run, step: int, epoch: int) -> None:
    """Accumulate the gradient of the mean loss of an epoch, in which a short batch counts less."""
    parts = list(itertools.islice(run.upcoming(epoch * run.steps_per_epoch), run.steps_per_epoch))
    count = sum(part.targets for part in parts)
    for part, following in zip(parts, [*parts[1:], None], strict=True):
        _passes(run, step, part, count, following, measured=False)


def _batch_of(run: Run, part: ReplicaBatch) -> Batch:
    training = run.samples.training
    return training.batch(part.numbers, part.epoch) if len(part.numbers) else filler(training)


def _loss_of(run: Run, step: int) -> float:
    """Return the loss of the current weights on a step's samples (collective in a replica)."""
    batch = _batch_of(run, next(run.upcoming(step - 1)))
    if run.slices is not None:
        run.slices.begin(None, codec=False)
    return run.evaluate_batch(batch, run.samples.training, codec=False).loss


def _passes(
    run: Run,
    step: int,
    part: ReplicaBatch,
    count: int | None,
    following: ReplicaBatch | None,
    measured: bool,
) -> StepResult:
    """Run the forward and backward pass of a batch, whose loss is divided by ``count``."""
    training = run.samples.training
    samples, shapes = run.microbatching.split_batch(_batch_of(run, part), training)
    if run.slices is not None:
        run.slices.begin(step, codec=step > run.dense_steps)
    next_sample_ids = None
    if following is not None:
        next_sample_ids = training.ids(following.numbers, following.epoch)
        # Prefixes have ids too.
        if run.microbatching.sharing.prefixes and run.pipeline._schemes.needs_keys:
            next_samples, _ = run.microbatching.split_batch(_batch_of(run, following), training)
            next_sample_ids = next_samples.sample_ids
    return run.pipeline.step(
        *samples.entering(),
        target=samples.target,
        sample_ids=samples.sample_ids,
        lengths=samples.lengths,
        next_sample_ids=next_sample_ids,
        dense=step <= run.dense_steps,
        measure=measured,
        context=run.context_of(samples),
        count=count,
        loss_scale=run.scale.value,
        microbatch_shapes=shapes,
    )
