"""FSDP2 on device meshes: compression between replicas, and clipping in pipelines."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import thinwire as tw
from tests.distributed.pool import Pool
from tests.distributed.replicas import edit_state, read_state, same
from thinwire.data_parallel.liec import LiecReducer
from thinwire.utils import devices
from thinwire.utils.errors import LinkError

STOCHASTIC = "int4:symmetric,round=stochastic"
FEEDBACK = "ef(int4:symmetric)"


def _make_mesh(**sizes: int) -> DeviceMesh:
    # A worker's cache would bring back equal meshes of earlier tests, whose groups are gone.
    _clear_sharding_prop_cache()
    return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def _make_model() -> nn.Sequential:
    """Return a model with uneven shards, whose last layer leaves a second shard empty."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(70, 301), nn.Tanh(), nn.Linear(301, 1))


def _shard(shape: tuple[int, int], **options: Any) -> Any:
    mesh = _make_mesh(replicas=shape[0], shards=shape[1])
    model = _make_model()
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh, **options)
    return model


def _backward(model: nn.Module, rank: int, step: int = 0, scale: float = 1.0) -> None:
    x = torch.randn(8, 70, generator=torch.Generator().manual_seed(100 * step + rank))
    (model(x).float().square().mean() * scale).backward()


def _gather_gradients(model: Any) -> list[Tensor]:
    return [getattr(p.grad, "full_tensor", p.grad.clone)() for p in model.parameters()]


def _compute_alone(world: int, divisor: float, steps: int = 1) -> list[Tensor]:
    model = _make_model()
    for step in range(steps):
        for rank in range(world):
            _backward(model, rank, step, 1 / divisor)
    return _gather_gradients(model)


def _reduce(rank: int, world: int, shape: tuple[int, int], spec: str, give_group: bool) -> Any:
    model = _shard(shape)
    group = model[0].weight.device_mesh["shards"].get_group() if give_group else None
    state = tw.compress_fsdp(model, spec, group)
    _backward(model, rank)
    state.close()
    return _gather_gradients(model), state.report()


@pytest.mark.long
@pytest.mark.parametrize("shape", [(2, 1), (2, 2), (3, 1), (1, 2)], ids=str)
def test_hsdp_without_loss_is_one_process(pool: Pool, shape: tuple[int, int]) -> None:
    world = shape[0] * shape[1]
    for gradients, _ in pool.run(_reduce, shape, "raw", False, world_size=world):
        torch.testing.assert_close(gradients, _compute_alone(world, world))


@pytest.mark.long_except("2x1-False")
@pytest.mark.parametrize("give_group", [False, True])
@pytest.mark.parametrize("shape", [(2, 1), (2, 2), (3, 1)], ids=["2x1", "2x2", "3x1"])
def test_replicas_get_the_same_gradients_in_few_bits(
    pool: Pool, shape: tuple[int, int], give_group: bool
) -> None:
    replicas, shards = shape
    world = replicas * shards
    results = pool.run(_reduce, shape, STOCHASTIC, give_group, world_size=world)
    gradients, reports = zip(*results, strict=True)
    expected = _compute_alone(world, world)
    assert same(list(gradients))
    assert (gradients[0][0] - expected[0]).norm() < 0.4 * expected[0].norm()
    # Each value is sent by all other shards of its replica, and twice for each other replica.
    sends = replicas * (shards - 1) + 2 * (replicas - 1)
    assert sum(r["values"] for r in reports) == sends * sum(g.numel() for g in expected)
    assert all(r["bits_per_value"] < 6 for r in reports)


def _divide(rank: int, world: int, factor: float, force_sum: bool) -> list[Tensor]:
    model = _shard((2, 2))
    tw.compress_fsdp(model, "raw")
    for module in (model[0], model[2]):
        module.set_gradient_divide_factor(factor)
        module.set_force_sum_reduction_for_comms(force_sum)
    _backward(model, rank)
    return _gather_gradients(model)


@pytest.mark.long
@pytest.mark.parametrize("force_sum", [False, True])
@pytest.mark.parametrize("factor", [1.0, 2.0, 5.0])
def test_hsdp_divides_by_the_given_factor(pool: Pool, factor: float, force_sum: bool) -> None:
    for gradients in pool.run(_divide, factor, force_sum, world_size=4):
        torch.testing.assert_close(gradients, _compute_alone(4, factor))


def _accumulate(rank: int, world: int) -> tuple[list[Tensor], int]:
    model = _shard((2, 2))
    hooked: list[Tensor] = []
    model[0].set_all_reduce_hook(hooked.append)
    tw.compress_fsdp(model, "raw")
    for step, reduces in enumerate((False, True, True)):
        model.set_requires_all_reduce(reduces)
        _backward(model, rank, step)
    return _gather_gradients(model), len(hooked)


@pytest.mark.long
def test_hsdp_accumulates_and_calls_a_hook_after_each_all_reduce(pool: Pool) -> None:
    for gradients, calls in pool.run(_accumulate, world_size=4):
        torch.testing.assert_close(gradients, _compute_alone(4, 4, steps=3))
        assert calls == 2


