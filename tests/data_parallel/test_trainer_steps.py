"""Local steps below two ``Trainer``s of transformers, which are threads on the memory transport.

The model has one weight. A step adds 1 to it on the first rank and 3 on the second, so the weight
is twice the number of steps exactly when it has just been averaged.
"""

import contextlib

import pytest
import torch
from accelerate import state as accelerate_state
from safetensors.torch import load_file
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.data_parallel.trainer_steps import AgreedSteps, LocalTraining

SETTINGS = {
    "max_steps": 5,
    "per_device_train_batch_size": 1,
    "optim": "sgd",
    "learning_rate": 1.0,
    "lr_scheduler_type": "constant",
    "max_grad_norm": 0,
    "save_strategy": "no",
    "report_to": "none",
    "use_cpu": True,
    "disable_tqdm": True,
}


@pytest.fixture(autouse=True)
def _state_for_each_thread(monkeypatch):
    """Give each thread its own state of accelerate, as accelerate does for the threads of a TPU."""
    for name in ("PartialState", "AcceleratorState", "GradientState"):
        owner = getattr(accelerate_state, name)
        monkeypatch.setattr(owner, "_shared_state", accelerate_state.ThreadLocalSharedDict())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, input_ids):
        return {"loss": -self.weight.sum() * input_ids.numel()}


class Observer(TrainerCallback):
    """Notes the weight after each step, and calls ``act`` with the trainer there."""

    def __init__(self, trainer, act):
        self.trainer, self.act, self.weights = trainer, act, []

    def on_step_end(self, args, state, control, **_):
        self.weights.append(self.trainer.model.weight.item())
        self.act(self.trainer)


def trained(folder, act=lambda rank, trainer: None, rows=20, rounds=None, **settings):
    """Train with rounds of 3 steps, and return the ``Observer`` of each rank."""

    def work(rank, transport):
        data = [{"input_ids": torch.zeros([1, 3][rank], dtype=torch.int64)}] * rows
        arguments = TrainingArguments(str(folder / str(rank)), **SETTINGS | settings)
        trainer = Trainer(Model(), arguments, train_dataset=data)
        observer = Observer(trainer, lambda trainer: act(rank, trainer))
        trainer.add_callback(observer)
        options = {"every": 3, "spec": "raw", "lr": 1.0, "momentum": 0.0} | (rounds or {})
        steps = AgreedSteps(trainer.model, transport=transport, deadline=DEADLINE, **options)
        training = LocalTraining(trainer)
        with contextlib.ExitStack() as stack:
            training.install(stack)
            training.begin(steps)
            trainer.train()
        return observer

    return together(work, 2)


def saved_weight(folder):
    return load_file(folder / "model.safetensors")["weight"].item()


def test_weights_are_averaged_after_each_round_and_after_the_last_step(tmp_path):
    first, second = trained(tmp_path)
    assert first.weights == [1, 2, 6, 7, 10]
    assert second.weights == [3, 6, 6, 9, 10]


def test_weights_are_averaged_at_the_end_of_an_epoch(tmp_path):
    first, _ = trained(tmp_path, rows=4, max_steps=7)
    assert first.weights == [1, 2, 6, 8, 9, 12, 14]


def test_an_overlapping_exchange_is_applied_a_step_later(tmp_path):
    first, second = trained(tmp_path, rounds={"overlap": 1})
    assert first.weights == [1, 2, 3, 7, 10]
    assert second.weights == [3, 6, 9, 9, 10]


def test_logs_wait_for_an_exchange_and_count_the_tokens_of_all_ranks(tmp_path):
    for observer in trained(tmp_path, logging_steps=1, include_num_input_tokens_seen="all"):
        logs = [log for log in observer.trainer.state.log_history if "loss" in log]
        assert [(log["step"], log["num_input_tokens_seen"]) for log in logs] == [(3, 12), (5, 20)]


def test_the_metrics_of_trl_are_averaged_and_its_tokens_are_summed(tmp_path):
    def collect(rank, trainer):  # as SFTTrainer does
        step = trainer.state.global_step
        if step == 1:
            trainer._metrics = {"train": {"entropy": [rank, rank + 2.0], "num_tokens": [0]}}
            trainer._total_train_tokens = 0
        if step in (1, 4):
            trainer._total_train_tokens += [10, 30][rank]

    for observer in trained(tmp_path, collect):
        assert observer.trainer._metrics["train"] == {"entropy": [1.5, 1.5], "num_tokens": [80]}


def test_a_checkpoint_within_a_round_has_averaged_weights(tmp_path):
    trained(tmp_path, max_steps=3, save_strategy="steps", save_steps=2, save_only_model=True)
    assert saved_weight(tmp_path / "0" / "checkpoint-2") == 4


def test_saving_on_one_rank_writes_the_last_average_and_keeps_the_progress(tmp_path):
    def save(rank, trainer):
        if rank == 1 and trainer.state.global_step == 4:
            trainer.save_model(tmp_path / "saved")

    _, second = trained(tmp_path, save)
    assert saved_weight(tmp_path / "saved") == 6
    assert second.weights == [3, 6, 6, 9, 10]


@pytest.mark.parametrize(("requests", "last"), [((2, 2), 2), ((1, 2), 2), ((None, 1), 3)])
def test_ranks_stop_at_one_step_with_averaged_weights_whenever_each_asks(tmp_path, requests, last):
    def stop(rank, trainer):
        if trainer.state.global_step == requests[rank]:
            trainer.control.should_training_stop = True

    for observer in trained(tmp_path, stop):
        assert observer.trainer.state.global_step == last
        assert observer.trainer.model.weight.item() == 2 * last


def test_rounds_count_optimizer_steps_under_gradient_accumulation(tmp_path):
    first, _ = trained(tmp_path, gradient_accumulation_steps=2)
    assert first.weights == [1, 2, 6, 7, 10]
