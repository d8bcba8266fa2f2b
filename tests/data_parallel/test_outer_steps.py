"""The rounds, fragments and outer optimizer of ``LocalSteps``, on weights that move by hand."""

import types

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.data_parallel import local

#: How far an inner step moves each weight, by rank. The mean is 2.
PROGRESS = (1.0, 3.0)


class Replica:
    """Two weights that start at 0. By default, the outer step is a plain average."""

    def __init__(self, rank=0, transport=None, every=2, **options):
        self.progress = PROGRESS[rank]
        self.model = nn.ParameterList([torch.zeros(1), torch.zeros(1)])
        self.model.register_buffer("statistic", torch.zeros(1))
        options = {"spec": "raw", "lr": 1.0, "momentum": 0.0, "deadline": DEADLINE} | options
        transport = transport or tw.MemoryTransport(1)
        self.steps = tw.LocalSteps(self.model, every, transport=transport, **options)

    @property
    def weights(self):
        return [weight.item() for weight in self.model]

    def step(self, **options):
        for weight in self.model:
            weight.data += self.progress
        return self.steps.step(**options)

    def train(self, steps, **options):
        """Return the weights after each of so many steps."""
        history = []
        for _ in range(steps):
            self.step(**options)
            history.append(self.weights)
        return history


@pytest.mark.parametrize("nesterov", [True, False])
def test_the_outer_optimizer_is_the_sgd_of_torch(nesterov):
    options = {"lr": 0.7, "momentum": 0.9, "nesterov": nesterov}
    found = together(lambda *place: Replica(*place, **options).train(6), 2)
    weight = torch.zeros(1)
    optimizer = torch.optim.SGD([weight], **options)
    for step in (1, 3, 5):
        weight.grad = torch.tensor([-4.0])  # two steps of the mean progress
        optimizer.step()
        assert found[0][step] == found[1][step] == pytest.approx([weight.item()] * 2)


def test_the_outer_optimizer_has_the_settings_of_diloco_by_default():
    replica = Replica(every=1, lr=None, momentum=None)
    assert replica.train(1) == [pytest.approx([0.7 * (1 + 0.9)] * 2)]


def test_fragments_are_averaged_in_turn():
    history, _ = together(lambda *place: Replica(*place, every=4, fragments=2).train(6), 2)
    one, other = sorted(zip(*history, strict=True))
    assert one == (1, 2, 3, 8, 9, 10)  # averaged after step 4
    assert other == (1, 4, 5, 6, 7, 12)  # averaged after steps 2 and 6


@pytest.mark.parametrize("overlap", [0, 1])
def test_a_forced_exchange_averages_all_fragments(overlap):
    def work(rank, transport):
        replica = Replica(rank, transport, every=4, fragments=2, overlap=overlap)
        replica.train(2)
        replica.step(now=True)
        return replica.weights

    assert together(work, 2) == [[6, 6]] * 2


def test_a_forced_exchange_does_not_shift_the_later_rounds():
    replica = Replica(every=3)
    exchanges = [step for step in range(1, 7) if replica.step(now=step == 2)]
    assert exchanges == [2, 3, 6]


def test_rounds_that_end_by_time_share_the_seconds_among_the_fragments(monkeypatch):
    clock = types.SimpleNamespace(monotonic=lambda: now, perf_counter=lambda: now)
    monkeypatch.setattr(local, "time", clock)
    now = 100
    replica = Replica(every=100, fragments=2, seconds=4, lr=2.0)
    for _ in range(4):
        now += 1
        replica.step()
    # An exchange doubles the progress: that of two steps in one fragment, of four in the other.
    assert sorted(replica.weights) == [6, 8]


@pytest.mark.parametrize(("overlap", "steps"), [(0, 2), (1, 3)])
def test_all_fragments_return_to_the_last_exchange_if_a_rank_diverges(overlap, steps):
    def work(rank, transport):
        replica = Replica(rank, transport, every=4, fragments=2, overlap=overlap)
        replica.train(4, now=True)
        if rank == 1:
            replica.progress = torch.nan
        replica.train(steps)
        return replica.weights, replica.steps.skipped

    assert together(work, 2) == [([8, 8], True)] * 2


