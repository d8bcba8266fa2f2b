"""Replicas in processes: beside torch's DDP and FSDP2, in sub-groups, and when a rank fails.

The arithmetic of each exchange is tested without processes, in ``data_parallel/test_reducer.py``.
"""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from tests.distributed import replicas
from tests.distributed.pool import Pool, WorkerError
from tests.distributed.replicas import furthest, same


@pytest.mark.long
@pytest.mark.parametrize("spec", ["ef(int4:symmetric)", "ef(topk:0.05)", "powersgd:2", "dgc:0.1"])
def test_replicas_of_torch_s_ddp_stay_the_same(pool: Pool, spec: str) -> None:
    assert same(pool.run(replicas.hooked, spec, 12, world_size=3))


def test_without_loss_a_reducer_is_one_process_on_all_data(pool: Pool) -> None:
    found = pool.run(replicas.reduced, "raw", 15, torch.float64, world_size=3)
    assert same(found)
    alone = replicas.alone(0, 1, 3, 15, torch.float64)
    assert furthest(found[0], alone) < 1e-9


@pytest.mark.long_except("3")
@pytest.mark.parametrize("accumulate", [1, 3])
def test_without_loss_the_hook_is_torch_s_ddp(pool: Pool, accumulate: int) -> None:
    ours = pool.run(replicas.hooked, "raw", 8, torch.float32, accumulate, world_size=2)
    torchs = pool.run(replicas.hooked, None, 8, torch.float32, accumulate, world_size=2)
    assert same(ours)
    assert furthest(ours[0], torchs[0]) < 1e-6


@pytest.mark.long_except("ddp ef(int4:symmetric)")
@pytest.mark.parametrize(
    "kind",
    [
        "reduce ef(int4:symmetric)",
        "ddp ef(int4:symmetric)",
        "ddp powersgd:1",
        "ddp int4:symmetric,round=stochastic",
        "adam ef(sign)",
        "local ef(int4:symmetric)",
    ],
)
def test_going_on_in_a_sub_group_is_not_having_stopped(pool: Pool, kind: str) -> None:
    assert all(pool.run(replicas.resumed, kind, world_size=4))


def _bad_under_ddp(rank: int, world: int, spec: str) -> dict[str, Any]:
    model = replicas.Model()
    ddp = DistributedDataParallel(model, bucket_cap_mb=0.0005, find_unused_parameters=True)
    state = tw.compress_ddp(ddp, spec)
    for step in range(3):
        ddp.zero_grad()
        replicas.loss(ddp, rank, step).backward()
    before = state.collect_state()
    ddp.zero_grad()
    (replicas.loss(ddp, rank, 3) * (torch.nan if rank == 0 else 1.0)).backward()
    after = state.collect_state()
    return {
        "skipped": state.skipped,
        "same": all(torch.equal(before[k], after[k]) for k in before if k != "steps"),
        "nan": all(
            bool(torch.isnan(p.grad).all())
            for p in model.parameters()
            if p.grad is not None and p is not model.seldom
        ),
    }


@pytest.mark.parametrize("spec", ["ef(int4:symmetric)", "powersgd:1"])
def test_the_hook_leaves_nan_on_all_ranks(pool: Pool, spec: str) -> None:
    for one in pool.run(_bad_under_ddp, spec, world_size=2):
        assert one == {"skipped": True, "same": True, "nan": True}


# What models do.


def _odd_gradients(rank: int, world: int, spec: str) -> dict[str, Any]:
    """Gradients that are absent on one rank or on all, in half precision, scaled, sparse."""
    found: dict[str, Any] = {}
    half = nn.Parameter(torch.zeros(3000, dtype=torch.float16))
    absent, nowhere = nn.Parameter(torch.zeros(40)), nn.Parameter(torch.zeros(40))
    table = nn.Embedding(50, 4, sparse=True)
    reducer = tw.GradientReducer(
        [("half", half), ("absent", absent), ("nowhere", nowhere), *table.named_parameters()],
        None,
        spec,
    )
    for _ in range(2):
        half.grad = torch.full((3000,), 4e4, dtype=torch.float16)
        absent.grad = torch.ones(40) if rank == 0 else None
        table.zero_grad()
        table(torch.tensor([rank, 7])).sum().backward()
        found["skipped"] = reducer.reduce()
        assert half.grad is not None
    assert half.grad is not None
    found["half"] = float((half.grad.float() / 4e4 - 1).abs().max())
    found["absent"] = float(absent.grad.mean()) if absent.grad is not None else None
    found["nowhere"] = nowhere.grad is None
    assert table.weight.grad is not None
    found["rows"] = table.weight.grad.coalesce().indices().flatten().tolist()
    found["table"] = table.weight.grad.to_dense()
    scaled = tw.GradientReducer([half], None, spec)
    half.grad = torch.full((3000,), 2.0**8, dtype=torch.float16)
    scaled.reduce(scale=2.0**8)
    found["scaled"] = float((half.grad / 2.0**8 - 1).abs().max())
    return found


