"""One training run from start to end, as every rank executes it.

thinwire train                                    two processes on this machine
torchrun --nproc-per-node 2 -m thinwire train     the same under torchrun

``train`` sets the run up (``setup.py``), calls ``fit``, and concludes (``conclusion.py``).
``fit`` is the training loop. Many of its calls are collective, so their order matters.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from typing import Any

import torch
from rich.console import Console

from thinwire.app.config.config import ResolvedConfig, TrainConfig
from thinwire.app.planning.resolve.traffic import keeps_shards_in_sync
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.tasks.base import Data
from thinwire.app.train import elastic
from thinwire.app.train.auto.automatic import (
    AutoPlanner,
    Replan,
    choose_initial_plan,
    describe_plan,
    is_early_in_epoch,
    update_plan,
)
from thinwire.app.train.auto.cuts import CutCheck
from thinwire.app.train.auto.depth import PipelineDepthTuner
from thinwire.app.train.bad_steps import BadSteps
from thinwire.app.train.base_probe import probe_base
from thinwire.app.train.build import Run
from thinwire.app.train.checkpoint.checkpoints import Checkpoints
from thinwire.app.train.checkpoint.run_data import record_data
from thinwire.app.train.checkpoint.stop import Stop, Stopped
from thinwire.app.train.conclusion import finish_run
from thinwire.app.train.evaluation import evaluate
from thinwire.app.train.examples import BeforeAfterAnswers
from thinwire.app.train.link_probes import LinkProbes
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report.journal import Journal
from thinwire.app.train.report.overview import print_results, write_report
from thinwire.app.train.setup import print_overview, record_interruption, restore_state, set_up_run
from thinwire.app.train.step import train_step
from thinwire.utils import ram


def train(
    config: ResolvedConfig,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    screen: Console,
    stop: Stop,
    show_overview: bool = True,
    show_results: bool = True,
    interruption: str = "",
) -> dict[str, Any]:
    """Train, evaluate and report.

    Args:
        config: The run's settings.
        data: The data to train and validate on.
        place: This process's rank and device.
        run_folder: The run's folder on this machine.
        screen: The console for the progress and the results.
        stop: Tracks whether a signal has asked the run to stop.
        show_overview: Whether to print an overview before training.
        show_results: Whether to print the results after training.
        interruption: Why the ranks have been started again, if a loss or a failure has caused it.

    Returns:
        The summary, which is the same on every rank.

    Raises:
        Stopped: A stop was requested, and a checkpoint has been saved.
        ConfigError: Another process is working on this run.
    """
    with run_folder.lock(place.rank):
        for restarts in itertools.count():
            try:
                summary = _build_and_train(
                    config,
                    data,
                    place,
                    run_folder,
                    screen,
                    stop,
                    restarts,
                    show_overview,
                    interruption,
                )
                break
            except Replan:  # ``auto`` needs another pipeline, which resumes from a checkpoint.
                run_folder = dataclasses.replace(run_folder, resumed=True)
            except Stopped:
                if run_folder.has_taken_over:
                    stop.reports_stop = True
                if place.rank == 0 or run_folder.has_taken_over:
                    write_report(run_folder.folder, screen)
                raise
    if show_results:
        print_results(screen, summary, run_folder.folder)
    return summary


def _record_inputs(run: Run, run_folder: RunFolder) -> None:
    """Keep what later commands need of the model's files and of the data."""
    if run_folder.local_rank == 0:
        run.task.save_base_files(run.config, run.data, run_folder.folder)
    if run.place.rank == 0:
        record_data(run.config, run.data, run_folder.folder)


def _prepare_first_step(
    run: Run, run_folder: RunFolder, screen: Console, examples: BeforeAfterAnswers, step: int
) -> None:
    """Measure the untrained model, unless the run has done steps already (collective)."""
    probe_base(run, run_folder, screen, step)
    examples.record_baseline(step)
    if not step:  # A run that starts again skips preparations that draw random numbers.
        torch.manual_seed(run.config.train.seed + run.place.data_shard)


