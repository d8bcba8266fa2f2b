"""Enlarges the default batch of ``thinwire finetune`` for a deep pipeline.

Stages wait while a pipeline fills and drains, which a step with more samples makes up for.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from thinwire.utils.console.words import counted

MIN_STEPS = 60  # that a run should have at least
_STAGE_SAMPLES = 8
#: The learning rate grows with the root of the batch, as far as ``benchmarks.fewer_bits.depth`` has
#: measured that.
_MAX_LR_FACTOR = 2.0


def choose_eval_steps(steps: int, epoch: int) -> int | None:
    """Return the steps between validations, if the ends of epochs would be too few checkpoints."""
    return epoch // 4 if steps < 3 * epoch and epoch > MIN_STEPS else None


class OpenBatch(NamedTuple):
    """A default batch that may still grow, with the settings that depend on it.

    Attributes:
        batch: The batch without a pipeline.
        samples: The number of training samples.
        steps: The number of steps, if the user has given it.
        lr: The learning rate for ``batch``; None if the user has given one.
        sets_eval_steps: Whether ``train.eval_steps`` is a default too.
    """

    batch: int
    samples: int
    epochs: int
    steps: int | None
    lr: float | None
    sets_eval_steps: bool

    @property
    def limit(self) -> int:
        """The largest batch for which the data gives enough steps."""
        most = min(self.samples, self.samples * self.epochs // MIN_STEPS)
        return max(self.batch, most - most % _STAGE_SAMPLES)

    def size_for(self, stages: int, replicas: int) -> int:
        """Return the batch for so many ``replicas`` of a pipeline of ``stages``."""
        wanted = _STAGE_SAMPLES * stages * replicas if stages > 1 else 0
        return max(self.batch, min(wanted, self.limit))

    def count_steps(self, batch: int) -> tuple[int, int]:
        """Return the steps of the run and of an epoch with another ``batch``."""
        epoch = math.ceil(self.samples / batch)
        return self.steps or self.epochs * epoch, epoch

    def enlarge(
        self, batch: int, stages: int, noun: str = "sample"
    ) -> tuple[dict[str, Any], list[str]]:
        """Return the settings that change with a ``batch`` for so many ``stages`` in all replicas,
        and a line that says why, if any. ``noun`` is the word for a sample."""
        if batch == self.batch:
            return {}, []
        steps, epoch = self.count_steps(batch)
        settings: dict[str, Any] = {"train.batch": batch}
        if self.sets_eval_steps:
            settings["train.eval_steps"] = choose_eval_steps(steps, epoch)
        line = (
            f"batch: {batch} {noun}s instead of {self.batch}, so that {stages} stages "
            f"wait less for each other; that makes about {counted(steps, 'step')}"
        )
        if self.lr is not None:
            factor = min(math.sqrt(batch / self.batch), _MAX_LR_FACTOR)
            settings["train.lr"] = float(f"{self.lr * factor:.2g}")
            line += f", at the learning rate {settings['train.lr']:g} instead of {self.lr:g}"
        return settings, [line]
