"""The ``Trainer``: one training run from start to end, as every rank executes it.

thinwire train                                    two processes on this machine
torchrun --nproc-per-node 2 -m thinwire train     the same under torchrun

Its constructor sets the run up (``setup.py``). ``train`` is the training loop, which calls
``train_step``, and concludes (``conclusion.py``). Many calls are collective, so the order matters.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from typing import Any

import torch
from rich.console import Console

from thinwire.app.config.config import ResolvedConfig
from thinwire.app.planning.resolve.traffic import keeps_shards_in_sync
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.pretrained.chats.chat_setup import record_prompt_form
from thinwire.app.train import elastic
from thinwire.app.train.auto.automatic import (
    Replan,
    choose_initial_plan,
    describe_plan,
    is_early_in_epoch,
    update_plan,
)
from thinwire.app.train.auto.cuts import CutCheck
from thinwire.app.train.auto.depth import PipelineDepthTuner
from thinwire.app.train.bad_steps import BadSteps, SkippedStep
from thinwire.app.train.base_probe import compare_with_original
from thinwire.app.train.build import ReplicaBatch
from thinwire.app.train.checkpoint.checkpoints import Checkpoints
from thinwire.app.train.checkpoint.run_data import record_data
from thinwire.app.train.checkpoint.stop import Stop, Stopped
from thinwire.app.train.conclusion import finish_run
from thinwire.app.train.evaluation import evaluate
from thinwire.app.train.examples import BeforeAfterAnswers
from thinwire.app.train.final_validation import FinalValidation
from thinwire.app.train.learning_rate import compute_lr
from thinwire.app.train.link_probes import LinkProbes
from thinwire.app.train.place import RankPlace
from thinwire.app.train.probe import Probe
from thinwire.app.train.report.journal import Journal
from thinwire.app.train.report.overview import print_results, write_report
from thinwire.app.train.setup import print_overview, record_interruption, restore_state, set_up_run
from thinwire.pipeline import StepResult
from thinwire.pipeline.link.probing import ProbePass
from thinwire.utils import ram


class Trainer:
    """Trains with one pipeline, until the run ends or ``auto`` needs another pipeline.

    The arguments are those of ``run_training``. ``restarts`` counts the earlier pipelines.
    """

    def __init__(
        self,
        requested: ResolvedConfig,
        data: Data,
        place: RankPlace,
        run_folder: RunFolder,
        screen: Console,
        restarts: int,
        show_overview: bool,
        interruption: str,
    ) -> None:
        # Choose the codecs that are ``auto``, build the model, and load the state to start from.
        is_resumed = run_folder.resumed and not restarts
        exchange = run_folder.saved_exchange if is_resumed else None
        config, planner = choose_initial_plan(requested, data, place, screen, restarts, exchange)
        run = set_up_run(config, data, place, run_folder, screen, show_overview)
        # This seeds dropout. It differs between replicas, so nothing that they share may depend
        # on it.
        torch.manual_seed(config.train.seed + place.data_shard)
        with run.annotate_oom():
            progress = restore_state(run, run_folder, screen)
        if show_overview:
            print_overview(run, screen, run_folder.resumed)
        if is_resumed:
            record_interruption(run, run_folder, screen, progress.step, interruption)

        # The settings are stored as they were requested, so a resumed run chooses its plan anew.
        run_folder.record_settings(requested, steps=run.steps, plan=config.plan)
        # Keep what later commands need of the model's files and of the data.
        if run_folder.local_rank == 0:
            run.task.save_base_files(run.config, run.data, run_folder.folder)
            record_prompt_form(run.config, run.data, run_folder.folder)
        if place.rank == 0:
            record_data(run.config, run.data, run_folder.folder)

        self.run = run
        self.run_folder = run_folder
        self.screen = screen
        self.restored_step = progress.step
        self.planner = planner
        self.journal = Journal(run, run_folder, screen, progress.step)
        progress.restore_journal(self.journal)
        if planner is not None:
            planner.begin(run, self.journal)
        self.link_probes = LinkProbes(run, self.journal, screen)
        self.final_validation = FinalValidation(run, self.link_probes)
        self.cut_check = CutCheck(run, self.journal, run_folder.folder, screen)
        self.checkpoints = Checkpoints(run, run_folder, self.journal, progress.step)
        self.examples = BeforeAfterAnswers(run, run_folder, screen)
        self.bad_steps = BadSteps(run, self.journal, run_folder, screen)

    def train(self, stop: Stop) -> dict[str, Any]:
        """Train from the restored step to the end, evaluate, and return the summary.

        Raises:
            Stopped: A stop was requested, and the last step has been saved.
            Replan: The next steps need another pipeline, and the last step has been saved.
        """
        run = self.run
        journal = self.journal
        folder = self.run_folder
        with run.tolerate_lost_ranks(), run.annotate_oom(), self.bad_steps.explain_errors():
            self._prepare_first_step()
            if run.place.device.type == "cpu":
                ram.keep_heap()  # Each step reuses the pages of the last one's activations.
            with journal, stop.track_training(run.pipeline, folder.folder):
                if journal.is_unvalidated:  # The checkpoint was taken before its step's validation.
                    epoch = math.ceil(self.restored_step / run.steps_per_epoch)
                    self._validate(self.restored_step, epoch)
                try:
                    self._run_steps()
                except Replan as replan:
                    self.checkpoints.save(replan.step, references=True)
                    run.close()
                    raise
            ram.give_back_heap()
            summary = finish_run(
                run,
                journal,
                self.checkpoints,
                folder,
                self.screen,
                self.examples,
                self.bad_steps,
                self.final_validation,
            )
        stop.mark_complete(folder.folder)
        return summary

    def _run_steps(self) -> None:
        """Run the training loop."""
        run = self.run
        depth_tuner = PipelineDepthTuner(run, self.journal)
        batches = run.iter_batches(self.restored_step)
        batch = next(batches)
        step = self.restored_step + 1

        while step <= run.steps and not self._should_stop_early():
            # Look one batch ahead, which spares the next step a round trip. In rounds of local
            # steps that end by time, a slow replica leaves out the steps in between.
            left_out = run.replicas.begin_step(step, run.steps)
            next_batch = next(itertools.islice(batches, left_out, None))
            is_last = step == run.steps
            epoch = batch.epoch + 1
            ends_epoch = is_last or next_batch.epoch != batch.epoch

            lr = self._set_learning_rate(step)

            # Train on the step's samples, and synchronize with the other replicas and with the
            # other tensor-parallel shards.
            measure = self._should_measure_error(step)
            self.journal.begin_step(step)
            result, probe = self._make_updates(step, batch, next_batch, measure)
            self._align_tensor_shards()

            # Log the step. Its times show how far the stages should run ahead, and any bad cut.
            should_log = ends_epoch or self.journal.should_read_counters(step)
            self.journal.end_step(step, epoch, lr, result, should_log, measure, batch.num_targets)
            if not is_last:
                depth_tuner.end_step(step)
                self.cut_check.end_step()

            # Give the links more bits or fewer, by the harm that they have done in this step.
            self.link_probes.end_step(step, batch, probe)

            # Validate, which may end the run early, and save a checkpoint.
            if self._should_validate(step, ends_epoch):
                self.checkpoints.save_before_validation(step, result.stop)
                self._validate(step, epoch)
            is_last = is_last or self._should_stop_early()
            if is_last:
                self._merge_replicas()
            self.checkpoints.end_step(step, is_last, result.stop)

            # Only between two steps may replicas join, the run stop, or the codecs change.
            elastic.admit_replicas(run, step, result.stop or is_last)
            if result.stop:
                raise Stopped(step, run.steps)
            if measure and not is_last:
                self._adapt_plan(step)

            step += 1 + left_out
            batch = next_batch

    def _make_updates(
        self, step: int, batch: ReplicaBatch, next_batch: ReplicaBatch, measure: bool
    ) -> tuple[StepResult, Probe | None]:
        """Update the weights, exchange with the other replicas, and return the result and probe.

        A step has one update. While replicas are absent, it has extra ones for their samples, and
        its loss is that of the last.
        """
        run = self.run
        replicas = run.replicas
        is_last = step == run.steps
        members = replicas.agree_on_members()
        updates = run.split_into_updates(batch, members)

        extra_tokens = 0
        should_stop = False
        for update, following in itertools.pairwise(updates):
            result = self.train_step(step, update, following)
            self.bad_steps.end_step(step, update, result)
            extra_tokens += result.tokens
            if replicas.reducer is not None:  # A round of local steps counts only whole steps.
                result = replicas.end_step(step, result, update.num_targets, is_last=False)
                should_stop = should_stop or result.stop

        # Run the forward and backward pass and the optimizer. An update that is not finite is
        # skipped.
        update = updates[-1]
        next_update = None if is_last else run.split_into_updates(next_batch, members)[0]
        probe = self.link_probes.begin_step(step, update)
        result = self.train_step(step, update, next_update, measure, probe)
        self.bad_steps.end_step(step, update, result)

        result = dataclasses.replace(result, tokens=result.tokens + extra_tokens)
        result = replicas.end_step(step, result, batch.num_targets, is_last)
        return dataclasses.replace(result, stop=result.stop or should_stop), probe

    def train_step(
        self,
        step: int,
        batch: ReplicaBatch,
        next_batch: ReplicaBatch | None,
        measure: bool = False,
        probe: Probe | None = None,
    ) -> StepResult:
        """Run the forward and backward pass of a step, and update the weights if all is finite.

        Args:
            step: The number of the step, from 1.
            batch: This replica's batch.
            next_batch: Its next batch, or None in the last step.
            measure: Whether to measure the errors of the codecs.
            probe: A probe of this step's links, which is finished before the weights change.
        """
        run = self.run
        first_pass = probe.first if probe and probe.is_training else None
        optimizer: Any = run.optimizer
        # Replicas that add up their gradients divide their losses by the targets of all of them.
        num_targets = None if run.replicas.reducer is None else batch.num_targets
        if run.needs_closure:
            next_batch = None  # Such an optimizer passes the same samples twice.

        def compute_gradients() -> StepResult:
            result = self.forward_backward(
                step, batch, num_targets, next_batch, measure, first_pass
            )
            self.journal.start_optimizer_timer()
            return result

        if run.needs_closure:
            optimizer.steps = step - 1  # A checkpoint has only the state of parameters.
            result: StepResult = optimizer.step(
                compute_gradients, lambda: self._accumulate_epoch_gradient(step, batch.epoch)
            )
            return result
        optimizer.zero_grad(set_to_none=True)
        # The forward pass updates running statistics, before anyone knows whether it is finite.
        buffers = [x for norm in run.norm_layers if norm.training for x in norm.buffers()]
        saved_buffers = [(x, x.clone()) for x in buffers]

        def restore_buffers() -> None:
            for buffer, saved in saved_buffers:
                buffer.copy_(saved)

        result = compute_gradients()
        # A run that has chosen float16 by itself loses no step to it. It lowers the loss scale as
        # far as that helps, and then makes a last attempt in float32.
        can_repeat = run.fallback.repeats_steps
        while result.overflow and can_repeat:
            if run.scale.is_bad_step(result):
                run.fallback.leave_float16(f"step {step} overflows")
                can_repeat = False
            else:
                run.scale.update(overflow=True)
            restore_buffers()
            optimizer.zero_grad(set_to_none=True)
            result = compute_gradients()
        if run.scale.is_bad_step(result):
            restore_buffers()
            return SkippedStep(**vars(result))
        if run.scale.update(result.overflow):  # After an overflow, only the loss scale changes.
            if probe is not None:
                with self.journal.pause():  # The probe's time does not count as the step's.
                    probe.finish()
            run.stopwatch.begin_step()
            with run.stopwatch.running():
                optimizer.step()
        return result

    def _accumulate_epoch_gradient(self, step: int, epoch: int) -> None:
        """Accumulate the gradient of an epoch's mean loss, in which a short batch counts less."""
        run = self.run
        first_step = epoch * run.steps_per_epoch
        batches = list(itertools.islice(run.iter_batches(first_step), run.steps_per_epoch))
        num_targets = sum(batch.num_targets for batch in batches)
        for batch, next_batch in zip(batches, [*batches[1:], None], strict=True):
            self.forward_backward(step, batch, num_targets, next_batch, measure=False)

    def forward_backward(
        self,
        step: int,
        batch: ReplicaBatch,
        num_targets: int | None,
        next_batch: ReplicaBatch | None,
        measure: bool,
        probe: ProbePass | None = None,
    ) -> StepResult:
        """Run both passes of a batch, whose loss is divided by ``num_targets``."""
        run = self.run
        training = run.samples.training
        samples, shapes = run.microbatching.split_batch(run.load_batch(batch), training)
        if run.tensor_shards is not None:
            run.tensor_shards.begin_pass(step, codec=step > run.dense_steps)
        next_sample_ids = None
        if next_batch is not None:
            next_sample_ids = training.sample_ids(next_batch.indices, next_batch.epoch)
            # Prefixes have ids too.
            if run.microbatching.sharing.prefixes and run.pipeline.link_schemes.needs_keys:
                next_samples, _ = run.microbatching.split_batch(
                    run.load_batch(next_batch), training
                )
                next_sample_ids = next_samples.sample_ids
        inputs, context = run.prepare_inputs(samples)
        return run.pipeline.step(
            *inputs,
            target=samples.target,
            sample_ids=samples.sample_ids,
            lengths=samples.lengths,
            next_sample_ids=next_sample_ids,
            dense=step <= run.dense_steps,
            measure=measure,
            context=context,
            count=num_targets,
            loss_scale=run.scale.value,
            microbatch_shapes=shapes,
            extras=samples.extras,
            probe=probe,
        )

    def _prepare_first_step(self) -> None:
        """Measure the untrained model, unless the run has done steps already (collective)."""
        step = self.restored_step
        compare_with_original(self.run, self.run_folder, self.screen, step)
        self.examples.record_baseline(step)
        if not step:  # These draw random numbers, and a run that starts again skips them.
            torch.manual_seed(self.run.config.train.seed + self.run.place.data_shard)

    def _set_learning_rate(self, step: int) -> float:
        """Give the optimizer the learning rate of a step, and return it."""
        lr = compute_lr(step, self.run.steps, self.run.config.train)
        for group in self.run.optimizer.param_groups:
            group["lr"] = lr
        return lr

    def _align_tensor_shards(self) -> None:
        """Keep tensor-parallel shards from drifting apart in the tensors that all of them hold."""
        if self.run.tensor_shards is not None and not keeps_shards_in_sync(self.run.config):
            self.run.tensor_shards.broadcast_unsharded(self.run.replicas.tensors)

    def _should_measure_error(self, step: int) -> bool:
        """Return whether a step measures the errors of its codecs."""
        run = self.run
        interval = run.config.train.measure_every
        if interval <= 0:
            return False
        if step == run.steps:
            return True
        if self.planner is None:
            return step % interval == 0
        if run.config.parallel.sync_seconds:
            # ``auto`` needs all replicas, and only a round's last step is sure to be taken by all.
            return run.is_due(step, interval)
        return step % interval == 0 or is_early_in_epoch(step, run.steps_per_epoch)

    def _should_validate(self, step: int, ends_epoch: bool) -> bool:
        """Return whether a validation is due: after an epoch, or by ``train.eval_steps``."""
        run = self.run
        config = run.config.train
        interval = config.eval_steps
        if interval is None and config.tracks_best and run.config.parallel.sync_every:
            interval = run.steps_per_epoch  # The best model must be that of all replicas.

        if not len(run.samples.validation):
            return False
        if step == run.steps:  # The closing evaluation follows, but does not choose the best model.
            return config.tracks_best
        return ends_epoch if interval is None else run.is_due(step, interval)

    def _validate(self, step: int, epoch: int) -> None:
        """Validate with the codecs on, and keep track of the best model (collective)."""
        if step == self.run.steps:
            evaluation = self.final_validation.validate_last_step()
        else:
            evaluation = evaluate(self.run, self.run.samples.validation, codec=True)
        self.journal.record_validation(step, epoch, evaluation)
        if self.run.config.train.tracks_best:
            self.journal.best.update(self.run, step, evaluation.loss)
        self.checkpoints.record_best_if_saved(step)

    def _should_stop_early(self) -> bool:
        """Return whether too many validations in a row have not improved the loss."""
        patience = self.run.config.train.early_stopping_patience or math.inf
        return self.journal.best.stale >= patience

    def _merge_replicas(self) -> None:
        """Merge the replicas into one model for the final evaluation (collective).

        Raises NonFiniteError if no step has changed the weights.
        """
        self.bad_steps.check_any_step_applied()
        self.run.replicas.average_models()
        self.run.replicas.sync_buffers()

    def _adapt_plan(self, step: int) -> None:
        """Let ``auto`` change the codecs after a measured step (collective). May raise Replan."""
        if self.planner is None:
            return
        plan = update_plan(self.planner, self.run, self.journal, step)
        if plan is not None:
            self.journal.record_plan(step, plan, describe_plan(plan))
            self.link_probes.rebase(step, plan)


def run_training(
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
                # No variable holds the trainer, whose model must be gone before the next is built.
                summary = Trainer(
                    config, data, place, run_folder, screen, restarts, show_overview, interruption
                ).train(stop)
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
