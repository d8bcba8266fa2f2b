"""The results of a step and of an evaluation, equal on all ranks."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from thinwire.pipeline.objective import MetricTotals, divide_metric_totals
from thinwire.utils.internal import Internal


@dataclasses.dataclass(frozen=True)
class StepResult:
    """The result of ``Pipeline.step``.

    Attributes:
        loss: The loss of the batch.
        tokens: The number by which an ``Objective`` divides its loss, such as that of the valid
            tokens. For another loss it is 0.
        grad_norm: The global gradient norm, before clipping.
        stop: Whether any rank called ``Pipeline.ask_to_stop`` before this step ended.
        overflow: Whether the gradient was dropped because it was not finite. This happens only in
            steps with a ``loss_scale``.
        aux_loss: The load-balancing loss of a mixture of experts in this replica, without its
            coefficient, or None if there is none. It is not included in ``loss``.
        metrics: The metrics of an ``Objective`` by name, and ``aux_loss`` if there is one.
    """

    loss: float
    tokens: int
    grad_norm: float
    stop: bool = False
    overflow: bool = False
    aux_loss: float | None = None
    metrics: Mapping[str, float] = dataclasses.field(default_factory=dict, hash=False)


@dataclasses.dataclass(frozen=True)
class EvalResult:
    """The result of ``Pipeline.eval``, which is the same on all ranks.

    Attributes:
        loss_sum: The sum of the loss over the valid tokens. For a loss that is no ``Objective``, it
            is the mean over the micro-batches, or their sum if the loss has ``reduction="sum"``.
        tokens: The same as in ``StepResult``.
        correct: The number of correct predictions, or None if the loss is not a ``ClassLoss``.
        counts: The additional counts of a subclass of ``ClassLoss``.
    """

    loss_sum: float
    tokens: int
    correct: int | None = None
    counts: tuple[int, ...] = ()
    metric_totals: Internal[MetricTotals] = dataclasses.field(default_factory=dict, hash=False)

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics of an ``Objective``, by name."""
        return divide_metric_totals(self.metric_totals)

    @property
    def loss(self) -> float:
        """The mean loss per token."""
        return self.loss_sum / max(self.tokens, 1)
