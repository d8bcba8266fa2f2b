"""When the ranks of a script average their weights, and what they average.

The ranks of local steps are threads here. Each trains one weight, which a step raises by a chosen
amount, and the outer step is a plain average.
"""

import collections
import io
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from tests.network import endpoints
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.script import ddp, local_steps
from thinwire.app.launch.script.weighting import Weighting
from thinwire.app.train.place import Roster
from thinwire.network.tls.group import World
from thinwire.network.tls.transport import SealedTransport
from thinwire.utils.errors import LinkError

EXACT = {"plan.gradients": "raw"}
AVERAGE = EXACT | {"parallel.outer_lr": 1.0, "parallel.outer_momentum": 0.0}
NO_TRAINER = SimpleNamespace(weights_by_itself=None)
SECONDS = 20  # after which a rank that waits in vain fails


def one_weight():
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


class Rank:
    """The model and the optimizer of a script, whose steps ``steps`` follows."""

    def __init__(self, config, world, hub=None, roster=None):
        self.world = world
        self.model = one_weight()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.steps = local_steps.ScriptSteps(config, world, hub, roster)

    @property
    def weight(self):
        return self.model.weight.item()

    def train(self, *gains, samples=1):
        """Take a step for each gain, and return the weight after each."""
        weights = []
        for gain in gains:
            self.optimizer.zero_grad()
            self.model(torch.tensor([-float(gain)])).backward()
            self.steps.weighting.samples += samples
            self.optimizer.step()
            weights.append(self.weight)
        return weights


def together(*functions):
    with ThreadPoolExecutor(len(functions)) as threads:
        futures = [threads.submit(function) for function in functions]
        return [future.result() for future in futures]


@pytest.fixture(scope="module")
def nodes():
    yield [transport.node for transport in endpoints.sealed(2)]
    while endpoints.NODES:
        endpoints.NODES.pop().close()


@pytest.fixture
def worlds(nodes, monkeypatch):
    """The worlds of two ranks. All that they change in torch is undone after the test."""
    for module, name in (
        ("torch.nn.modules.module", "_global_forward_pre_hooks"),
        ("torch.optim.optimizer", "_global_optimizer_pre_hooks"),
        ("torch.optim.optimizer", "_global_optimizer_post_hooks"),
    ):
        hooks = collections.OrderedDict(getattr(sys.modules[module], name))
        monkeypatch.setattr(sys.modules[module], name, hooks)
    lock = threading.Lock()

    def wrap_for_now(owner, name, wrapper, wrap=local_steps.patch):
        with lock:
            monkeypatch.setattr(owner, name, getattr(owner, name))
            wrap(owner, name, wrapper)

    monkeypatch.setattr(local_steps, "patch", wrap_for_now)
    monkeypatch.setattr(local_steps, "_TIMEOUT_S", SECONDS)
    monkeypatch.setattr(dist.Backend, "register_backend", lambda *_, **__: None)
    return [World(node, [other.info.name for other in nodes]) for node in nodes]


@pytest.fixture
def ranks(worlds):
    """Two ranks that average after every third step."""
    config = by_name.build(AVERAGE | {"parallel.sync_every": 3})
    first, second = (Rank(config, world) for world in worlds)
    together(
        lambda: first.steps.attach_model(first.model),
        lambda: second.steps.attach_model(second.model),
    )
    return first, second


def test_the_ranks_average_at_the_end_of_each_round(ranks):
    first, second = ranks
    weights = together(lambda: first.train(*[1] * 6), lambda: second.train(*[3] * 6))
    assert weights == [[1, 2, 6, 7, 8, 12], [3, 6, 6, 9, 12, 12]]


def test_progress_is_weighted_by_the_samples_of_the_round(ranks):
    first, second = ranks
    together(lambda: first.train(4, 0, 0, samples=3), lambda: second.train(8, 0, 0))
    assert first.weight == second.weight == pytest.approx(5)
    together(lambda: first.train(4, 0, 0), lambda: second.train(8, 0, 0))
    assert first.weight == second.weight == pytest.approx(5 + 6)


def test_the_traffic_is_compared_with_an_all_reduce_in_every_step(ranks):
    first, _ = ranks
    first.train(1, 1)
    assert first.steps.ddp_bytes == 2 * 4  # In a ring of two, each sends the size of the model.