def _build_and_train(
    requested: ResolvedConfig,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    screen: Console,
    stop: Stop,
    restarts: int,
    show_overview: bool,
    interruption: str,
) -> dict[str, Any]:
    """Train with one pipeline, until the run ends or ``auto`` needs another pipeline."""
    # Choose the codecs that are ``auto``, build the model, and load the state to start from.
    saved_exchange = run_folder.saved_exchange if run_folder.resumed and not restarts else None
    config, planner = choose_initial_plan(requested, data, place, screen, restarts, saved_exchange)
    run = set_up_run(config, data, place, run_folder, screen, show_overview)
    # This seeds dropout. It differs between replicas, so nothing that they share may depend on it.
    torch.manual_seed(config.train.seed + place.data_shard)
    with run.annotate_oom():
        progress = restore_state(run, run_folder, screen)
    if show_overview:
        print_overview(run, screen, run_folder.resumed)
    if run_folder.resumed and not restarts:
        record_interruption(run, run_folder, screen, progress.step, interruption)

    # The settings are stored as they were requested, so that a resumed run chooses its plan anew.
    run_folder.record_settings(requested, steps=run.steps, plan=config.plan)
    _record_inputs(run, run_folder)
    journal = Journal(run, run_folder, screen, progress.step)
    progress.restore_journal(journal)
    if planner is not None:
        planner.begin(run, journal)
    link_probes = LinkProbes(run, journal, screen)
    cut_check = CutCheck(run, journal, run_folder.folder, screen)
    checkpoints = Checkpoints(run, run_folder, journal, progress.step)
    examples = BeforeAfterAnswers(run, run_folder, screen)
    bad_steps = BadSteps(run, journal, run_folder, screen)

    with run.tolerate_lost_ranks(), run.annotate_oom(), bad_steps.explain_errors():
        _prepare_first_step(run, run_folder, screen, examples, progress.step)
        if place.device.type == "cpu":  # Each step reuses the pages of the last one's activations.
            ram.keep_heap()
        with journal, stop.track_training(run.pipeline, run_folder.folder):
            if journal.is_unvalidated:  # The checkpoint was taken before its step's validation.
                epoch = math.ceil(progress.step / run.steps_per_epoch)
                _run_validation(run, journal, checkpoints, progress.step, epoch)
            try:
                fit(
                    run,
                    journal,
                    checkpoints,
                    bad_steps,
                    link_probes,
                    cut_check,
                    progress.step,
                    planner,
                )
            except Replan as replan:
                checkpoints.save(replan.step, references=True)
                run.close()
                raise
        ram.give_back_heap()
        summary = finish_run(run, journal, checkpoints, run_folder, screen, examples, bad_steps)
    stop.mark_complete(run_folder.folder)
    return summary


def fit(
    run: Run,
    journal: Journal,
    checkpoints: Checkpoints,
    bad_steps: BadSteps,
    link_probes: LinkProbes,
    cut_check: CutCheck,
    steps_done: int,
    planner: AutoPlanner | None = None,
) -> None:
    """Run the training loop from step ``steps_done + 1`` to the end.

    Raises:
        Stopped: A stop was requested, and the last step has been saved.
        Replan: The next steps need another pipeline.
    """
    depth_tuner = PipelineDepthTuner(run, journal)
    batches = run.iter_batches(steps_done)
    batch = next(batches)
    step = steps_done + 1

    while step <= run.steps and not _should_stop_early(run, journal):
        # Look one batch ahead, which spares the next step a round trip. In rounds of local steps
        # that end by time, a slow replica leaves out the steps in between.
        skipped = run.replicas.begin_step(step, run.steps)
        next_batch = next(itertools.islice(batches, skipped, None))
        is_last = step == run.steps
        epoch = batch.epoch + 1
        ends_epoch = is_last or next_batch.epoch != batch.epoch

        lr = _set_learning_rate(run, step)

        # Run the forward and backward pass and the optimizer. A step that is not finite is skipped.
        measure = _should_measure_error(run, step, planner)
        journal.begin_step(step)
        upcoming = None if is_last else next_batch
        probe = link_probes.begin_step(step, batch)
        result = train_step(
            run, step, batch, upcoming, measure, journal.start_optimizer_timer, probe, journal.pause
        )
        bad_steps.end_step(step, batch, result)

        # Synchronize with the other replicas, and with the other tensor-parallel shards.
        result = run.replicas.end_step(step, result, batch.targets, is_last)
        _align_tensor_shards(run)

        # Log the step. Its times show how far the stages should run ahead, and any bad cut.
        should_log = ends_epoch or journal.should_read_counters(step)
        journal.end_step(step, epoch, lr, result, should_log, measure, batch.targets)
        if not is_last:
            depth_tuner.end_step(step)
            cut_check.end_step()

        # Give the links more bits or fewer, by the harm that they have done in this step.
        link_probes.end_step(step, batch, probe)

        # Validate, which may end the run early, and save a checkpoint.
        if _should_validate(run, step, ends_epoch):
            checkpoints.save_before_validation(step, result.stop)
            _run_validation(run, journal, checkpoints, step, epoch)
        is_last = is_last or _should_stop_early(run, journal)
        if is_last:
            _merge_replicas(run, bad_steps)
        checkpoints.end_step(step, is_last, result.stop)

        # Only between two steps may replicas join, the run stop, or the codecs change.
        elastic.admit_replicas(run, step, result.stop or is_last)
        if result.stop:
            raise Stopped(step, run.steps)
        if planner is not None and measure and not is_last:
            _adapt_plan(planner, run, journal, link_probes, step)

        step += 1 + skipped
        batch = next_batch


