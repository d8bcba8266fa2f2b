"""Evaluation: the mean loss of samples that are not trained on, and where they are labelled, the
accuracy."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass

from thinwire.console.bar import tracked
from thinwire.train.run import ranks
from thinwire.train.run.build import Run
from thinwire.train.settings.config import ConfigError
from thinwire.train.tasks.batches import Samples, evaluation_batches
from thinwire.train.tasks.pretrained.entities import f1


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


def evaluate(run: Run, samples: Samples, codec: bool) -> Evaluation:
    """Evaluate ``samples`` with the plan's codecs on the links or without.

    Replicas share them while they are alike; of those that train by themselves each evaluates all.
    Raises ConfigError if there are no samples.
    """
    if not len(samples):
        raise ConfigError(
            "the run has no validation samples, since data.validation is 0; name other data with "
            "--data.path, or take --split test if the data has that split"
        )
    config, shares = run.config, run.replicas.alike
    if run.slices is not None:
        run.slices.begin(None, codec)
    run.replicas.unite()
    if shares:
        run.replicas.share_buffers()
    sums: list[float] = [0.0, 0]  # the loss and what it counts, then what is right, if that is told
    batches = evaluation_batches(samples, config.replica_batch, config.pipeline.microbatches)
    if shares:
        present = [r for r in range(run.place.replicas) if r not in run.replicas.lost]
        batches = itertools.islice(batches, present.index(run.place.replica), None, len(present))
    rows = config.train.batch if shares else config.replica_batch
    for batch in tracked("validating", batches, len(samples) / rows):
        part = run.sized(batch, samples)
        result = run.pipeline.eval(
            *part.entering(),
            target=part.target,
            lengths=part.lengths,
            codec=codec,
            context=run.context_of(part) if codec else None,
        )
        told = () if result.correct is None else (result.correct, *result.counts)
        sums = _added([sums, [result.loss_sum, result.tokens, *told]])
    run.pipeline.take_timers()  # starts them anew: evaluation is no part of a step
    run.replicas.take_timers()
    if shares:
        sums = _added(ranks.gather_json(sums, run.groups.data))
    loss_sum, count, *right = sums
    accuracy = right[0] / count if right and count else None
    return Evaluation(loss_sum / max(count, 1), accuracy, run.task.perplexity, f1(right[1:]))


def _added(rows: Iterable[Iterable[float]]) -> list[float]:
    """The sums of columns, of which some rows may lack the last."""
    return [sum(column) for column in itertools.zip_longest(*rows, fillvalue=0)]


def final_numbers(run: Run) -> dict[str, float]:
    """What a run has reached, as its summary names it: of validation and test samples the loss,
    codec off and on, and the accuracy or the perplexity where there is one."""
    found: dict[str, float] = {}
    plan = run.config.plan
    exact = plan.forward in ("raw", "off") and not plan.edges and run.slices is None
    for name, samples in run.samples.parts.items():
        if not len(samples):
            continue
        off = evaluate(run, samples, codec=False).numbers
        on = off if exact else evaluate(run, samples, codec=True).numbers
        for ending, numbers in (("", off), ("_codec", on)):
            found |= {f"{name}_{key}{ending}": value for key, value in numbers.items()}
    return found


@dataclass
class Best:
    """The lowest validation ``loss`` so far, after which ``step``, 0 before the first validation,
    and how many validations in a row were ``stale``."""

    step: int = 0
    loss: float = 0.0
    stale: int = 0

    def judge(self, step: int, loss: float, threshold: float) -> None:
        """Take in a validation; all ranks go by the loss of the first (collective)."""
        loss = ranks.gather_json(loss)[0]
        lowest = self.loss if self.step else math.inf
        self.stale = 0 if loss < lowest - threshold else self.stale + 1
        if loss < lowest:
            self.step, self.loss = step, loss
