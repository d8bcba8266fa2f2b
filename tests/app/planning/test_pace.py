"""How long a step takes by a run's settings, as it is simulated before the first one."""

import pytest
import torch

import tests.schemes.later  # noqa: F401  registers it
from tests.app.train_line import read_arguments
from thinwire.app.config.config import Config
from thinwire.app.planning.estimate import step_time
from thinwire.app.planning.resolve import consistency
from thinwire.app.tasks.gpt.model import Gpt

FIRST, CHANGE = 2144, 1120  # bytes of 2,048 values in int8 and int4


def config(*words: str) -> Config:
    small = ["--model.dim=32", "--model.context=64", "--forward=delta(int4)", "--train.batch=8"]
    small += ["--pipeline.microbatches=8", "--link.rate=8mbit"]
    small += ["--link.latency=0ms"]
    for usual in ("--backward=int4", "--pipeline.schedule=GPipe"):
        if not any(word.startswith(usual.split("=")[0]) for word in words):
            small.append(usual)
    return consistency.complete_config(read_arguments([*small, *words]))


def step_s(made: Config, room: float = 1.0) -> float:
    """Without compute: there are no stages to time."""
    return step_time.min_step_seconds(made, Gpt(made), room, [], torch.device("cpu"))


@pytest.mark.parametrize(
    ("words", "room", "nbytes"),
    [  # GPipe sends all forward messages of a step, then all gradients
        (("--backward=int8",), 1.0, 8 * (CHANGE + FIRST)),
        ((), 1.0, 8 * 2 * CHANGE),
        ((), 0.5, 8 * ((FIRST + CHANGE) / 2 + CHANGE)),
        (("--forward=later(int4)",), 0.5, 8 * ((FIRST + CHANGE) / 2 + CHANGE)),  # one's own as well
        (("--backward=int2", "--forward=bf16"), 1.0, 8 * (4096 + 608)),
        (("--nproc=4",), 1.0, (8 + 2) * 2 * CHANGE),  # and through two more links
        (("--train.frozen=2",), 1.0, 8 * CHANGE),  # no gradients come back
        (("--link.transport=memory", "--pipeline.schedule=LoopedBFS"), 1.0, 8 * 2 * CHANGE),
        (("--link.rate=none",), 1.0, 0),
        (("--forward=off", "--backward=off"), 1.0, 8 * 2 * 4 * 2048),
    ],
)
def test_a_step_takes_as_long_as_its_messages(words, room, nbytes):
    assert step_s(config(*words), room) == pytest.approx(8 * nbytes / 8e6)


@pytest.mark.parametrize(
    ("words", "count"),
    [
        ((), 2),
        (("--pipeline.schedule=Interleaved1F1B",), 6),
        (("--pipeline.schedule=Interleaved1F1B", "--pipeline.stages=4"), 16),
        (("--link.transport=memory", "--pipeline.stages=1"), 0),
    ],
)
def test_a_step_waits_for_the_latencies_of_its_schedule(words, count):
    made = config("--link.latency=50ms", "--link.rate=100gbit", *words)
    assert step_s(made) == pytest.approx(0.05 * count, abs=1e-4)


def test_frozen_blocks_are_timed_without_a_backward(monkeypatch):
    made = config("--train.frozen=2", "--link.rate=none")
    stages = Gpt(made).build_stages(range(2))
    for stage in stages:
        stage.requires_grad_(True)
    monkeypatch.setattr(step_time, "time_one_pass", lambda *_: (0.01, 0.0))

    def backwards():
        costs = step_time.time_stages(made, Gpt(made), stages, torch.device("cpu"))
        return [cost.backward / cost.forward for cost in costs]

    assert backwards() == [2.0, 2.0]
    stages[0].requires_grad_(False)
    assert backwards() == [0.0, 2.0]


def test_replicas_in_one_process_each_wait_for_each_other():
    alone = config("--link.transport=memory", "--pipeline.schedule=LoopedBFS")
    replicas = ("--parallel.data=2", "--train.batch=16")
    several = config("--link.transport=memory", "--pipeline.schedule=LoopedBFS", *replicas)
    assert (
        step_time.count_critical_latencies(several, several.pipeline.schedule)
        == step_time.count_critical_latencies(alone, alone.pipeline.schedule) + 2
    )
