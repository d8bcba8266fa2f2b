"""Evaluates held-out samples: their mean loss, and the metrics of the objective."""

from __future__ import annotations

from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.batches import Samples, iter_eval_batches
from thinwire.app.train.build import Run
from thinwire.app.train.report.scores import Evaluation
from thinwire.pipeline.objective import MetricTotals, add_metric_totals, divide_metric_totals
from thinwire.utils.console.bar import tracked


def evaluate(run: Run, samples: Samples, codec: bool) -> Evaluation:
    """Evaluate ``samples`` with the plan's codecs on the links or without.

    Replicas that exchange in every step share the samples, unless one may be lost: the stages of a
    pipeline may notice that at different steps, and would then take different shares.
    Replicas with their own data each evaluate all of theirs, and the results are added.
    Raises ConfigError if there are no samples.
    """
    if not len(samples):
        raise ConfigError(
            "the run has no validation samples, since data.validation is 0; name other data with "
            "--data.path, or take --split test if the data has that split"
        )
    config = run.config
    replicas = run.replicas
    takes_all = config.parallel.is_tolerant or config.data.own
    is_divided = replicas.reducer is not None and not takes_all
    if run.tensor_shards is not None:
        run.tensor_shards.begin_pass(None, codec)
    if replicas.are_in_step:
        replicas.average_models()
    if replicas.reducer is not None:
        replicas.sync_buffers()

    # Of each batch, the other replicas take ``before`` and ``after`` samples around this one's.
    shard = run.place.data_shard
    sizes = config.shares
    before = sum(sizes[:shard]) if is_divided else 0
    after = sum(sizes[shard + 1 :]) if is_divided else 0
    min_rows = run.microbatching.min_samples
    batches = iter_eval_batches(samples, sizes[shard], min_rows, before, after)

    totals: MetricTotals = {"loss": (0.0, 0)}
    for batch in tracked("validating", batches, len(samples) / (before + sizes[shard] + after)):
        result = run.evaluate_batch(batch, samples, codec)
        loss = {"loss": (result.loss_sum, result.tokens)}
        totals = add_metric_totals([totals, loss, result.metric_totals])

    # Taking the timers resets them, since an evaluation is no part of a step.
    run.pipeline.take_timers()
    replicas.take_timers()
    if is_divided or config.data.own:
        totals = add_metric_totals(replicas.gather(totals))
    metrics = divide_metric_totals(totals)
    return Evaluation(metrics.pop("loss"), metrics, run.task.has_perplexity)


def try_float16(run: Run, samples: Samples) -> None:
    """Evaluate one batch before text is generated, in which an overflow would go unnoticed.

    This is collective in a replica.
    """
    if not (run.fallback.is_pending and len(samples)):
        return
    if run.tensor_shards is not None:
        run.tensor_shards.begin_pass(None, codec=False)
    rows = run.config.shares[run.place.data_shard]
    batch = next(iter(iter_eval_batches(samples, rows, run.microbatching.min_samples, 0, 0)))
    with run.pipeline.preserve_step_state():
        run.evaluate_batch(batch, samples, codec=False)
