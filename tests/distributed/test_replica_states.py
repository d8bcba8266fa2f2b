"""The states of exchanges in ``torch.distributed.checkpoint``, and on other ranks."""

import logging
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.fsdp import fully_shard

import thinwire as tw
from tests.distributed.test_sharded_meshes import _make_mesh
from thinwire.data_parallel import LiecReducer, ParameterExchange
from thinwire.data_parallel.placements import local

FEEDBACK = "ef(int4:symmetric)"
#: Each takes a model and its optimizer.
EXCHANGES = {
    "reducer": lambda model, _: tw.GradientReducer(model, None, "ef(topk:0.1)"),
    "adaptive": lambda model, _: tw.GradientReducer(model, None, "lgreco(powersgd:2,every=2)"),
    "liec": lambda model, optimizer: LiecReducer(model, optimizer=optimizer),
    "gossip": lambda model, _: ParameterExchange(model, None, "choco(topk:0.1)"),
    "local steps": lambda model, _: tw.LocalSteps(model, 4, overlap=1, fragments=2),
    "ddp": lambda model, _: tw.compress_ddp(model),
    "fsdp": lambda model, _: tw.compress_fsdp(model, FEEDBACK),
    "adam": lambda model, _: tw.OneBitAdam(model.parameters(), warmup=4),
    "halp": lambda model, _: tw.optim.HALP(model.parameters(), 0.1, 4, spec=FEEDBACK),
}


class Run:
    """Trains a model whose first layer is unfrozen in step 2, except under DDP."""

    def __init__(self, name):
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(40, 50), nn.Tanh(), nn.Linear(50, 40))
        self.layers[0].requires_grad_(name == "ddp")
        self.model = self.layers
        if name == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.layers)
        if name == "fsdp":
            fully_shard(self.model, mesh=_make_mesh(shards=dist.get_world_size()))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.5)
        self.exchange = EXCHANGES[name](self.model, self.optimizer)

    def backward(self, step):
        x = torch.randn(8, 40, generator=torch.Generator().manual_seed(9 * step + dist.get_rank()))
        (self.model(x) - x.roll(1, 1)).square().mean().backward()

    def train(self, steps):
        for step in steps:
            if step >= 2:
                self.layers.requires_grad_(True)
            self.optimizer.zero_grad()
            if isinstance(self.exchange, torch.optim.Optimizer):
                closure = mock.Mock(side_effect=lambda step=step: self.backward(step))
                self.exchange.step(*[closure] * (1 + isinstance(self.exchange, tw.optim.HALP)))
                continue
            self.backward(step)
            if isinstance(self.exchange, tw.GradientReducer):
                self.exchange.reduce()
            self.optimizer.step()
            if not isinstance(self.exchange, tw.CompressedFSDP):
                self.exchange.end_step()
        return [local(p.detach()).clone() for p in self.model.parameters()]

    def get_state(self):
        is_sharded = isinstance(self.exchange, tw.CompressedFSDP)
        return {f"model{'' if is_sharded else dist.get_rank()}": self.model, "tw": self.exchange}


def resume(rank, world, name, folder):
    whole = Run(name)
    whole.train(range(6))
    saving = dcp.async_save(whole.get_state(), checkpoint_id=folder, process_group=dist.new_group())
    expected = whole.train(range(6, 12))
    saving.result()
    resumed = Run(name)
    dcp.load(resumed.get_state(), checkpoint_id=folder)
    torch.testing.assert_close(resumed.train(range(6, 12)), expected, rtol=0, atol=0)


@pytest.mark.long_except("local steps")
@pytest.mark.parametrize("name", EXCHANGES)
def test_a_distributed_checkpoint_resumes_to_the_bit(pool, tmp_path, name):
    pool.run(resume, name, tmp_path)


def save(rank, world, name):
    run = Run(name)
    run.train(range(5))
    return run.exchange.state_dict()


def load(rank, world, name, states):
    run = Run(name)
    logger = logging.getLogger("thinwire.data_parallel.rank_state")
    with mock.patch.object(logger, "warning") as warning:
        run.exchange.load_state_dict(states[rank])
    return run.train(range(5, 8)), warning.call_count


@pytest.mark.long
@pytest.mark.parametrize("name", ["reducer", "adaptive", "fsdp", "local steps", "adam"])
def test_fewer_ranks_go_on_without_residuals_after_a_note(pool, name):
    states = pool.run(save, name, world_size=3)
    for weights, notes in pool.run(load, name, states):
        assert notes == 1
        assert all(x.isfinite().all() for x in weights)


@pytest.mark.long
def test_a_state_without_residuals_loads_on_any_rank(pool):
    first, _ = pool.run(save, "ddp")
    results = pool.run(load, "ddp", [first] * 3, world_size=3)
    assert [notes for _, notes in results] == [0] * 3


def load_the_wrong_state(rank, world, name):
    run = Run(name)
    ((_, own),) = run.exchange.state_dict().items()
    with pytest.raises(ValueError, match=f"no exchange of rank{rank}"):
        run.exchange.load_state_dict({f"rank{1 - rank}": own})
    both = [None, None]
    dist.all_gather_object(both, own)
    with pytest.raises(ValueError, match="another place in its group"):
        run.exchange.load_state_dict({f"rank{rank}": both[1 - rank]})


@pytest.mark.long
@pytest.mark.parametrize("name", ["reducer", "fsdp"])
def test_the_state_of_another_rank_is_refused(pool, name):
    pool.run(load_the_wrong_state, name)


def load_after_get_state_dict(rank, world):
    model = nn.Linear(1, 1, bias=False)
    steps = tw.LocalSteps(model, 1, spec="raw", lr=0.5, momentum=0)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    get_optimizer_state_dict(model, optimizer)
    model.load_state_dict({"weight": torch.tensor([[10.0]])})
    steps.load_state_dict(steps.state_dict())  # as from a checkpoint of step 0
    model(torch.tensor([1.0 + 2 * rank])).backward()
    optimizer.step()
    steps.step()
    return model.weight.item()


@pytest.mark.long
def test_local_steps_start_from_weights_that_are_loaded_after_get_state_dict(pool):
    assert pool.run(load_after_get_state_dict) == [10 - 0.5 * 2] * 2
