"""``compress_fsdp`` follows FSDP2's groups of parameters, and which of them have a gradient."""

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, ShardPlacementResult
from torch.distributed.tensor import Shard

import thinwire as tw
from tests.distributed.test_sharded_meshes import _make_mesh

pytestmark = pytest.mark.long


def draw(*shape, seed):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def list_gradients(model):
    return [p.grad.to_local() for p in model.parameters() if p.grad is not None]


def shard_experts():
    """Return a block whose second layer, the experts, has two shards, and its first four."""
    dense = FSDPMeshInfo(_make_mesh(shards=4), shard_mesh_dim=0)
    sparse = FSDPMeshInfo(_make_mesh(shards=2, experts=2)["shards"], shard_mesh_dim=0)
    torch.manual_seed(0)
    block = nn.Sequential(nn.Linear(70, 130), nn.Linear(130, 33))
    experts = set(block[1].parameters())

    def place(parameter):
        return ShardPlacementResult(Shard(0), sparse if parameter in experts else dense)

    fully_shard(block, mesh=dense.mesh, shard_placement_fn=place)
    return block


def reduce_experts(rank, world, spec):
    block = shard_experts()
    state = spec and tw.compress_fsdp(block, spec, params="raw")
    block(draw(8, 70, seed=rank)).square().mean().backward()
    return list_gradients(block), state and state.report()["sent_bytes"]


def test_experts_on_another_mesh_are_compressed(pool):
    plain, raw, coded = (
        pool.run(reduce_experts, spec, world_size=4) for spec in (None, "raw", "ef(int8)")
    )
    for (expected, _), (exact, exact_bytes), (close, nbytes) in zip(plain, raw, coded, strict=True):
        torch.testing.assert_close(exact, expected)
        torch.testing.assert_close(close, expected, rtol=0, atol=0.02 * expected[0].abs().max())
        assert not any(map(torch.equal, close, exact))
        assert nbytes < 0.7 * exact_bytes  # Half of the exact bytes are the all-gather's.


def fail_in_some_experts(rank, world):
    block = shard_experts()
    state = tw.compress_fsdp(block)
    skipped = []
    for fails in (True, False):
        block.zero_grad()
        for is_first in (True, False):
            output = block(draw(8, 70, seed=rank))
            loss = output.square().mean()
            if fails and is_first and rank == 3:  # The root stays gathered until its backward pass.
                loss = loss + torch.inf * block[1].bias.sum()
            loss.backward()
        skipped.append(state.skipped)
    return skipped


def test_all_ranks_skip_a_step_in_which_only_the_experts_of_some_have_failed(pool):
    assert pool.run(fail_in_some_experts, world_size=4) == [[True, False]] * 4


def reduce_two_dtypes(rank, world, is_compressed):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 3), nn.Linear(3, 64)).bfloat16()
    model[1].weight.grad_dtype = torch.float32
    policy = MixedPrecisionPolicy(reduce_dtype=torch.float32)
    fully_shard(model, mesh=_make_mesh(shards=world), mp_policy=policy)
    if is_compressed:
        tw.compress_fsdp(model, "raw")
    model(draw(8, 64, seed=rank).bfloat16()).float().square().mean().backward()
    return list_gradients(model)


@pytest.mark.skipif(torch.__version__ < "2.16", reason="this FSDP2 ignores grad_dtype")
def test_gradients_of_two_dtypes_are_not_lost(pool):
    torch.testing.assert_close(
        pool.run(reduce_two_dtypes, True), pool.run(reduce_two_dtypes, False)
    )


class Branches(nn.Module):
    """Equally large weights, whose gradients are 1,000 times apart."""

    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(70) for _ in range(3))

    def forward(self, used, scale=1.0):
        return scale * sum((self.weights[i] * draw(70, seed=i)).sum() / 1000**i for i in used)


def shard_branches(shape):
    model = Branches()
    fully_shard(model, mesh=_make_mesh(replicas=shape[0], shards=shape[1]))
    return model


def sum_changing_gradients(rank, world, shape):
    model = shard_branches(shape)
    tw.compress_fsdp(model, "ef(int4:symmetric)")
    for used in [(0, 1), (1, 2), (0, 2)] * 10:
        model(used).backward()
    return [p.grad.full_tensor() for p in model.parameters()]


@pytest.mark.parametrize("shape", [(1, 2), (2, 1)], ids=["FSDP2", "HSDP"])
def test_each_parameter_has_its_own_scale_and_residual_beside_unused_ones(pool, shape):
    for i, total in enumerate(pool.run(sum_changing_gradients, shape)[0]):
        expected = 20 * draw(70, seed=i) / 1000**i
        # Without error feedback, the error would be a tenth.
        assert (total - expected).norm() < 0.015 * expected.norm()


def accumulate_a_nan(rank, world, shape):
    model = shard_branches(shape)
    state = tw.compress_fsdp(model)
    skipped = []
    for scales in ([torch.nan if rank else 1.0, 1.0], [1.0, 1.0]):
        model.zero_grad(set_to_none=False)
        for scale in scales:
            model((0, 1), scale).backward()
        skipped.append(state.skipped)
    return skipped


@pytest.mark.parametrize("shape", [(1, 2), (2, 1)], ids=["FSDP2", "HSDP"])
def test_a_step_is_skipped_if_an_earlier_micro_batch_was_not_finite(pool, shape):
    assert pool.run(accumulate_a_nan, shape) == [[True, False]] * 2


def fail_in_an_unfrozen_module(rank, world):
    model = nn.ModuleList(shard_branches((1, 2)) for _ in range(2))
    state = tw.compress_fsdp(model)
    model[0]((0,)).backward()
    model.zero_grad()
    (model[0]((0,)) + model[1]((0,), torch.nan)).backward()
    return state.skipped


def test_a_step_is_skipped_if_a_module_fails_that_the_step_before_did_not_reduce(pool):
    assert pool.run(fail_in_an_unfrozen_module) == [True, True]
