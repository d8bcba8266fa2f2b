"""The results of a step and of an evaluation, equal on all ranks."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True)
class StepResult:
    """The result of a step: loss, valid tokens (0 without TokenLoss) and global gradient norm.

    ``stop``: a rank was asked to stop (``Pipeline.ask_to_stop``) before this step ended.
    ``overflow``: with a ``loss_scale``, the gradient was not finite, and was dropped.
    ``aux_loss``: the load-balancing loss of a mixture of experts in this replica, without its
    coefficient. It is not part of ``loss``.
    """

    loss: float
    tokens: int
    grad_norm: float
    stop: bool = False
    overflow: bool = False
    aux_loss: float | None = None


@dataclasses.dataclass(frozen=True)
class EvalResult:
    """The sum of the loss over valid tokens, and their number; equal on all ranks.

    With another loss than TokenLoss: its mean over micro-batches, and 0. ``correct``: the number of
    correct predictions, with a ClassLoss; ``counts``: what a subclass of it counts as well.
    """

    loss_sum: float
    tokens: int
    correct: int | None = None
    counts: tuple[int, ...] = ()

    @property
    def loss(self) -> float:
        """The mean loss for each token."""
        return self.loss_sum / max(self.tokens, 1)
