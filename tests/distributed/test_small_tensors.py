"""Biases, norms and gains learn as fast as matrices, in as few bits as there are."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import thinwire as tw
from tests.distributed.pool import Pool
from tests.distributed.replicas import read_state

SIZES = (1, 3, 10, 64, 130)
FEW_BITS = ["int1", "int2", "sign", "ef(sign)", "int2:group=row", "tile", "fp8", "dgc:0.01"]


def _averaged(rank: int, world: int, spec: str) -> list[Tensor]:
    """Gradients of 3 beside a matrix whose gradient is a thousandth of that."""
    parameters = [nn.Parameter(torch.zeros(n)) for n in SIZES]
    matrix = nn.Parameter(torch.zeros(70, 50))
    reducer = tw.GradientReducer([matrix, *parameters], None, spec)
    matrix.grad = torch.full((70, 50), 0.003)
    for p in parameters:
        p.grad = torch.full(p.shape, 3.0)
    assert not reducer.reduce()
    return [p.grad for p in parameters if p.grad is not None]


@pytest.mark.long_except("int2")
@pytest.mark.parametrize("spec", FEW_BITS)
def test_a_constant_gradient_comes_back_whatever_its_size(pool: Pool, spec: str) -> None:
    level = 0.8**2 if "sign" in spec else 1.0  # what it makes of one value by itself, twice
    for found in pool.run(_averaged, spec, world_size=3):
        for gradient in found:
            assert gradient / 3 == pytest.approx(torch.full_like(gradient, level), rel=0.02)


def _adam(rank: int, world: int) -> float:
    """The momentum of a bias under a constant gradient."""
    bias = nn.Parameter(torch.zeros(3))
    optimizer = tw.OneBitAdam([bias], 1e-3, warmup=1)
    for _ in range(40):
        bias.grad = torch.ones(3)
        optimizer.step()
    return float(optimizer.state[bias]["exp_avg"].mean())


def test_a_bias_has_its_momentum_in_one_bit(pool: Pool) -> None:
    for found in pool.run(_adam, world_size=2):
        assert found == pytest.approx(1 - 0.9**40, rel=0.1)


class Uneven(nn.Module):
    """Parts of unequal length, gradients of unequal size."""

    def __init__(self) -> None:
        super().__init__()
        self.wide, self.gain = nn.Linear(9, 7), nn.Linear(1, 4, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.wide(x).sum() * 0.001 + self.gain(x[:, :1]).sum()
        return found


def _sharded(rank: int, world: int, spec: str) -> list[Tensor]:
    model = Uneven()
    fully_shard(model, mesh=init_device_mesh("cpu", (world,)))
    tw.compress_fsdp(model, spec)
    model(torch.ones(2, 9)).backward()
    return [p.grad.full_tensor() for p in model.parameters()]  # type: ignore[union-attr]


@pytest.mark.parametrize("spec", ["int2", "ef(int1)"])
def test_parts_under_fsdp2_do_not_share_a_scale(pool: Pool, spec: str) -> None:
    for weight, bias, gain in pool.run(_sharded, spec, world_size=3):
        assert weight == pytest.approx(torch.full((7, 9), 0.002), rel=0.02)
        assert bias == pytest.approx(torch.full((7,), 0.002), rel=0.02)
        assert gain == pytest.approx(torch.full((4, 1), 2.0), rel=0.02)


def _partly_used(rank: int, world: int) -> bool:
    """Whether what is remembered under FSDP2 stays in a step that uses some parameters only."""
    model = Uneven()
    fully_shard(model, mesh=init_device_mesh("cpu", (world,)))
    state = tw.compress_fsdp(model, "ef(int1)")
    x = torch.randn(2, 9, generator=torch.Generator().manual_seed(rank))
    model(x).backward()
    before = read_state(state)
    model.zero_grad()
    model.gain.requires_grad_(False)
    model(x).backward()
    after = read_state(state)
    is_kept = torch.equal(before["worker.0.2"], after["worker.0.2"])
    return is_kept and not torch.equal(before["worker.0.0"], after["worker.0.0"])


def test_fsdp2_keeps_what_is_remembered_of_unused_parameters(pool: Pool) -> None:
    assert pool.run(_partly_used, world_size=2) == [True, True]