def _set_learning_rate(run: Run, step: int) -> float:
    """Give the optimizer the learning rate of a step, and return it."""
    lr = compute_lr(step, run.steps, run.config.train)
    for group in run.optimizer.param_groups:
        group["lr"] = lr
    return lr


def _align_tensor_shards(run: Run) -> None:
    """Keep tensor-parallel shards from drifting apart in the tensors that all of them hold."""
    if run.tensor_shards is not None and not keeps_shards_in_sync(run.config):
        run.tensor_shards.broadcast_unsharded(run.replicas.tensors)


def _should_measure_error(run: Run, step: int, planner: AutoPlanner | None) -> bool:
    """Return whether a step measures the errors of its codecs."""
    interval = run.config.train.measure_every
    if interval <= 0:
        return False
    if step == run.steps:
        return True
    if planner is None:
        return step % interval == 0
    if run.config.parallel.sync_seconds:
        # ``auto`` needs all replicas, and only the last step of a round is sure to be taken by all.
        return run.is_due(step, interval)
    return step % interval == 0 or is_early_in_epoch(step, run.steps_per_epoch)


def _should_validate(run: Run, step: int, ends_epoch: bool) -> bool:
    """Return whether a validation is due: after an epoch, or every ``train.eval_steps`` steps."""
    config = run.config.train
    interval = config.eval_steps
    if interval is None and config.tracks_best and run.config.parallel.sync_every:
        interval = run.steps_per_epoch  # The best model must be that of all replicas.

    if not len(run.samples.validation):
        return False
    if step == run.steps:  # The closing evaluation follows, but it does not choose the best model.
        return config.tracks_best
    return ends_epoch if interval is None else run.is_due(step, interval)


def _run_validation(
    run: Run, journal: Journal, checkpoints: Checkpoints, step: int, epoch: int
) -> None:
    """Validate with the codecs on, and keep track of the best model (collective)."""
    evaluation = evaluate(run, run.samples.validation, codec=True)
    journal.record_validation(step, epoch, evaluation)
    if run.config.train.tracks_best:
        journal.best.update(run, step, evaluation.loss)
    checkpoints.record_best_if_saved(step)


def _should_stop_early(run: Run, journal: Journal) -> bool:
    """Return whether too many validations in a row have not improved the loss."""
    patience = run.config.train.early_stopping_patience or math.inf
    return journal.best.stale >= patience


def _merge_replicas(run: Run, bad_steps: BadSteps) -> None:
    """Merge the replicas into one model for the final evaluation (collective).

    Raises NonFiniteError if no step has changed the weights.
    """
    bad_steps.check_any_step_applied()
    run.replicas.average_models()
    run.replicas.sync_buffers()


def _adapt_plan(
    planner: AutoPlanner, run: Run, journal: Journal, link_probes: LinkProbes, step: int
) -> None:
    """Let ``auto`` change the codecs after a measured step (collective). May raise Replan."""
    plan = update_plan(planner, run, journal, step)
    if plan is not None:
        journal.record_plan(step, plan, describe_plan(plan))
        link_probes.rebase(step, plan)


def compute_lr(step: int, steps: int, config: TrainConfig) -> float:
    """Return the learning rate of a step, which counts from 1.

    It rises linearly during the warm-up, and then decays as ``config.schedule`` says.
    """
    warmup = _count_warmup_steps(steps, config)
    if config.warmup_rule != "thinwire":  # transformers counts from 0.
        step -= 1
        steps -= 1
    if warmup and step <= warmup:
        return config.lr * step / warmup
    if config.schedule == "constant":
        return config.lr
    progress = (step - warmup) / (steps - warmup + 1)
    is_linear = config.schedule == "linear"
    decay = 1 - progress if is_linear else 0.5 * (1 + math.cos(math.pi * progress))
    return config.lr * (decay * (1 - config.min_lr_ratio) + config.min_lr_ratio)


def _count_warmup_steps(steps: int, config: TrainConfig) -> int:
    """Return the length of the warm-up, rounded as ``config.warmup_rule`` does it."""
    share = min(config.warmup * steps, config.warmup_limit or math.inf)
    if config.warmup_rule == "transformers":
        return config.warmup_steps or math.ceil(share)
    if config.warmup_rule == "axolotl":
        count = config.warmup_steps or int(share)
        return 2 if count == 1 else count
    return config.warmup_steps or max(1, round(share))
