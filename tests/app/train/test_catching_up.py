"""Elastic training: a replica joins one that has trained, each in a thread of this process."""

import dataclasses

import pytest
import torch

import thinwire as tw
from tests.app.one_process import ONLY_RANK, on_ranks
from tests.app.pooled_runs import entry_digest, text_in
from tests.app.train_line import parse_train_args
from thinwire.app.planning.resolve.choosing import choose_defaults
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import elastic
from thinwire.app.train.build import build_run
from thinwire.app.train.place import Roster
from thinwire.pipeline.single_process import process_group


@dataclasses.dataclass
class Coordinator:
    """Admits the replica in slot 1 whenever it is asked, and notes when that was."""

    slot: int
    transport: tw.Transport
    follows: bool = False
    is_waiting: bool = True
    asked: list = dataclasses.field(default_factory=list)

    def join(self, step):
        return Roster(self.transport, [0, 1], generation=1, is_first=False)

    def roster(self, step):
        self.asked.append(step)
        return self.join(step) if self.is_waiting else None

    def finish(self):
        self.asked.append("finish")


@pytest.fixture
def replicas(tmp_path):
    """A function that builds the runs of two replicas, which have not met yet."""
    words = ["--model.dim=8", "--model.heads=1", "--model.layers=1", "--model.context=16"]
    words += [f"--data.path={text_in(tmp_path)}", "--data.validation=0.2", "--link.rate=none"]
    words += ["--parallel.data=2", "--parallel.elastic", "--pipeline.stages=1", "--gradients=raw"]
    transport, built = tw.MemoryTransport(2), []

    def build_both(*options):
        config = resolve(parse_train_args([*words, *options])[0], Launcher(nodes=2))
        data = task_of(config).load_data(config)
        for slot in range(2):
            place = dataclasses.replace(
                ONLY_RANK, coordinator=Coordinator(slot, transport.endpoint(slot))
            )
            built.append(
                build_run(choose_defaults(config, data), data, place, tmp_path / f"rank-{slot}")
            )
        return built

    with process_group():
        yield build_both
        for run in built:
            run.pipeline.close()


def take_a_step(run):
    for parameter in run.stages[0].parameters():
        parameter.grad = torch.ones_like(parameter)
    run.optimizer.step()


def join(old, new, step):
    """Return the step from which the ``new`` replica continues."""
    work = [
        lambda: elastic.admit_replicas(old, step, is_last=False),
        lambda: elastic.join_replicas(new, 0),
    ]
    return on_ranks(lambda rank: work[rank](), 2)[1]


def digests(run):
    return {name: entry_digest(entry) for name, entry in run.collect_state().items()}


def test_a_new_replica_continues_with_the_step_weights_and_moments_of_the_old_one(replicas):
    old, new = replicas()
    take_a_step(old)
    trained = digests(old)
    assert join(old, new, step=20) == 20
    assert digests(new) == digests(old) == trained


def test_a_new_replica_takes_the_loss_scale_of_the_old_one(replicas):
    old, new = replicas("--train.precision=fp16")
    old.scale.update(overflow=True)
    join(old, new, step=10)
    assert new.scale.value == 2**15


def test_with_local_steps_a_new_replica_begins_its_own_optimizer(replicas):
    old, new = replicas("--parallel.sync-every=4")
    take_a_step(old)
    assert join(old, new, step=8) == 8
    assert not new.optimizer.state


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ([], [10]),
        (["--parallel.sync-every=4"], [4, 8]),
        (["--parallel.sync-every=4", "--parallel.overlap=1"], [1, 5, 9]),
    ],
)
def test_replicas_are_admitted_only_when_no_exchange_is_under_way(options, steps, replicas):
    run, _ = replicas(*options)
    run.place.coordinator.is_waiting = False
    for step in range(1, 13):
        elastic.admit_replicas(run, step, is_last=step == 12)
    assert run.place.coordinator.asked == [*steps, "finish"]
