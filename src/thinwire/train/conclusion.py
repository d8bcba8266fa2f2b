"""Concludes a run after its last step: evaluates the model, and writes the summary and report."""

from __future__ import annotations

import contextlib
from typing import Any

from rich.console import Console

from thinwire.planning.estimate import storage
from thinwire.train.bad_steps import BadSteps
from thinwire.train.build import Run
from thinwire.train.checkpoint import checkpoint_part
from thinwire.train.checkpoint.latest import find_checkpoint
from thinwire.train.checkpoint.metrics import SUMMARY, replace_non_finite, write_json
from thinwire.train.checkpoint.resume import load_weights
from thinwire.train.checkpoint.run_folder import RunFolder, read_run_info
from thinwire.train.evaluation import evaluate_splits
from thinwire.train.examples import BeforeAfterAnswers
from thinwire.train.report.journal import Journal
from thinwire.train.report.overview import write_report
from thinwire.train.report.summary import build_summary
from thinwire.utils.console.screen import say, waiting


def finish_run(
    run: Run,
    journal: Journal,
    run_folder: RunFolder,
    screen: Console,
    examples: BeforeAfterAnswers,
    bad_steps: BadSteps,
) -> dict[str, Any]:
    """Evaluate the run's model, release its resources, and write its summary (collective)."""
    if 0 < journal.best.step < journal.step:
        _load_best_model(run, journal, run_folder, screen)

    with contextlib.closing(journal.loggers), waiting(screen, "validating …"):
        scores = evaluate_splits(run)
        bad_steps.check_final_loss_finite(scores)
        answers = examples.compare_answers()
        summary = build_summary(run, journal, scores)
        if answers:
            summary["examples"] = answers
        before = read_run_info(run_folder.folder).get("val_loss_before")
        if isinstance(before, float):
            summary["val_loss_before"] = before
        journal.loggers.log(scores | {"step": journal.step})
    run.close()
    _discard_unsaved_references(run_folder, run.place.rank)

    journal.take_over_if_leader()
    # A run may have resumed from a checkpoint that it had written, but not yet recorded.
    run_folder.update_info(committed=journal.step, best=journal.best.step)
    if run.is_leader:
        write_json(run_folder.folder / SUMMARY, replace_non_finite(summary))
        write_report(run_folder.folder, screen)
    return summary


def _load_best_model(run: Run, journal: Journal, run_folder: RunFolder, screen: Console) -> None:
    """Load the weights that had the lowest validation loss, if they were saved (collective)."""
    best, _ = find_checkpoint(run_folder, run.place.rank, run.place.world_size)
    if best is not None and best.key.step == journal.best.step:
        load_weights(run, run_folder, best)
    else:  # For example, this replica was absent at that step.
        line = f"note: the best model, that of step {journal.best.step}, is not in this folder"
        say(screen, f"{line}; the result here is the last model")
        journal.best.step = 0


def _discard_unsaved_references(run_folder: RunFolder, rank: int) -> None:
    """Delete this rank's references on disk, unless its last checkpoint needs them."""
    rank_folder = checkpoint_part.rank_folder(run_folder.shard_root, rank)
    shards = list(checkpoint_part.iter_shards(rank_folder))
    if not shards or not shards[-1].manifest["pipeline"]["references"]:
        storage.delete_references(rank_folder / checkpoint_part.REFERENCES)
