"""The results of evaluations, and the best of them in a run."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from thinwire import ranks

if TYPE_CHECKING:
    from thinwire.train.build import Run


@dataclass(frozen=True)
class Evaluation:
    """The result of an evaluation.

    ``loss`` is in nats per target. ``accuracy`` is from 0 to 1, or None if the task has none.
    ``tokens`` says that the targets are tokens, so that there is a perplexity. ``f1`` is the F1
    score of named entities.
    """

    loss: float
    accuracy: float | None
    tokens: bool = False
    f1: float | None = None

    @property
    def scores(self) -> dict[str, float]:
        """The scores by name, as JSON values."""
        scores = {"loss": self.loss}
        if self.accuracy is not None:
            scores["accuracy"] = self.accuracy
        if self.f1 is not None:
            scores["f1"] = self.f1
        if self.tokens:
            scores["perplexity"] = math.exp(min(self.loss, _MAX_LOSS))
        return scores

    def __str__(self) -> str:
        return format_scores(**self.scores)


_MAX_LOSS = 700.0  # The exponential of a larger loss may overflow.


def format_scores(
    loss: float,
    accuracy: float | None = None,
    perplexity: float | None = None,
    f1: float | None = None,
) -> str:
    """Format a loss with the scores that are given: ``0.4210 (accuracy 85.42 %)``."""
    scores = []
    if accuracy is not None:
        scores.append(f"accuracy {100 * accuracy:.2f} %")
    if f1 is not None:
        scores.append(f"F1 {100 * f1:.2f} %")
    if perplexity is not None:
        scores.append(f"perplexity {perplexity:.4g}")
    if not scores:
        return f"{loss:.4f}"
    return f"{loss:.4f} ({', '.join(scores)})"


@dataclass
class Best:
    """The lowest validation ``loss`` so far, and its ``step``, which is 0 before the first
    validation. ``stale`` counts the consecutive validations without improvement."""

    step: int = 0
    loss: float = 0.0
    stale: int = 0

    def update(self, run: Run, step: int, loss: float) -> None:
        """Record a validation; all ranks use the loss of rank 0 (collective)."""
        loss = ranks.gather_json(loss)[0]
        threshold = run.config.train.early_stopping_threshold
        lowest = self.loss if self.step else math.inf
        if loss < lowest - threshold:
            self.stale = 0
        elif self.step:  # Losses that were never finite are no reason to stop early.
            self.stale += 1
        if loss < lowest:
            self.step = step
            self.loss = loss
        if run.place.coordinator is not None:  # Elastic replicas take the record of the oldest.
            vars(self).update(run.replicas.gather(vars(self))[0])