@pytest.mark.parametrize(
    "read",
    [
        lambda model: model.state_dict()["weight"],
        torch.no_grad()(lambda model: model.eval()(torch.ones(1))),
    ],
    ids=["saving", "evaluating"],
)
def test_a_script_reads_the_average_in_the_middle_of_a_round(ranks, read):
    first, second = ranks
    first.train(2)
    second.train(4)
    found = together(lambda: read(first.model).item(), lambda: read(second.model).item())
    assert found == [3, 3]


def by_torch(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file)


@pytest.mark.parametrize(
    "save",
    [
        lambda model, state: by_torch(state),
        lambda model, state: pickle.loads(pickle.dumps(state)),
        lambda model, state: {"weight": model.state_dict()["weight"].clone()},
    ],
    ids=["torch", "pickle", "a copy"],
)
def test_reads_in_every_step_end_no_round_but_a_save_gets_the_average(ranks, save):
    def script(rank, gain):
        read = []
        for _ in range(3):
            rank.train(gain)
            state = rank.model.state_dict()
            read.append(state["weight"].item())
        return read, save(rank.model, state)["weight"].item()

    first, second = ranks
    found = together(lambda: script(first, 1), lambda: script(second, 3))
    assert found == [([2, 3, 4], 6), ([2, 5, 8], 6)]  # The first read could have been a save.


def test_a_place_that_saves_copies_in_every_step_always_gets_the_average(ranks):
    def script(rank, gain):
        for _ in range(3):
            rank.train(gain)
            yield by_torch(rank.model.state_dict()["weight"].clone()).item()

    first, second = ranks
    assert together(lambda: [*script(first, 1)], lambda: [*script(second, 3)]) == [[2, 4, 6]] * 2


def test_saving_between_the_forward_pass_and_the_step_waits_for_nobody(ranks):
    first, _ = ranks
    first.train(2)
    first.model(torch.ones(1))
    assert first.model.state_dict()["weight"].item() == 2


def test_the_optimizer_of_another_model_ends_no_round(ranks):
    first, _ = ranks
    other = torch.optim.SGD(one_weight().parameters(), lr=1.0)
    for _ in range(3):
        other.step()
    assert first.train(1, 1) == [1, 2]


@pytest.mark.parametrize(("gains", "weights"), [((4,), [2, 4]), ((4, 4), [6, 6])])
def test_a_collective_averages_only_after_different_numbers_of_steps(ranks, gains, weights):
    first, second = ranks
    first.train(2)
    second.train(*gains)
    together(first.world.before_collective, second.world.before_collective)
    assert [first.weight, second.weight] == pytest.approx(weights)


def test_a_rank_that_has_finished_ends_with_the_weights_of_one_that_trains_on(ranks):
    first, second = ranks
    first.train(4)

    def train_on():
        second.train(4, 4, 0, 1)
        second.steps.finish()

    together(first.steps.finish, train_on)
    assert first.weight == second.weight == pytest.approx((1 * 4 + 3 * 8) / 4 + 1)


def test_a_collective_after_the_end_of_another_ranks_script_is_an_error(ranks):
    first, second = ranks
    with pytest.raises(LinkError, match="another rank calls a collective"):
        together(first.steps.finish, second.world.before_collective)


def test_a_model_may_be_wrapped_again_but_a_second_one_is_refused(ranks):
    first, _ = ranks
    first.steps.attach_model(first.model)
    with pytest.raises(ConfigError, match="a second DDP model"):
        first.steps.attach_model(one_weight())


def make_founder_and_late_rank(worlds):
    """Return a rank that begins alone, and one that joins it at its second exchange."""
    config = by_name.build(AVERAGE | {"parallel.sync_every": 2, "parallel.elastic": True})
    names = worlds[0].names
    both = [Roster(SealedTransport(world.node, names), [0, 1], 2, False) for world in worlds]
    alone = Roster(SealedTransport(worlds[0].node, names[:1]), [0], 1, True)
    hub = SimpleNamespace(roster={2: both[0]}.get, join=lambda step: both[1])
    founder = Rank(config, World(worlds[0].node, names[:1]), hub, alone)
    late = Rank(config, World(worlds[1].node, names[1:]), hub)
    return founder, late


