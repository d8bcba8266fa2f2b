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
    """``loss`` of what counts, in nats; ``accuracy`` from 0 to 1, None where none is told.
    ``tokens``: these are what counts, so that there is a perplexity. ``f1``: of names in texts."""

    loss: float
    accuracy: float | None
    tokens: bool = False
    f1: float | None = None

    @property
    def numbers(self) -> dict[str, float]:
        """All of it by name, as JSON values."""
        found = {"loss": self.loss}
        if self.accuracy is not None:
            found["accuracy"] = self.accuracy
        if self.f1 is not None:
            found["f1"] = self.f1
        if self.tokens:
            found["perplexity"] = math.exp(min(self.loss, _LARGEST))
        return found

    def __str__(self) -> str:
        return reached(**self.numbers)


_LARGEST = 700.0  # whose exponential is a number


def reached(
    loss: float,
    accuracy: float | None = None,
    perplexity: float | None = None,
    f1: float | None = None,
) -> str:
    """``0.4210 (accuracy 85.42 %)``; the loss alone where there is no more."""
    more = [] if accuracy is None else [f"accuracy {100 * accuracy:.2f} %"]
    more += [] if f1 is None else [f"F1 {100 * f1:.2f} %"]
    more += [] if perplexity is None else [f"perplexity {perplexity:.4g}"]
    return f"{loss:.4f}" + (f" ({', '.join(more)})" if more else "")


@dataclass
class Best:
    """The lowest validation ``loss`` so far, after which ``step``, 0 before the first validation,
    and how many validations in a row were ``stale``."""

    step: int = 0
    loss: float = 0.0
    stale: int = 0

    def judge(self, run: Run, step: int, loss: float) -> None:
        """Take in a validation; all ranks go by the loss of the first (collective)."""
        loss, threshold = ranks.gather_json(loss)[0], run.config.train.early_stopping_threshold
        lowest = self.loss if self.step else math.inf
        self.stale = 0 if loss < lowest - threshold else self.stale + 1
        if loss < lowest:
            self.step, self.loss = step, loss
        if run.place.hub is not None:
            vars(self).update(run.replicas.gather(vars(self))[0])
