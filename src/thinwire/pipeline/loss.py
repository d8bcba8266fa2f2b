"""Losses that are sums over valid tokens, or labels, divided by their number in the whole batch."""

from __future__ import annotations

import torch
from torch import Tensor

from thinwire.pipeline.chunked_head import ChunkedHead


class TokenLoss:
    """Cross-entropy, summed over each micro-batch and divided by the batch's number of valid
    tokens.

    The micro-batches' losses add up to the mean over all valid tokens of the batch, whatever the
    number of micro-batches and their padding. ``Pipeline`` sets the count before each step;
    positions with target ``ignore_index`` do not count.
    """

    #: Set by a ``Pipeline`` during a step in which the last stage returns hidden states.
    head: ChunkedHead | None = None

    def __init__(self, ignore_index: int = -100) -> None:
        self.ignore_index = ignore_index
        self.count: float = 1

    def tokens(self, target: Tensor) -> int:
        """Return the number of valid tokens in a target."""
        return int((target != self.ignore_index).sum())

    def __call__(self, output: Tensor, target: Tensor) -> Tensor:
        """``output`` [rows, …, V] logits, ``target`` [rows, …] int64; returns a scalar."""
        if self.head is not None:
            return self.head.cross_entropy(output, target, self.ignore_index) / (self.count or 1)
        wide = torch.promote_types(output.dtype, torch.float32)
        total = torch.nn.functional.cross_entropy(
            output.reshape(-1, output.shape[-1]).to(wide),
            target.reshape(-1),
            ignore_index=self.ignore_index,
            reduction="sum",
        )
        return total / (self.count or 1)


def adds_up(loss_fn: object) -> bool:
    """Return whether micro-batches' losses add up to the batch's loss; otherwise they are means.

    As in torch, a loss function says so by an attribute ``reduction`` that is "sum".
    """
    return isinstance(loss_fn, TokenLoss) or getattr(loss_fn, "reduction", "mean") == "sum"


class ClassLoss(TokenLoss):
    """``TokenLoss`` for one label in each row, which counts correct predictions in evaluation."""

    def __init__(self, ignore_index: int = -100) -> None:
        super().__init__(ignore_index)
        self.reset()

    def reset(self) -> None:
        """Count anew."""
        self.correct = 0

    @property
    def counts(self) -> list[int]:
        """What evaluation has counted: right predictions, then what a subclass counts."""
        return [self.correct]

    def __call__(self, output: Tensor, target: Tensor) -> Tensor:
        """``output`` [rows, classes] logits, ``target`` [rows] int64; returns a scalar."""
        if not torch.is_grad_enabled():
            # ignored rows have a target that is not a class, so they never match
            self.correct += int((output.argmax(-1) == target).sum())
        return super().__call__(output, target)
