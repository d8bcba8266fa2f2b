"""Trains a case with transformers' ``Trainer``, as one rank."""

import os
from unittest import mock

import transformers
from accelerate.state import AcceleratorState, GradientState
from torch.utils.data import SequentialSampler

import thinwire as tw
from tests.distributed.drawn_replicas.loop import check_refusal, get_options
from tests.distributed.drawn_replicas.model import (
    Model,
    clean_momentum,
    copy_weights,
    freeze,
    make_optimizer,
)


def train_in_trainer(rank, world, case, folder):
    """Return the weights after each step of an unbroken run, and of one that is resumed."""
    # Accelerate reads these, and then takes the process group that exists.
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": world, "LOCAL_WORLD_SIZE": world}
    environment = {name: str(value) for name, value in variables.items()}
    with mock.patch.dict(os.environ, environment, MASTER_ADDR="127.0.0.1"):
        try:
            # A checkpoint makes local steps average, so the unbroken run must save too.
            unbroken = _train(case, Model(case, case.frozen[0]), folder)
            model = Model(case, case.frozen_at_resume, seed=1)
            rest = _train(case, model, folder, str(folder / f"checkpoint-{case.resumed_step}"))
        finally:  # The worker's next case has other ranks.
            AcceleratorState._reset_state(reset_partial_state=True)
            GradientState._reset_state()
    return unbroken, unbroken[: case.resumed_step] + rest


def _train(case, model, folder, checkpoint=None):
    arguments = transformers.TrainingArguments(
        folder,
        max_steps=case.steps,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=case.microbatches,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        **{f"ddp_{name}": value for name, value in (case.ddp_options or {}).items()},
    )
    rows = [{"batch": batch} for batch in range(case.steps * case.microbatches * case.ranks)]
    optimizers = make_optimizer(model), None
    trainer = OrderedTrainer(model, arguments, train_dataset=rows, optimizers=optimizers)
    trainer.remove_callback(transformers.PrinterCallback)
    options = get_options(case)
    compressed = tw.compress_trainer(trainer, sync_every=options.pop("every", None), **options)
    events = Events(case, model, compressed)
    trainer.add_callback(events)
    trainer.train(checkpoint)
    check_refusal(case, trainer.model_wrapped)
    compressed.averages.close()
    return [*events.weights[1:], copy_weights(events.parameters)]


class OrderedTrainer(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return SequentialSampler(self.train_dataset)


class Events(transformers.TrainerCallback):
    """Freezes, skips and saves as the case says, and copies the weights before each step."""

    def __init__(self, case, model, compressed):
        self.case = case
        self.parameters = dict(model.named_parameters())
        self.compressed = compressed
        self.weights = []

    def on_step_begin(self, args, state, control, **_):
        self.weights.append(copy_weights(self.parameters))
        freeze(self.parameters, self.case.frozen[state.global_step])

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        if self.case.rounds:
            return
        step = state.global_step
        skipped = self.compressed.averages.skipped
        assert skipped == self.case.is_skipped(step), f"skipped is wrong in step {step}"
        if skipped:  # Without a gradient scaler, the trainer skips no step by itself.
            model.zero_grad()

    def on_optimizer_step(self, args, state, control, optimizer, **_):
        clean_momentum(optimizer)

    def on_step_end(self, args, state, control, **_):
        control.should_save = state.global_step == self.case.resumed_step
