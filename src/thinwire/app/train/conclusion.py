"""Concludes a run after its last step: evaluates the model, and writes the summary and report."""

from __future__ import annotations

import contextlib
from typing import Any

from rich.console import Console

from thinwire import ranks
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.latest import find_checkpoint, shards_per_replica
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.bad_steps import BadSteps
from thinwire.app.train.build import Run
from thinwire.app.train.checkpoint.checkpoints import Checkpoints
from thinwire.app.train.checkpoint.loading import load_weights
from thinwire.app.train.examples import BeforeAfterAnswers
from thinwire.app.train.final_validation import FinalValidation
from thinwire.app.train.report.journal import Journal
from thinwire.app.train.report.metric_names import read_scores
from thinwire.app.train.report.overview import write_report
from thinwire.app.train.report.summary import build_summary
from thinwire.utils.console.screen import say, waiting
from thinwire.utils.lock import is_held


def finish_run(
    run: Run,
    journal: Journal,
    checkpoints: Checkpoints,
    run_folder: RunFolder,
    screen: Console,
    examples: BeforeAfterAnswers,
    bad_steps: BadSteps,
    final_validation: FinalValidation,
) -> dict[str, Any]:
    """Evaluate the run's model, release its resources, and write its summary (collective)."""
    keeps_best = run.config.train.keeps_best
    validation = None  # of the run's model, if the loop has made it
    if keeps_best and 0 < journal.best.step < journal.step:
        _load_best_model(run, journal, checkpoints, run_folder, screen)
    elif not _has_merging_changed_model(run):
        validation = journal.last_validation.get(journal.step)
    best_step = journal.best.step if keeps_best else 0
    if run.config.is_rearranged and best_step in (0, journal.step):
        _rewrite_last_if_moved(run, journal.step, checkpoints, run_folder)

    with contextlib.closing(journal.loggers):
        with waiting(screen, "validating …"):
            scores = final_validation.evaluate_splits(validation)
        bad_steps.check_final_loss_finite(scores)
        answers = examples.compare_answers()
        summary = build_summary(run, journal, scores) | final_validation.summary
        if answers:
            summary["examples"] = answers
        if explanation := _explain_validation(run, scores):
            summary["explanation"] = explanation
        info = RunInfo.read(run_folder.folder)
        if info.val_loss_before is not None:
            summary["val_loss_before"] = info.val_loss_before
        if info.base_divergence:
            summary["base_divergence"] = info.base_divergence
        if journal.link_harm.tokens:
            summary["link_divergence"] = journal.link_harm.summarize(run.config.plan.max_kl)
        journal.loggers.log(scores | {"step": journal.step})
    run.close()
    _delete_references(run, run_folder)

    journal.take_over_if_leader()
    # A run may have resumed from a checkpoint that it had written, but not yet recorded.
    run_folder.update_info(committed=journal.step, best=best_step)
    if run.is_leader:
        StoredRun(run_folder.folder).write_summary(replace_non_finite(summary))
        write_report(run_folder.folder, screen)
    return summary


def _explain_validation(run: Run, scores: dict[str, float]) -> str | None:
    """Return the task's sentence on the validation scores, if it has one (collective)."""
    if "val_loss" not in scores:
        return None
    samples = len(run.samples.validation)
    if run.config.data.own:  # The scores are those of all replicas' samples.
        samples = sum(run.replicas.gather(samples))
    return run.task.explain_scores(read_scores(scores, "val"), samples)


def _has_merging_changed_model(run: Run) -> bool:
    """Return whether the replicas' closing merge may have changed the model that was validated
    last (collective)."""
    replicas = run.replicas
    if not (run.config.train.tracks_best and run.config.parallel.sync_every):
        return False  # A validation merges replicas that exchange in every step.
    return any(ranks.gather_json(bool(replicas.buffers) or not replicas.are_in_step))


def _load_best_model(
    run: Run, journal: Journal, checkpoints: Checkpoints, run_folder: RunFolder, screen: Console
) -> None:
    """Load the weights that had the lowest validation loss, if they were saved (collective)."""
    best, _ = find_checkpoint(run_folder, run.place.rank, run.place.world_size)
    if best is not None and best.key.step == journal.best.step:
        load_weights(run, best)
        # The first machine asks each other one for the shards of the ranks that it has now.
        shard = best.shards.get(run.place.rank)
        is_in_place = shard is not None and _has_present_ranks(run, shard)
        if run.config.machines and not all(ranks.gather_json(is_in_place)):
            checkpoints.rewrite(best.key.step)
    else:  # For example, this replica was absent at that step.
        line = f"note: the best model, that of step {journal.best.step}, is not in this folder"
        say(screen, f"{line}; the result here is the last model")
        journal.best.step = 0


def _rewrite_last_if_moved(
    run: Run, step: int, checkpoints: Checkpoints, run_folder: RunFolder
) -> None:
    """Save the last step again if the run has been arranged again after it (collective)."""
    own_folder = checkpoint_part.rank_folder(run_folder.shard_root, run.place.rank)
    shards = (x for x in checkpoint_part.iter_shards(own_folder) if x.manifest["step"] == step)
    is_in_place = any(_has_present_ranks(run, shard) for shard in shards)
    if not all(ranks.gather_json(is_in_place)):
        checkpoints.rewrite(step)


def _has_present_ranks(run: Run, shard: checkpoint_part.Shard) -> bool:
    """Return whether a shard was saved by as many ranks and replicas as the run has now."""
    size = run.place.world_size
    replica_size = run.config.processes // run.config.parallel.data
    return (shard.manifest["world_size"], shards_per_replica(shard)) == (size, replica_size)


def _delete_references(run: Run, run_folder: RunFolder) -> None:
    """Delete the references on this machine, unless they are kept for training longer."""
    own_folder = checkpoint_part.rank_folder(run_folder.shard_root, run.place.rank)
    shards = list(checkpoint_part.iter_shards(own_folder))
    is_saved = bool(shards and shards[-1].manifest["pipeline"]["references"])
    if is_saved and run.config.checkpoint.keeps_references:
        return
    checkpoint_part.delete_references(own_folder)
    if run_folder.local_rank != 0 or run.config.checkpoint.keeps_references:
        return
    # The copy has references too, as do the ranks that this machine had in earlier arrangements.
    for root in run_folder.all_shard_roots():
        for parent in (root, root / checkpoint_part.COPY):
            for folder in checkpoint_part.rank_folders(parent).values():
                runs = {shard.manifest["run"] for shard in checkpoint_part.iter_shards(folder)}
                if runs <= {run_folder.run_id} and not is_held(folder):
                    checkpoint_part.delete_references(folder)