def test_buffers_are_averaged_and_restored_after_a_discarded_exchange():
    def work(rank, transport):
        replica = Replica(rank, transport, every=1)
        replica.model.statistic += PROGRESS[rank]
        replica.step()
        averaged = replica.model.statistic.item()
        replica.model.statistic += 5
        replica.progress = torch.inf
        replica.step()
        return averaged, replica.model.statistic.item()

    assert together(work, 2) == [(2, 2)] * 2


def test_steps_that_are_left_out_count_towards_the_round():
    replica = Replica(every=4)
    replica.step()
    replica.steps.leave_out(2)
    assert [replica.step() for _ in range(5)] == [True, False, False, False, True]


@pytest.mark.parametrize("steps", [-1, 3])
def test_the_last_step_of_a_round_cannot_be_left_out(steps):
    replica = Replica(every=4)
    replica.step()
    with pytest.raises(ValueError, match="can't be left out"):
        replica.steps.leave_out(steps)


@pytest.mark.parametrize(("is_new", "weight"), [(True, 2), (False, 3)])
def test_only_a_replica_that_joins_takes_the_weights_of_the_last_exchange(is_new, weight):
    replica = Replica()
    replica.train(3)
    replica.steps.regroup(3, is_new)
    assert replica.weights == [weight] * 2


def test_a_replica_that_joins_takes_over_the_number_of_steps():
    replica = Replica(every=4)
    replica.steps.regroup(6, is_new=True)
    assert [replica.step() for _ in range(3)] == [False, True, False]


def test_a_restart_forgets_the_outer_momentum():
    replica = Replica(every=1, momentum=0.5, nesterov=False)
    replica.step()
    replica.steps.restart(1)
    assert replica.train(1) == [[2, 2]]


def test_the_samples_of_a_round_survive_a_checkpoint_within_it():
    def work(rank, transport):
        before = Replica(rank, transport, weighted=True)
        before.step(samples=[5, 1][rank])
        resumed = Replica(rank, transport, weighted=True)
        resumed.model.load_state_dict(before.model.state_dict())
        resumed.steps.load_state_dict(before.steps.state_dict())
        resumed.step(samples=1)
        return resumed.weights

    assert together(work, 2) == [[(6 * 2 + 2 * 6) / 8] * 2] * 2


def test_with_gossip_a_round_ends_at_the_mean_of_the_neighbours():
    history = together(lambda *place: Replica(*place, spec="gossip(raw)").train(4), 2)
    assert history[0] == [[1, 1], [4, 4], [5, 5], [8, 8]]
    assert history[1] == [[3, 3], [4, 4], [7, 7], [8, 8]]


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("anchor.1", torch.zeros(2), "no 'anchor.1' of shape"),
        ("momentum.1", torch.tensor([torch.nan]), "no finite numbers"),
        ("momentum.1", torch.zeros(1, dtype=torch.float64), "no finite numbers of torch.float32"),
        ("start.1", torch.zeros(2), "not of the parameter's shape"),
        ("other", torch.zeros(1), "'other', which LocalSteps does not use"),
    ],
)
def test_a_state_that_does_not_fit_is_refused_and_changes_nothing(name, value, message):
    trained, fresh = Replica(), Replica()
    trained.train(2)
    with pytest.raises(ValueError, match=message):
        fresh.steps.load_state_dict(trained.steps.collect_state() | {name: value})
    assert fresh.steps.collect_state()["anchor.0"] == 0


@pytest.mark.parametrize(
    "options", [{"every": 0}, {"lr": 0}, {"momentum": 1}, {"momentum": -0.1}, {"seconds": 0}]
)
def test_a_setting_out_of_range_is_refused_by_name(options):
    ((name, value),) = options.items()
    with pytest.raises(ValueError, match=f"{name}={value}"):
        Replica(**options)
