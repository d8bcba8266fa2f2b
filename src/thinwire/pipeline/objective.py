"""The base class of losses that add up over micro-batches, and report metrics by name."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

import torch
from torch import Tensor

from thinwire.pipeline.chunked_head import ChunkedHead, TokenScores
from thinwire.utils import devices
from thinwire.utils.internal import Internal, internal

_LOG = logging.getLogger(__name__)
#: The numerator and the denominator of each metric. Both add up over micro-batches and replicas.
MetricSums = Mapping[str, tuple[Tensor | float, Tensor | float]]
#: The same as plain numbers.
MetricTotals = Mapping[str, Sequence[float]]


class Objective:
    """A loss that is a sum over the samples of a batch, with metrics by name.

    A subclass implements ``sum_loss``. Each micro-batch's sum is divided by ``count``, so the
    losses add up to the mean over the batch, regardless of the number of micro-batches and
    replicas. ``Pipeline`` sets ``count`` before each step, from ``tokens``.

    If the last stage has a chunked head (see ``ModelStage.chunk_head``), ``sum_loss`` gets its
    hidden states instead of its logits. ``log_probs`` takes either.

    Args:
        ignore_index: The target value of positions that do not count.

    Example::

        class WeightedLoss(tw.Objective):
            def sum_loss(self, output, target, extras):
                log_probs = self.log_probs(output, target).sum(1)
                metrics = {"logps": (log_probs.sum(), len(target))}
                return -(extras["weight"] * log_probs).sum(), metrics

        schedule = tw.build_schedule("1F1B", stages, 4, WeightedLoss())
        pipeline = tw.Pipeline(schedule, stages)
        result = pipeline.step(tokens, target=targets, extras={"weight": weights})
        print(result.loss, result.metrics["logps"])
    """

    #: Set by a ``Pipeline`` during a step in which the last stage returns hidden states.
    head: ChunkedHead | None = None
    #: The rows of the step's ``extras`` that belong to the current micro-batch.
    microbatch_extras: Internal[Mapping[str, Tensor]] = MappingProxyType({})
    #: The metrics of the micro-batches so far, while a ``Pipeline`` collects them.
    metric_sums: Internal[list[MetricSums] | None] = None

    def __init__(self, ignore_index: int = -100) -> None:
        self.ignore_index = ignore_index
        self.count: float = 1

    @property
    def takes_hidden_states(self) -> bool:
        """Whether the loss can use a chunked head. One with its own ``__call__`` gets logits."""
        return type(self).__call__ is Objective.__call__

    def tokens(self, target: Tensor) -> int:
        """Return the number by which the loss of ``target`` is divided.

        By default, this is the number of tokens that are not ``ignore_index``.
        """
        return int((target != self.ignore_index).sum())

    def sum_loss(
        self, output: Tensor, target: Tensor, extras: Mapping[str, Tensor]
    ) -> tuple[Tensor, MetricSums]:
        """Compute the summed loss of one micro-batch, and its metrics.

        Args:
            output: The output of the last stage.
            target: The micro-batch's rows of the target.
            extras: Its rows of the ``extras`` of ``Pipeline.step``, by name.

        Returns:
            The loss as a scalar tensor, and a numerator and a denominator for each metric, by name.
            A metric is the ratio of their sums. Progress lines show the first two metrics.
        """
        raise NotImplementedError

    def log_probs(self, output: Tensor, target: Tensor) -> Tensor:
        """Return the log-probability of each target token, and 0 at ignored positions.

        Args:
            output: The logits or, with a chunked head, the hidden states: [rows, positions, ...].
            target: The token ids, int64 [rows, positions].
        """
        return self.score_tokens(output, target).log_probs

    @internal
    def score_tokens(
        self, output: Tensor, target: Tensor, with_statistics: bool = False
    ) -> TokenScores:
        """Return the log-probabilities of ``log_probs``, and statistics of the logits."""
        head = self.head or ChunkedHead(torch.nn.Identity(), output.shape[-1])
        return head.score(output, target, self.ignore_index, with_statistics)

    def __call__(self, output: Tensor, target: Tensor) -> Tensor:
        """Return the result of ``sum_loss`` for one micro-batch, divided by ``count``."""
        total, metrics = self.sum_loss(output, target, self.microbatch_extras)
        if metrics and self.metric_sums is not None:
            self.metric_sums.append(metrics)
        return total / (self.count or 1)

    @internal
    def take_metric_totals(self) -> MetricTotals:
        """Stop collecting metrics, and return their totals, with a single wait for the device."""
        microbatches = self.metric_sums or []
        self.metric_sums = None
        terms = [x for metrics in microbatches for pair in metrics.values() for x in pair]
        tensors = [x.detach().float() for x in terms if isinstance(x, Tensor)]
        numbers = iter(devices.numbers(tensors))
        return add_metric_totals(
            {
                name: [next(numbers) if isinstance(x, Tensor) else x for x in pair]
                for name, pair in metrics.items()
            }
            for metrics in microbatches
        )


def warn_of_whole_logits(loss_fn: object, stages: Iterable[torch.nn.Module]) -> None:
    """Say so if one of the stages has a chunked head that an objective does not use."""
    has_head = any(getattr(stage, "chunked_head", None) is not None for stage in stages)
    if has_head and isinstance(loss_fn, Objective) and not loss_fn.takes_hidden_states:
        _LOG.warning(
            "%s reads the whole logits, so the head is not computed in chunks; implement sum_loss "
            "with log_probs instead of __call__",
            type(loss_fn).__name__,
        )


def add_metric_totals(parts: Iterable[MetricTotals]) -> MetricTotals:
    """Add the numerators and the denominators of metrics that have the same name."""
    totals: dict[str, tuple[float, float]] = {}
    for part in parts:
        for name, (numerator, denominator) in part.items():
            above, below = totals.get(name, (0.0, 0.0))
            totals[name] = above + numerator, below + denominator
    return totals


def divide_metric_totals(totals: MetricTotals) -> dict[str, float]:
    """Return the value of each metric. It is 0 if nothing was counted."""
    return {name: above / (below or math.inf) for name, (above, below) in totals.items()}
