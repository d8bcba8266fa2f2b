"""Losses that are sums over valid tokens, or labels, divided by their number in the whole batch."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from thinwire.pipeline.objective import MetricSums, Objective


class TokenLoss(Objective):
    """Cross-entropy loss, averaged over the valid tokens of the whole batch.

    Each micro-batch's loss is the sum over its tokens, divided by ``count``, the number of valid
    tokens in the batch. These losses add up to the mean over the batch, regardless of the number of
    micro-batches and their padding. ``Pipeline`` sets ``count`` before each step.

    Args:
        ignore_index: The target value of positions that do not count.

    Example::

        loss_fn = tw.TokenLoss()
        logits, target = torch.randn(2, 8, 100), torch.randint(100, (2, 8))
        loss_fn.count = loss_fn.tokens(target)  # only needed outside a Pipeline
        loss = loss_fn(logits, target)
    """

    def sum_loss(
        self, output: Tensor, target: Tensor, extras: Mapping[str, Tensor]
    ) -> tuple[Tensor, MetricSums]:
        """Return the summed cross-entropy of one micro-batch, without metrics.

        Args:
            output: The logits, of shape [rows, ..., vocabulary].
            target: The token ids, int64 [rows, ...].
            extras: Not used.
        """
        if self.head is not None:
            return self.head.cross_entropy(output, target, self.ignore_index), {}
        wide = torch.promote_types(output.dtype, torch.float32)
        total = torch.nn.functional.cross_entropy(
            output.reshape(-1, output.shape[-1]).to(wide),
            target.reshape(-1),
            ignore_index=self.ignore_index,
            reduction="sum",
        )
        return total, {}


def adds_up(loss_fn: object) -> bool:
    """Return whether micro-batches' losses add up to the batch's loss; otherwise they are means.

    As in torch, a loss function says so by an attribute ``reduction`` that is "sum".
    """
    return isinstance(loss_fn, Objective) or getattr(loss_fn, "reduction", "mean") == "sum"


class ClassLoss(TokenLoss):
    """A ``TokenLoss`` for classification, with one label for each row.

    While gradients are disabled, it also counts the correct predictions, which ``Pipeline.eval``
    returns as ``EvalResult.correct``, and as the metric ``accuracy``.

    Args:
        ignore_index: The label of rows that do not count.

    Example::

        schedule = tw.build_schedule("1F1B", stages, 4, tw.ClassLoss())
        result = tw.Pipeline(schedule, stages).eval(images, target=labels)
        accuracy = result.correct / result.tokens
    """

    def __init__(self, ignore_index: int = -100) -> None:
        super().__init__(ignore_index)
        self.reset()

    def reset(self) -> None:
        """Reset the counts to zero."""
        self.correct = 0

    @property
    def counts(self) -> list[int]:
        """The number of correct predictions in evaluation, followed by any counts of a subclass."""
        return [self.correct]

    @property
    def takes_hidden_states(self) -> bool:
        """False, since the predictions are read from the logits."""
        return False

    def sum_loss(
        self, output: Tensor, target: Tensor, extras: Mapping[str, Tensor]
    ) -> tuple[Tensor, MetricSums]:
        """Return the summed cross-entropy of one micro-batch and, in evaluation, its accuracy.

        Args:
            output: The logits, of shape [rows, classes].
            target: The labels, int64 [rows].
            extras: Not used.
        """
        total, _ = super().sum_loss(output, target, extras)
        if torch.is_grad_enabled():
            return total, {}
        # Ignored rows have a target that is not a class, so they never match.
        correct = int((output.argmax(-1) == target).sum())
        self.correct += correct
        return total, {"accuracy": (correct, self.tokens(target))}
