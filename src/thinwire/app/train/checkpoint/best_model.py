"""Scores the best model of a resumed run again, if its validation loss has changed its meaning."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from thinwire import ranks
from thinwire.app.runs.checkpoint.latest import find_checkpoint
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.train.checkpoint.loading import load_predictors, load_weights
from thinwire.app.train.evaluation import evaluate

if TYPE_CHECKING:
    from thinwire.app.train.build import Run


def score_best_again(
    run: Run, run_folder: RunFolder, best: Mapping[str, Any]
) -> tuple[dict[str, Any], str]:
    """Return the journal's record of the ``best`` model with its present loss, and a line on it.

    This is collective, and leaves the run with the best model's state.
    """
    step = best["step"]
    forgotten = (
        f"the best model, of step {step}, can't be scored again, so the next one replaces it"
    )
    # Elastic replicas resume at different times, and so can't validate together.
    if run.place.coordinator is not None or not len(run.samples.validation):
        return {}, forgotten
    checkpoint, _ = find_checkpoint(run_folder, run.place.rank, run.place.world_size, step=step)
    if checkpoint is None or checkpoint.key.step != step:
        return {}, forgotten
    load_weights(run, checkpoint)
    load_predictors(run, checkpoint)
    run.replicas.reset_exchange(step)  # Local steps would else return to the first weights.
    loss = ranks.gather_json(evaluate(run, run.samples.validation, codec=True).loss)[0]
    if not math.isfinite(loss):
        return {}, forgotten
    line = (
        f"the best model, of step {step}, is scored again: its validation loss is {loss:.4f}, and "
        f"was {best['loss']:.4f}"
    )
    return {**best, "loss": loss}, line
