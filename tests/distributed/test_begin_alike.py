"""Replicas have one model: from the start, after a checkpoint, and in evaluation."""

from __future__ import annotations

import datetime
import os
import signal
import time
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from tests.distributed.pool import Pool
from tests.distributed.worker import RankError


class Net(nn.Module):
    """With a frozen layer, features that were drawn once, and running statistics."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2)
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.register_buffer("drawn", torch.randn(8))

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.last(self.frozen(self.norm(self.first(x))) * self.drawn)
        return found


def batch(rank: int, step: int) -> Tensor:
    return torch.randn(16, 4, generator=torch.Generator().manual_seed(100 * step + rank)) + rank


def _forgotten_seed(rank: int, world: int, way: str) -> dict[str, Tensor]:
    torch.manual_seed(rank)
    net = Net()
    inner: Any = torch.optim.SGD(net.parameters(), 0.1)
    exchange: Any = None
    if way == "reducer":
        exchange = tw.GradientReducer(net.named_parameters(), None, "int8")
    elif way == "local":
        exchange = tw.LocalSteps(net.parameters(), 2)
    else:
        inner = tw.QuantizedAdam(net.parameters(), 0.01, warmup=2)
    for step in range(4):
        inner.zero_grad()
        net(batch(rank, step)).square().mean().backward()
        if way == "reducer":
            exchange.reduce()
        inner.step()
        if way == "local":
            exchange.step()
    own = () if way == "local" else ("norm.running", "norm.num")  # of what each has seen
    return {k: x for k, x in net.state_dict().items() if not k.startswith(own)}


@pytest.mark.parametrize("way", ["reducer", "local", "adam"])
def test_replicas_with_other_seeds_train_one_model(pool: Pool, way: str) -> None:
    one, other = pool.run(_forgotten_seed, way, world_size=2)
    assert [name for name in one if not torch.equal(one[name], other[name])] == []


def _local(net: nn.Module, steps: range, rank: int, outer: tw.LocalSteps) -> None:
    inner = torch.optim.SGD(net.parameters(), 0.1)
    for step in steps:
        inner.zero_grad()
        net(batch(rank, step)).square().mean().backward()
        inner.step()
        outer.step()


def _model_first(rank: int, world: int) -> bool:
    """Whether a run goes on where weights are loaded before LocalSteps is made, between two
    exchanges."""
    torch.manual_seed(0)
    net = Net()
    outer = tw.LocalSteps(net, 5)
    _local(net, range(7), rank, outer)
    saved = {k: v.clone() for k, v in net.state_dict().items()}, outer.state_dict()
    _local(net, range(7, 16), rank, outer)
    again = Net()
    again.load_state_dict(saved[0])
    outer = tw.LocalSteps(again, 5)
    outer.load_state_dict(saved[1])
    _local(again, range(7, 16), rank, outer)
    return all(torch.equal(x, again.state_dict()[k]) for k, x in net.state_dict().items())


def test_local_steps_go_on_whatever_is_loaded_first(pool: Pool) -> None:
    assert pool.run(_model_first, world_size=2) == [True, True]


def _loaded_late(rank: int, world: int) -> float:
    """How far a trained value is from itself after an exchange in which nothing was learned."""
    net = nn.Linear(1, 1, bias=False)
    outer = tw.LocalSteps(net, 1, None, "raw")
    with torch.no_grad():
        net.weight.fill_(100.0)  # as a checkpoint does
    inner = torch.optim.SGD(net.parameters(), 0.1)
    net.weight.grad = torch.zeros(1, 1)
    inner.step()
    outer.step()
    return float(net.weight.detach())


def test_weights_may_be_loaded_until_the_first_step(pool: Pool) -> None:
    assert pool.run(_loaded_late, world_size=2) == [100.0, 100.0]


def _evaluated(rank: int, world: int, bad: bool) -> dict[str, Tensor]:
    torch.manual_seed(0)
    net = Net()
    outer = tw.LocalSteps(net.named_parameters(), 4, None, "raw")
    _local(net, range(4), rank, outer)
    if bad and rank:
        with torch.no_grad():
            net.norm.running_mean.fill_(torch.nan)  # type: ignore[union-attr]
    _local(net, range(4, 8), rank, outer)
    return {"value": net.eval()(torch.ones(1, 4)).detach(), **net.state_dict()}


@pytest.mark.parametrize("bad", [False, True])
def test_after_an_exchange_replicas_are_alike_in_evaluation(pool: Pool, bad: bool) -> None:
    one, other = pool.run(_evaluated, bad, world_size=2)
    assert [name for name in one if not torch.equal(one[name], other[name])] == []
    assert one["value"].isfinite().all()
    assert int(one["norm.num_batches_tracked"]) == (4 if bad else 8)


def _statistics(rank: int, world: int) -> float:
    net = nn.BatchNorm1d(1, momentum=1.0)
    outer = tw.LocalSteps(net, 1, None, "raw")
    net(torch.tensor([[1.0], [3.0]]) + 10 * rank)
    outer.step()
    return float(net.running_mean)  # type: ignore[arg-type]


def test_running_statistics_are_the_mean_of_all_replicas(pool: Pool) -> None:
    assert pool.run(_statistics, world_size=3) == [12.0] * 3


class Seldom(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.always, self.seldom = nn.Parameter(torch.ones(300)), nn.Parameter(torch.ones(300))

    def forward(self, x: Tensor, use: bool) -> Tensor:
        return (self.always * x).sum() + ((self.seldom * x).sum() if use else 0.0)


def _unused(rank: int, world: int) -> list[tuple[bool, float]]:
    """By step, whether the parameter has a gradient, and the norm of what is remembered of it."""
    model, x = Seldom(), torch.randn(300, generator=torch.Generator().manual_seed(rank))
    ddp = DistributedDataParallel(model, find_unused_parameters=True)
    state = tw.compress_ddp(ddp, "ef(int1)")
    found = []
    for step in range(4):
        ddp.zero_grad()
        ddp(x, use=step == 0 or (step == 3 and rank == 0)).backward()
        held = state.collect_state()["worker.seldom"]
        found.append((model.seldom.grad is not None, float(held.norm())))
    return found


def test_ddp_keeps_what_is_remembered_of_an_unused_parameter(pool: Pool) -> None:
    for rank, found in enumerate(pool.run(_unused, world_size=2)):
        assert [one[0] for one in found] == [True, False, False, True]
        norms = [one[1] for one in found]
        assert norms[0] == norms[1] == norms[2] > 0
        assert (norms[3] == norms[2]) == (rank == 1)  # rank 0 alone has used it again


def _frozen_later(rank: int, world: int, way: str) -> bool:
    """Whether a parameter stays where it was after it has been frozen."""
    net = nn.Linear(4, 4)
    inner: Any = torch.optim.SGD(net.parameters(), 0.1)
    if way == "local":
        outer = tw.LocalSteps(net, 1)
    else:
        inner = tw.QuantizedAdam(net.parameters(), 0.01, warmup=2)
    for step in range(8):
        if step == 4:
            net.bias.requires_grad_(False)
            before = net.bias.detach().clone()
        inner.zero_grad()
        net(batch(rank, step)).square().mean().backward()
        inner.step()
        if way == "local":
            outer.step()
    return torch.equal(before, net.bias)


@pytest.mark.parametrize("way", ["local", "adam"])
def test_a_parameter_that_is_frozen_later_stays(pool: Pool, way: str) -> None:
    assert pool.run(_frozen_later, way, world_size=2) == [True, True]


def _used_late(rank: int, world: int) -> float:
    """How far a parameter moves that has its first gradient after the warm-up."""
    early, late = nn.Parameter(torch.zeros(8)), nn.Parameter(torch.zeros(8))
    optimizer = tw.QuantizedAdam([early, late], 0.01, weight_decay=0.0, warmup=2)
    for step in range(6):
        early.grad = torch.ones(8)
        late.grad = torch.ones(8) if step > 2 else None
        optimizer.step()
    return float(late.detach().abs().max())


def test_a_parameter_may_be_used_after_the_warm_up_only(pool: Pool) -> None:
    for moved in pool.run(_used_late, world_size=2):
        assert 0 < moved < 0.05


def _half_exchanges(rank: int, world: int) -> float:
    """A parameter in bfloat16 that half of the replicas move by a step of its grid, each time."""
    p = nn.Parameter(torch.ones(4, dtype=torch.bfloat16))
    outer = tw.LocalSteps([p], 1, None, "raw", lr=1.0, momentum=0.0)
    for _ in range(8):
        with torch.no_grad():
            p.add_(2.0**-7 if rank else 0.0)
        outer.step()
    return float(p.detach().float().mean())


def test_exchanges_in_half_precision_lose_no_halves(pool: Pool) -> None:
    assert pool.run(_half_exchanges, world_size=2) == [1 + 4 * 2.0**-7] * 2


def _killed(rank: int, world: int, way: str) -> tuple[str, float]:
    """What is said of a peer that dies before something is made with it, and after what time."""
    group = dist.new_group([0, 1])
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == 2:
        time.sleep(3)
        return "", 0.0
    time.sleep(0.5)
    began = time.monotonic()
    made = {
        "reducer": lambda: tw.GradientReducer([nn.Parameter(torch.zeros(3))], group, deadline=30),
        "transport": lambda: tw.GlooTransport(ranks=[0, 1], deadline=30),
    }
    with pytest.raises(RuntimeError, match="rank 1 has not come") as caught:
        made[way]()
    return str(caught.value), time.monotonic() - began


@pytest.mark.long
@pytest.mark.parametrize("way", ["reducer", "transport"])
def test_a_peer_that_died_before_is_named_at_once(pool: Pool, way: str) -> None:
    found = pool.run(_killed, way, world_size=3, raises=False)
    assert isinstance(found[1], RankError)
    line, seconds = found[0]
    assert "\n" not in line
    assert seconds < 15


def _late(rank: int, world: int, backend: str) -> tuple[str, float]:
    """What is said of a peer that is there, but does not come; of NCCL a store alone tells that."""
    with mock.patch.object(dist, "get_backend_config", return_value=backend):
        assert tw.GlooTransport(deadline=30).size == 2
        store = dist.distributed_c10d._get_default_store()
        if rank == 1:
            store.wait(["named"], datetime.timedelta(seconds=60))
            return "", 0.0
        began = time.monotonic()
        with pytest.raises(tw.LinkError) as caught:
            tw.GradientReducer([nn.Parameter(torch.zeros(3))], None, deadline=2)
        store.set("named", "")
        return str(caught.value), time.monotonic() - began


@pytest.mark.long
@pytest.mark.parametrize("backend", ["cpu:gloo,cuda:gloo", "cuda:nccl"])
def test_a_peer_that_does_not_come_is_named_by_the_deadline(pool: Pool, backend: str) -> None:
    line, seconds = pool.run(_late, backend, world_size=2)[0]
    assert "rank 1 has not come within 2 s" in line
    assert seconds < 20