def test_a_late_rank_takes_over_the_weights_and_the_learning_rate(worlds, capsys):
    founder, late = make_founder_and_late_rank(worlds)
    schedules = []
    for rank in (founder, late):
        rank.steps.attach_model(rank.model)
        schedules.append(torch.optim.lr_scheduler.ExponentialLR(rank.optimizer, 0.5))
    for _ in range(3):
        founder.train(8)
        schedules[0].step()
    together(lambda: founder.train(8), lambda: late.train(100))
    assert founder.weight == late.weight == 8 + 4 + 2 + 1
    assert schedules[1].get_last_lr() == [1 / 8]
    assert "goes on from step 4" in capsys.readouterr().err


def test_a_late_rank_takes_over_a_parameter_that_the_others_have_unfrozen(worlds):
    founder, late = make_founder_and_late_rank(worlds)
    for rank in (founder, late):
        rank.model.bias = nn.Parameter(torch.zeros(1), requires_grad=False)
        rank.optimizer.add_param_group({"params": [rank.model.bias]})
        rank.steps.attach_model(rank.model)
    founder.train(8)
    founder.model.bias.requires_grad_()
    founder.train(8, 8)
    together(lambda: founder.train(8), lambda: late.train(100))
    assert founder.model.bias.item() == late.model.bias.item() == -3
    late.model.bias.requires_grad_()
    # The step in which the late rank joined was the first of its round.
    together(lambda: founder.train(8, 8), lambda: late.train(8))
    assert founder.model.bias.item() == late.model.bias.item() == -3 - (2 + 1) / 2


def backward_under_ddp(rank, world_size, steps):
    """Return the gradient and the count of samples, where rank 0 has 3 samples and rank 1 has 1."""
    kept = {name: getattr(DistributedDataParallel, name) for name in ("__init__", "forward")}
    with mock.patch.multiple(DistributedDataParallel, **kept):
        ddp.patch_ddp(by_name.build(EXACT), steps)
        model = DistributedDataParallel(one_weight())
        with torch.no_grad():
            model(torch.ones(50, 1))  # An evaluation has no samples that count.
        inputs = torch.full((1, 1), 8.0) if rank else torch.full((3, 1), 4.0)
        model(inputs).mean().backward()
    return model.module.weight.grad.item(), steps and steps.weighting.samples


def test_ddp_weights_the_gradients_by_each_ranks_samples(pool):
    gradients = [gradient for gradient, _ in pool.run(backward_under_ddp, None)]
    assert gradients == pytest.approx([(3 * 4 + 8) / 4] * 2)


def test_with_local_steps_ddp_counts_samples_and_leaves_the_gradients_alone(pool):
    steps = SimpleNamespace(attach_model=id, weighting=Weighting(True), trainer=NO_TRAINER)
    assert pool.run(backward_under_ddp, steps) == [(4, 3), (8, 1)]


class Summing(nn.Linear):
    def forward(self, x, num_items_in_batch=None):
        return super().forward(x).sum() / (num_items_in_batch or 1)


def beside_plain_ddp(rank, world_size, case):
    """Return the gradient of torch's own DDP, and that with ``--gradients raw``."""

    def gradient():
        model = DistributedDataParallel(Summing(1, 1, bias=False))
        x = torch.full((2 if case.startswith("join") else 3 - 2 * rank, 1), rank + 1.0)
        with model.join(case == "join", enable=case.startswith("join")):
            for _ in range(2 - rank if case.startswith("join") else 1):
                model.zero_grad()
                model(x, num_items_in_batch=4 if case == "by itself" else None).backward()
        return model.module.weight.grad.item()

    expected = gradient()
    kept = {name: getattr(DistributedDataParallel, name) for name in ("__init__", "forward")}
    with mock.patch.multiple(DistributedDataParallel, **kept):
        ddp.patch_ddp(by_name.build(EXACT | {"parallel.weight_by_samples": case != "off"}), None)
        return expected, gradient()


@pytest.mark.parametrize("case", ["by itself", "off", "join", "join by the active ranks"])
def test_exact_gradients_are_those_of_plain_ddp(pool, case):
    expected, found = pool.run(beside_plain_ddp, case)[0]
    assert found == expected