def _repeat(rank: int, world: int, spec: str) -> Tensor:
    model = _shard((2, 1))
    tw.compress_fsdp(model, spec)
    for _ in range(20):
        _backward(model, rank, scale=1 / 20)
    return _gather_gradients(model)[0]


@pytest.mark.long
def test_error_feedback_between_replicas_sends_what_was_lost(pool: Pool) -> None:
    expected = _compute_alone(2, 2)[0]
    with_feedback = pool.run(_repeat, FEEDBACK)[0]
    without = pool.run(_repeat, "int4:symmetric")[0]
    assert (with_feedback - expected).norm() < 0.1 * (without - expected).norm()


def _resume(rank: int, world: int, shape: tuple[int, int], spec: str) -> None:
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16)
    models = [_shard(shape, mp_policy=policy) for _ in range(2)]
    first, second = (tw.compress_fsdp(model, spec) for model in models)
    for step in range(2):
        _backward(models[0], rank, step)
    models[0].zero_grad()
    second.load_state_dict(first.state_dict())
    for model in models:
        for step in range(2, 4):
            _backward(model, rank, step)
    assert same([_gather_gradients(model) for model in models])
    torch.testing.assert_close(read_state(first), read_state(second), rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("spec", [STOCHASTIC, FEEDBACK, "ef(int4:symmetric,residual=bf16)"])
@pytest.mark.parametrize("shape", [(2, 1), (2, 2)], ids=str)
def test_hsdp_resumes_to_the_bit(pool: Pool, shape: tuple[int, int], spec: str) -> None:
    pool.run(_resume, shape, spec, world_size=shape[0] * shape[1])


def _load(rank: int, world: int) -> None:
    model = _shard((2, 2))
    state = tw.compress_fsdp(model, FEEDBACK)
    _backward(model, rank)
    saved = read_state(state)
    for name, x in (
        ("replicas.1.worker.0", saved["replicas.1.worker.0"] * torch.nan),
        ("replicas.1.server.0", torch.zeros(3)),
        ("replicas.1.other", torch.zeros(3)),
        ("replicas.9.worker.0", torch.zeros(3)),
    ):
        with pytest.raises(ValueError, match=r"worker|server|replicas"):
            state.load_state_dict(edit_state(state.state_dict(), {name: x}))
        torch.testing.assert_close(read_state(state), saved, rtol=0, atol=0)


@pytest.mark.long
def test_wrong_residuals_of_replicas_are_refused(pool: Pool) -> None:
    pool.run(_load, world_size=4)


def _skip(rank: int, world: int, shape: tuple[int, int]) -> list[bool]:
    model = _shard(shape)
    state = tw.compress_fsdp(model, FEEDBACK)
    skipped = []
    states = []
    for is_bad in (False, True, False):
        model.zero_grad()
        _backward(model, rank, scale=torch.nan if is_bad and rank == world - 1 else 1.0)
        skipped.append(state.skipped)
        states.append({k: x for k, x in read_state(state).items() if k != "calls"})
    torch.testing.assert_close(states[0], states[1], rtol=0, atol=0)
    return skipped


@pytest.mark.long
@pytest.mark.parametrize("shape", [(2, 1), (2, 2)], ids=str)
def test_the_whole_mesh_skips_a_bad_step(pool: Pool, shape: tuple[int, int]) -> None:
    world = shape[0] * shape[1]
    assert pool.run(_skip, shape, world_size=world) == [[False, True, False]] * world


def _overflow(rank: int, world: int) -> bool:
    model = nn.Linear(1, 2, bias=False)
    fully_shard(model, mesh=_make_mesh(replicas=2, shards=2))
    state = tw.compress_fsdp(model, "raw")
    model(torch.ones(1, 1)).backward(torch.tensor([[3e38, 1.0]]))
    return state.skipped


@pytest.mark.long
def test_the_whole_mesh_skips_if_the_sum_of_one_shard_overflows(pool: Pool) -> None:
    assert pool.run(_overflow, world_size=4) == [True] * 4


def _leave(rank: int, world: int) -> None:
    model = _shard((2, 1))
    state = tw.compress_fsdp(model, deadline=5)
    if rank == 0:
        state.close()
        return
    with pytest.raises(LinkError, match="rank 0"):
        _backward(model, rank)


@pytest.mark.long
def test_a_replica_that_has_left_is_named(pool: Pool) -> None:
    pool.run(_leave)


def _make_stage() -> nn.Sequential:
    return nn.Sequential(nn.Linear(6, 10), nn.Tanh(), nn.Linear(10, 6), nn.LayerNorm(6))


def _split_tensors(stage: nn.Module, mesh: DeviceMesh) -> None:
    parallelize_module(stage, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})


def _reduce_with_tensor_shards(rank: int, world: int) -> list[Tensor]:
    mesh = _make_mesh(replicas=2, shards=1, tensors=2)
    torch.manual_seed(0)
    model = _make_stage()
    _split_tensors(model, mesh["tensors"])
    fully_shard(model, mesh=mesh["replicas", "shards"])
    tw.compress_fsdp(model)
    torch.manual_seed(mesh["replicas"].get_local_rank())
    (model(torch.randn(4, 6)) * torch.randn(4, 6)).sum().backward()
    return _gather_gradients(model)