@pytest.mark.parametrize("spec", ["raw", "ef(int8:symmetric)"])
def test_gradients_may_be_absent_half_scaled_and_sparse(pool: Pool, spec: str) -> None:
    for found in pool.run(_odd_gradients, spec, world_size=2):
        assert not found["skipped"]
        assert found["half"] < 0.02
        assert found["absent"] == pytest.approx(0.5, rel=0.02)
        assert found["nowhere"]
        assert found["rows"] == [0, 1, 7]
        assert float(found["table"][7].mean()) == pytest.approx(1.0, rel=0.02)
        assert float(found["table"][0].mean()) == pytest.approx(0.5, rel=0.02)
        assert found["scaled"] < 0.02


def _amp(rank: int, world: int) -> tuple[list[bool], list[Tensor]]:
    """A scaler that meets an overflow on one rank, under the hook."""
    model = replicas.Model()
    ddp = DistributedDataParallel(model, find_unused_parameters=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    state = tw.compress_ddp(ddp, "ef(int4:symmetric)", scaler=scaler)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    skipped = []
    for step in range(5):
        optimizer.zero_grad()
        value = replicas.loss(ddp, rank, step)
        scaler.scale(value * (1e38 if step == 2 and rank == 1 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        skipped.append(state.skipped)
    return skipped, replicas.values(model)


def test_a_scaler_skips_on_all_ranks(pool: Pool) -> None:
    found = pool.run(_amp, world_size=2)
    assert [one[0] for one in found] == [[False, False, True, False, False]] * 2
    assert same([one[1] for one in found])


def _zero(rank: int, world: int) -> list[Tensor]:
    parameter = nn.Parameter(torch.zeros(40, 30))
    reducer = tw.GradientReducer([parameter], None, "powersgd:2")
    found = []
    for step in range(6):
        fill = torch.ones(40, 30) if step > 2 else torch.zeros(40, 30)
        parameter.grad = fill.clone()
        reducer.reduce()
        found.append(parameter.grad.clone())
    return found


def test_powersgd_bears_a_gradient_of_zeros(pool: Pool) -> None:
    for found in pool.run(_zero, world_size=2):
        assert all(float(g.abs().max()) == 0 for g in found[:3])
        assert torch.allclose(found[-1], torch.ones(40, 30), atol=1e-4)


def _sharded(rank: int, world: int, spec: str | None, params: str | None) -> list[Tensor]:
    model = replicas.Model().requires_grad_(True)
    mesh = init_device_mesh("cpu", (world,))
    model.conv.weight.data = model.conv.weight.data.contiguous()  # FSDP2 takes no other
    for layer in (model.conv, model.up, model.down):
        fully_shard(layer, mesh=mesh)
    model.gain = nn.Parameter(torch.ones(1))
    model.frozen = nn.Parameter(torch.ones(3))
    fully_shard(model, mesh=mesh)
    state = None if spec is None else tw.compress_fsdp(model, spec, params=params)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for step in range(6):
        optimizer.zero_grad()
        replicas.loss(model, rank, step).backward()
        assert state is None or not state.skipped
        optimizer.step()
    return [p.full_tensor().detach().clone() for p in model.parameters()]  # type: ignore[attr-defined]


@pytest.mark.long
def test_fsdp2_without_loss_is_fsdp2(pool: Pool) -> None:
    ours = pool.run(_sharded, "raw", "raw", world_size=3)
    assert same(ours)
    assert furthest(ours[0], pool.run(_sharded, None, None, world_size=3)[0]) < 1e-6


@pytest.mark.long
@pytest.mark.parametrize(
    ("spec", "params"),
    [("int4:symmetric,round=stochastic", None), ("ef(int4:symmetric)", "bf16")],
)
def test_fsdp2_takes_few_bits(pool: Pool, spec: str, params: str | None) -> None:
    ours = pool.run(_sharded, spec, params, world_size=2)
    assert same(ours)
    assert furthest(ours[0], pool.run(_sharded, None, None, world_size=2)[0]) < 0.1


def _hybrid(rank: int, world: int, spec: str) -> list[Tensor]:
    """FSDP2 within pairs of ranks, our exchange between them."""
    mesh = init_device_mesh("cpu", (2, world // 2), mesh_dim_names=("replicate", "shard"))
    model = nn.Sequential(nn.Linear(7, 33), nn.ReLU(), nn.Linear(33, 3))
    torch.manual_seed(0)
    for p in model.parameters():
        nn.init.uniform_(p, -0.3, 0.3)
    fully_shard(model, mesh=mesh["shard"])
    reducer = tw.GradientReducer(model.named_parameters(), mesh["replicate"].get_group(), spec)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(10):
        optimizer.zero_grad()
        x = torch.randn(8, 7, generator=torch.Generator().manual_seed(100 * step + rank))
        model(x).square().mean().backward()
        assert not reducer.reduce()
        optimizer.step()
    return [p.full_tensor().detach().clone() for p in model.parameters()]  # type: ignore[attr-defined]


@pytest.mark.long
@pytest.mark.parametrize("spec", ["raw", "ef(int4:symmetric)", "powersgd:1"])
def test_only_what_leaves_a_machine_is_compressed(pool: Pool, spec: str) -> None:
    assert same(pool.run(_hybrid, spec, world_size=4))


# What goes wrong.


def _different(rank: int, world: int, what: str) -> str:
    sizes = [4, 5 if what != "shape" or rank == 0 else 6]
    spec = "int4" if what == "spec" and rank == 1 else "int8"
    parameters = [nn.Parameter(torch.zeros(n)) for n in sizes]
    if what == "number" and rank == 0:
        parameters.pop()
    try:
        tw.GradientReducer(parameters, None, spec, seed=rank if what == "seed" else 0)
    except ValueError as error:
        return str(error)
    return "nothing"


@pytest.mark.parametrize("what", ["shape", "spec", "number", "seed"])
def test_ranks_that_differ_are_told_alike(pool: Pool, what: str) -> None:
    one, other = pool.run(_different, what, world_size=2)
    assert one == other
    assert "differ in their" in one


def _mistakes(rank: int, world: int) -> list[str]:
    model = nn.Linear(3, 3)
    ddp = DistributedDataParallel(model)
    tw.compress_ddp(ddp, "int8")
    found = []
    for wrong in (
        lambda: tw.compress_ddp(ddp, "int8"),
        lambda: tw.compress_ddp(model, "int8"),  # type: ignore[arg-type]
        lambda: tw.compress_fsdp(model, "int8"),
        lambda: tw.GradientReducer([], None, "int8"),
        lambda: tw.LocalSteps(model.parameters(), 0),
        lambda: tw.QuantizedAdam(model.parameters(), warmup=0),
    ):
        with pytest.raises(ValueError, match=r".") as caught:
            wrong()
        found.append(str(caught.value))
    return found


def test_a_mistake_is_one_line_that_says_what_to_do(pool: Pool) -> None:
    for found in pool.run(_mistakes, world_size=2):
        for line, words in zip(
            found,
            [
                "already",
                "DistributedDataParallel",
                "fully_shard",
                "no parameter",
                "every=0",
                "warmup=0",
            ],
            strict=True,
        ):
            assert words in line
            assert "\n" not in line


def _fails(rank: int, world: int) -> str:
    parameter = nn.Parameter(torch.zeros(1000))
    reducer = tw.GradientReducer([parameter], None, "int8", deadline=20)
    parameter.grad = torch.ones(1000)
    if rank == 1:
        with reducer.peers.shared():
            raise RuntimeError("out of luck")
    reducer.reduce()
    return ""


def test_the_others_are_told_why_a_rank_gives_up(pool: Pool) -> None:
    with pytest.raises(WorkerError) as caught:
        pool.run(_fails, world_size=2)
    errors = caught.value.errors
    assert errors[0].type_name == "PeerAborted"
    assert "out of luck" in errors[0].message
    assert errors[0].seconds < 10


def _leaves(rank: int, world: int) -> str:
    parameter = nn.Parameter(torch.zeros(1000))
    reducer = tw.GradientReducer([parameter], None, "int8", deadline=2)
    parameter.grad = torch.ones(1000)
    if rank == 1:
        return ""
    with pytest.raises(tw.LinkError) as caught:
        reducer.reduce()
    return str(caught.value)


@pytest.mark.long
def test_a_rank_that_does_not_come_is_named_in_time(pool: Pool) -> None:
    line, _ = pool.run(_leaves, world_size=2)
    assert "no gradients from rank 1" in line
    assert "within 2 s" in line


# What an attacker found.


def _closed_and_made_again(rank: int, world: int) -> bool:
    half = [r for r in range(world) if r % 2 == rank % 2]
    group = dist.new_group(half, use_local_synchronization=True)
    for where in (None, group) * 3:
        parameter = nn.Parameter(torch.zeros(3))
        parameter.grad = torch.ones(3)
        reducer = tw.GradientReducer([parameter], where, "int8", deadline=20)
        assert not reducer.reduce()
        reducer.close()
    return True


@pytest.mark.long
def test_reducers_of_any_groups_live_side_by_side(pool: Pool) -> None:
    assert all(pool.run(_closed_and_made_again, world_size=4))


def _overflows(rank: int, world: int, spec: str) -> list[bool]:
    """Gradients whose momentum, or product with Q, leaves float32, and ordinary ones after them."""
    vector, matrix = nn.Parameter(torch.zeros(64)), nn.Parameter(torch.zeros(40, 40))
    reducer = tw.GradientReducer([vector, matrix], None, spec)
    found = []
    for size in (1.5e38, 1.5e38, 1.5e38, 1.0, 1.0):
        vector.grad, matrix.grad = torch.full((64,), size), torch.full((40, 40), size / 50)
        skipped = reducer.reduce()
        finite = bool(vector.grad.isfinite().all() and matrix.grad.isfinite().all())
        assert skipped != finite
        found.append(skipped)
    reducer.load_state_dict(reducer.state_dict())
    return found


@pytest.mark.parametrize("spec", ["dgc:0.1", "powersgd:1", "ef(int4:symmetric)", "raw"])
def test_after_an_overflow_training_goes_on(pool: Pool, spec: str) -> None:
    one, other = pool.run(_overflows, spec, world_size=2)
    assert one == other
    assert one[-2:] == [False, False]


def _wrong_states(rank: int, world: int) -> list[str]:
    def made(spec: str = "ef(int4:symmetric)") -> tw.GradientReducer:
        return tw.GradientReducer(
            [nn.Parameter(torch.zeros(0, 3)), nn.Parameter(torch.zeros(9))], None, spec
        )

    reducer = made()
    good = reducer.collect_state()
    reducer.load_state_dict(good)
    found = []
    for wrong in (
        None,
        {},
        {**good, "steps": torch.tensor(-1)},
        {**good, "worker.1": torch.full((9,), 1e300, dtype=torch.float64)},
        {**good, "worker.1": torch.zeros(8)},
        {**good, "more": torch.zeros(1)},
        made("ef(int8)").state_dict(),
    ):
        with pytest.raises(ValueError, match=r".") as caught:
            reducer.load_state_dict(wrong)  # type: ignore[arg-type]
        found.append(str(caught.value))
    assert all(torch.equal(v, good[k]) for k, v in reducer.collect_state().items())
    return found


def test_a_state_that_does_not_fit_is_refused(pool: Pool) -> None:
    for found in pool.run(_wrong_states, world_size=2):
        assert "ef(int8)" in found[-1]


def _half_adam(rank: int, world: int) -> bool:
    """Whether moments of half-precision parameters survive a checkpoint."""

    def made() -> tuple[nn.Parameter, tw.QuantizedAdam]:
        parameter = nn.Parameter(torch.ones(300, dtype=torch.float16))
        return parameter, tw.QuantizedAdam([parameter], 1e-3, warmup=2)

    def stepped(parameter: nn.Parameter, optimizer: tw.QuantizedAdam, steps: range) -> None:
        for step in steps:
            g = torch.Generator().manual_seed(10 * step + rank)
            parameter.grad = (torch.randn(300, generator=g) * 1e-4).half()
            optimizer.step()

    one, first = made()
    stepped(one, first, range(4))
    other, second = made()
    other.data.copy_(one.data)
    second.load_state_dict(first.state_dict())
    for parameter, optimizer in ((one, first), (other, second)):
        stepped(parameter, optimizer, range(4, 8))
    return torch.equal(one, other)


def test_moments_of_half_precision_survive_a_checkpoint(pool: Pool) -> None:
    assert all(pool.run(_half_adam, world_size=2))


def _settings(rank: int, world: int, what: str) -> str:
    parameters = [nn.Parameter(torch.arange(4.0))]
    try:
        if what == "warmup":
            tw.QuantizedAdam(parameters, warmup=1 + rank)
        elif what == "bucket":
            tw.GradientReducer(parameters, None, "raw", bucket=4 + rank)
        else:
            tw.LocalSteps(parameters, 2, lr=1.0 if what == "lr" and rank else 0.7)
    except ValueError as error:
        return str(error)
    return "nothing"


@pytest.mark.parametrize("what", ["warmup", "bucket", "lr"])
def test_ranks_with_other_settings_are_told_alike(pool: Pool, what: str) -> None:
    one, other = pool.run(_settings, what, world_size=2)
    assert one == other
    assert "differ in their" in one


def _fsdp_skips(rank: int, world: int) -> list[bool]:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    mesh = init_device_mesh("cpu", (world,))
    for layer in model:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
    state = tw.compress_fsdp(model, "ef(int8)")
    found = []
    for bad in (False, True, False):
        model.zero_grad()
        value = model(torch.ones(2, 4)).sum()
        (value * (torch.nan if bad and rank == 0 else 1.0)).backward()
        found.append(state.skipped)
        saved = state.state_dict()
        found.append(state.skipped)
    state.load_state_dict(saved)
    for wrong in (
        replicas.edit_state(saved, {"calls": torch.tensor(-5)}),
        replicas.edit_state(saved, {"worker.99.0": torch.zeros(world, 3)}),
    ):
        with pytest.raises(ValueError, match=r"calls|99"):
            state.load_state_dict(wrong)
    return found


def test_fsdp2_says_when_a_step_is_skipped(pool: Pool) -> None:
    for found in pool.run(_fsdp_skips, world_size=2):
        assert found == [False, False, True, True, False, False]


def _seldom_replica(rank: int, world: int) -> float:
    """A sharded parameter with a gradient in one replica only."""
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
    model = nn.Linear(4, 4)
    fully_shard(model, mesh=mesh["shard"])
    reducer = tw.GradientReducer(model.named_parameters(), mesh["replicate"].get_group(), "raw")
    if rank == 0:
        model(torch.ones(2, 4)).sum().backward()
    assert not reducer.reduce()
    return float(model.bias.grad.full_tensor().sum())  # type: ignore[union-attr]


def test_a_part_that_one_replica_lacks_counts_as_zero(pool: Pool) -> None:
    assert pool.run(_seldom_replica, world_size=2) == [4.0, 4.0]


def _fsdp_resumed(rank: int, world: int, spec: str) -> bool:
    """Whether going on from a checkpoint of FSDP2's parts is the same as not having stopped."""

    def made() -> tuple[nn.Module, tw.CompressedFSDP, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(7, 33), nn.ReLU(), nn.Linear(33, 3))
        fully_shard(model, mesh=init_device_mesh("cpu", (world,)))
        state = tw.compress_fsdp(model, spec)
        return model, state, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)

    def stepped(one: tuple[nn.Module, Any, torch.optim.Optimizer], steps: range) -> None:
        model, _, optimizer = one
        for step in steps:
            optimizer.zero_grad()
            x = torch.randn(8, 7, generator=torch.Generator().manual_seed(100 * step + rank))
            model(x).square().mean().backward()
            optimizer.step()

    first, second = made(), made()
    stepped(first, range(4))
    saved = first[1].state_dict()
    for one, other in zip(second[0].parameters(), first[0].parameters(), strict=True):
        one.data.copy_(other.data)
    second[2].load_state_dict(copy.deepcopy(first[2].state_dict()))  # which would be shared
    second[1].load_state_dict(saved)
    for run in (first, second):
        stepped(run, range(4, 8))
    return all(
        torch.equal(a.to_local(), b.to_local())  # type: ignore[attr-defined]
        for a, b in zip(first[0].parameters(), second[0].parameters(), strict=True)
    )


@pytest.mark.long_except("ef(int4:symmetric)")
@pytest.mark.parametrize("spec", ["int4:symmetric,round=stochastic", "ef(int4:symmetric)"])
def test_fsdp2_goes_on_as_if_it_had_not_stopped(pool: Pool, spec: str) -> None:
    assert all(pool.run(_fsdp_resumed, spec, world_size=2))


def _wrap_with_options(rank: int, world: int) -> list[list[float]]:
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1))
    skipping = DistributedDataParallel(copy.deepcopy(model), skip_all_reduce_unused_params=True)
    with pytest.raises(ValueError, match="skip_all_reduce_unused_params"):
        tw.compress_ddp(skipping)
    model[1].weight = nn.init.ones_(model[0].weight)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["0.weight"])
    ddp = DistributedDataParallel(model)
    tw.compress_ddp(ddp, "raw")
    ddp(torch.tensor([1.0 + 2 * rank])).backward()
    return model[0].weight.grad.tolist()


@pytest.mark.long
def test_ddp_skips_no_bucket_and_no_tied_weight(pool: Pool) -> None:
    assert pool.run(_wrap_with_options, world_size=2) == [[[4.0]]] * 2