@pytest.mark.long
def test_tensor_parallel_ranks_agree_on_the_gradients_that_they_share(pool: Pool) -> None:
    assert same(pool.run(_reduce_with_tensor_shards, world_size=4))


def _shard_columns(rank: int, world: int) -> list[Tensor]:
    model = _make_model()
    mesh = _make_mesh(shards=world)
    fully_shard(model, mesh=mesh, shard_placement_fn=lambda p: Shard(p.dim() - 1))
    tw.compress_fsdp(model, "raw")
    _backward(model, rank)
    return _gather_gradients(model)


@pytest.mark.long
@pytest.mark.skipif(torch.__version__ < "2.16", reason="this torch needs even shards of columns")
def test_uneven_shards_of_columns_lose_no_value(pool: Pool) -> None:
    for gradients in pool.run(_shard_columns):
        torch.testing.assert_close(gradients, _compute_alone(2, 2))


# Clipping.


def _measure(rank: int, world: int) -> None:
    mesh = _make_mesh(rows=2, columns=world // 2)
    torch.manual_seed(0)
    x = torch.randn(5, 1)
    tensors = [
        x,
        distribute_tensor(x, mesh["rows"], [Shard(0)]),
        distribute_tensor(x, mesh, [Replicate(), Shard(0)]),
        distribute_tensor(x, mesh, [Shard(1), Shard(0)]),  # The second row of ranks has nothing.
        distribute_tensor(x, mesh, [Replicate(), Replicate()]),
        DTensor.from_local(x * (3, -2)[mesh.get_local_rank("rows")], mesh["rows"], [Partial()]),
    ]
    assert devices.squared_norms(tensors) == pytest.approx([float(x.square().sum())] * len(tensors))


@pytest.mark.long_except("2")
@pytest.mark.parametrize("world", [2, 4])
def test_the_norm_of_a_dtensor_is_that_of_its_whole_value(pool: Pool, world: int) -> None:
    pool.run(_measure, world_size=world)


def _clip(rank: int, world: int, sizes: dict[str, int], method: str) -> None:
    mesh = _make_mesh(**sizes)
    index = mesh["stages"].get_local_rank()
    stages = sizes["stages"]
    torch.manual_seed(0)
    whole = nn.Sequential(*(_make_stage() for _ in range(stages)))
    module: Any = copy.deepcopy(whole[index])
    x, target = torch.randn(2, 8, 6)  # All pipelines take the same batch.
    nn.functional.mse_loss(whole(x), target).backward()
    norm = nn.utils.clip_grad_norm_(whole.parameters(), 0.01).item()

    reducer = None
    if method == "tensors":
        _split_tensors(module, mesh["tensors"])
    if method in ("hybrid", "compressed"):
        fully_shard(module, mesh=mesh["replicas", "shards"])
    else:
        plain = {module[0].bias} if method == "mixed" else None
        fully_shard(module, mesh=mesh["shards"], ignored_params=plain)
    if method == "compressed":
        tw.compress_fsdp(module, "raw")
    if method == "reducer":
        reducer = tw.GradientReducer(module, mesh["replicas"].get_group(), "raw")
    if method == "liec":  # It reports the norm itself.
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        replicas = mesh["replicas"].get_group()
        reducer = LiecReducer(module, replicas, "liec(raw)", optimizer=optimizer)
    example = torch.empty(2, 6, requires_grad=True)
    group = mesh["stages"].get_group()
    stage = tw.PipelineStage(module, index, stages, "cpu", example, example, group=group)
    schedule = tw.build_schedule("1F1B", [stage], 4, nn.MSELoss())
    plan = tw.Plan("raw", "raw")
    pipeline = tw.Pipeline(schedule, [stage], plan, max_grad_norm=0.01, reducer=reducer)
    result = pipeline.step(*([x] if index == 0 else []), target=target)
    assert result.grad_norm == pytest.approx(norm, rel=1e-5)
    expected = _gather_gradients(whole[index])
    torch.testing.assert_close(_gather_gradients(module), expected, rtol=1e-4, atol=1e-8)


MESHES = {
    "shards": {"stages": 2, "shards": 2},
    "mixed": {"stages": 2, "shards": 2},
    "hybrid": {"stages": 1, "replicas": 2, "shards": 2},
    "compressed": {"stages": 2, "replicas": 2, "shards": 1},
    "reducer": {"stages": 1, "replicas": 2, "shards": 2},
    "liec": {"stages": 1, "replicas": 2, "shards": 2},
    "tensors": {"stages": 1, "shards": 2, "tensors": 2},
}


@pytest.mark.long
@pytest.mark.parametrize("method", MESHES)
def test_sharded_stages_are_clipped_as_one_process(pool: Pool, method: str) -> None:
    pool.run(_clip, MESHES[method], method, world_size=4)
