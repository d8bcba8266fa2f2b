"""All-to-all, sharded tables and the styles of tensor parallelism, on real processes."""

import copy
import importlib.util
import os

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate
from torch.distributed.tensor.parallel import parallelize_module
from torch.utils.checkpoint import checkpoint

import thinwire as tw
from thinwire.model_parallel import adaption

TABLES = {"user.id": 500, "type": 7, "unused": 20}
KEYS = {name: f"tables.of_{name.replace('.', '%2E')}.weight" for name in TABLES}


def part(source, target, scale):
    rows = scale * source * (target + 1)  # rank 0 has nothing to send
    return torch.randn(rows, 8, generator=torch.Generator().manual_seed(10 * source + target))


def swap(rank, ranks):
    for scale in (3, 30000, 1, 30000):  # beyond the room that receivers keep, and within it
        parts = [part(rank, target, scale).requires_grad_(rank > 0) for target in range(ranks)]
        arrived = tw.all_to_all(parts, [len(part(source, rank, scale)) for source in range(ranks)])
        (torch.cat(arrived).sum() * (rank + 1)).backward()
        for source in range(ranks):
            sent = [part(source, target, scale) for target in range(ranks)]
            whole = tw.unpack(tw.pack(torch.cat(sent), "bound:0.01"))
            assert torch.equal(arrived[source], whole.split(list(map(len, sent)))[rank])
        assert rank == 0 or all((x.grad == target + 1).all() for target, x in enumerate(parts))
    with pytest.raises(ValueError, match="rank 1: all_to_all: 3 ranks need a tensor each"):
        tw.all_to_all(parts[rank == 1 :])
    with pytest.raises(ValueError, match="rank 0 sends forward in int4, rank 1 forward in int5"):
        tw.all_to_all(parts, forward=f"int{4 + rank}")
    assert tw.all_to_all(torch.full((3,), torch.inf), forward="int8").isinf().all()
    return tw.all_to_all(torch.arange(3) + 10 * rank, [2, 0, 1]).tolist()


@pytest.mark.long
def test_uneven_and_empty_parts_arrive_and_their_gradients_return(pool):
    assert pool.run(swap, world_size=3) == [[0, 1, 10, 11, 20, 21], [], [2, 12, 22]]


def dies(rank, ranks):
    tw.all_to_all(torch.ones(2))
    if rank:
        os._exit(0)
    tw.all_to_all(torch.ones(2))


@pytest.mark.long
def test_a_rank_that_dies_is_named(pool):
    error = pool.run(dies, raises=False)[0]
    assert error.type_name == "LinkError"
    assert "rank 1" in error.message


def batch(step):
    generator = torch.Generator().manual_seed(step)
    return {n: torch.randint(TABLES[n], (101, 2), generator=generator) for n in ("user.id", "type")}


def loss(vectors):
    return (vectors["user.id"] * vectors["type"]).sum() / 64


def learn(rank, ranks, steps, state=None, **options):
    tables = tw.ShardedEmbedding(TABLES, 4, average=False, **options)
    if state:
        tables.load_state_dict(state)
    optimizer = torch.optim.SGD(tables.parameters(), 0.5, weight_decay=0.1)
    for step in steps:
        cuts = [40, 40, 99][: ranks - 1]
        loss(tables({n: ids.tensor_split(cuts)[rank] for n, ids in batch(step).items()})).backward()
        optimizer.step()
        optimizer.zero_grad()
    return tables.state_dict()


def learned(pool, ranks, *args, **options):
    states = pool.run(learn, *args, world_size=ranks, **options)
    return {key: x for state in states for key, x in state.items() if x.numel()}


def test_lossless_tables_equal_one_process_to_the_bit(pool):
    first = learned(pool, 1, [])
    weights = {name: nn.Parameter(first[key]) for name, key in KEYS.items()}
    optimizer = torch.optim.SGD(weights.values(), 0.5, weight_decay=0.1)
    for step in range(4):
        loss(
            {n: nn.functional.embedding(ids, weights[n]) for n, ids in batch(step).items()}
        ).backward()
        optimizer.step()
        optimizer.zero_grad()
    spread = learned(pool, 4, range(4), forward="raw:zstd", backward="raw:zstd")
    assert all(torch.equal(spread[KEYS[name]], x) for name, x in weights.items())


def test_bounded_tables_resume_to_the_bit_on_any_number_of_ranks(pool):
    options = {"forward": "bound:0.2", "adapt_every": 2, "decay_steps": 5}
    whole = learned(pool, 1, range(6), **options)
    resumed = learned(pool, 2, range(3, 6), learned(pool, 4, range(3), **options), **options)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


def save_and_load(rank, ranks, folder):
    options = {"forward": "bound:0.2", "adapt_every": 2}
    saved = learn(rank, ranks, range(3), **options)
    dcp.save({"tables": saved}, checkpoint_id=folder)
    tables = tw.ShardedEmbedding(TABLES, 4, seed=1, **options)
    dcp.load({"tables": tables}, checkpoint_id=folder)
    torch.testing.assert_close(tables.state_dict(), saved, rtol=0, atol=0)


@pytest.mark.long
def test_each_rank_loads_its_own_tables_from_a_distributed_checkpoint(pool, tmp_path):
    pool.run(save_and_load, tmp_path, world_size=4)  # One rank has no table.


def adapt(rank, ranks):
    tables = tw.ShardedEmbedding([100, 100], 16, forward="bound:0.03", adapt_every=1, decay_steps=2)
    with torch.no_grad():
        tables.weights[0][50:] = tables.weights[0][:50] + 1e-6
    ids, bounds = torch.arange(100)[:, None].repeat(3, 2), []
    for _ in range(3):
        bounds += tables.bounds.values()
        tables(ids)
    assert torch.equal(tables.eval()(ids)[:100, 1], tables.weights[1])
    return bounds


def test_rows_that_resemble_each_other_get_a_tighter_bound(pool):
    assert pool.run(adapt, world_size=1)[0] == pytest.approx([0.06, 0.06, 0.015, 0.075, 0.01, 0.05])
    assert [adaption.next_level(level, 0.15) for level in range(3)] == [1, 1, 2]


def beyond(rank, ranks):
    tables = tw.ShardedEmbedding(TABLES, 4)
    with pytest.raises(ValueError, match=r"^rank 1: id 7 is beyond table 'type', which has 0 … 6$"):
        tables(torch.tensor([[0, 6 + rank, 0]]))
    tables(torch.tensor([[0, 6, 0]])).sum().backward()
    return [float(weight.grad.max()) for weight in tables.weights.values()]


def test_an_id_beyond_its_table_is_one_line_on_all_ranks_which_can_go_on(pool):
    assert pool.run(beyond) == [[1.0], [1.0, 1.0]]


def sparing(rank, ranks):
    tables, ids = tw.ShardedEmbedding([9], 1), torch.tensor([[1]])
    tables(ids[:0]).sum().backward()
    checkpoint(tables, ids, use_reentrant=False).sum().backward()
    with pytest.raises(ValueError, match=r"shape \(4, 5\), rank 1 .* shape \(3, 5\)"):
        tables.collective.all_reduce(torch.ones(3 + (rank == 0), 5), tw.codec("raw"), "sums")
    return [float(weight.grad.sum()) for weight in tables.weights.values()]


def test_no_rank_waits_for_empty_batches_recomputed_lookups_or_unequal_sums(pool):
    assert pool.run(sparing, world_size=3) == [[1.0], [], []]


def wrapped(rank, ranks):
    model = nn.parallel.DistributedDataParallel(tw.ShardedEmbedding([9, 9], 4))
    with pytest.raises(ValueError, match="keep them outside of DDP"):
        model(torch.tensor([[1, 2]]))


def test_tables_that_ddp_has_overwritten_are_refused(pool):
    pool.run(wrapped)


def test_a_plain_process_serves_a_copy_of_tables_by_their_names(pool):
    state = learned(pool, 2, range(2))
    tables = copy.deepcopy(tw.ShardedEmbedding(dict(reversed(TABLES.items())), 4).eval())
    tables.load_state_dict(state)
    assert torch.equal(tables({"type": torch.arange(7)})["type"], state[KEYS["type"]])


def parallel(rank, ranks, spec, gathered):
    plain = nn.Sequential(nn.Linear(32, 50), nn.SiLU(inplace=True), nn.Linear(50, 32))
    between = Replicate() if gathered else None
    plan = {
        "0": tw.ColwiseParallel(spec, spec, output_layouts=between),
        "2": tw.RowwiseParallel(spec, spec, input_layouts=between),
    }
    model = parallelize_module(copy.deepcopy(plain), init_device_mesh("cpu", (ranks,)), plan)
    results, given = [], torch.randn(5, 7, 32)
    for module in (plain, model):
        x = given.clone().requires_grad_()
        (y := module(x)).square().sum().backward()
        grads = [p.grad.full_tensor() if module is model else p.grad for p in module.parameters()]
        results.append([y.detach(), x.grad, *grads])
    errors = [float((a - b).norm() / a.norm()) for a, b in zip(*results, strict=True)]
    return max(errors), [x.tolist() for x in results[1][:2]]


@pytest.mark.long_except("*-3-*")
@pytest.mark.parametrize(("ranks", "gathered"), [(2, False), (3, False), (3, True)])
@pytest.mark.parametrize(("spec", "least", "most"), [("raw", 0, 1e-6), ("int8", 1e-3, 0.03)])
def test_styles_compute_the_layers_alike_on_all_ranks(pool, ranks, gathered, spec, least, most):
    first, *others = pool.run(parallel, spec, gathered, world_size=ranks)
    assert least <= first[0] < most
    assert all(other == first for other in others)


def recommend(rank, ranks, spec):
    import torchrec
    from torchrec.distributed.planner import (
        EmbeddingShardingPlanner,
        ParameterConstraints,
        Topology,
    )

    configs = [torchrec.EmbeddingBagConfig(50, 16, name, feature_names=[name]) for name in "abc"]
    bags = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
    constraints = {name: ParameterConstraints(sharding_types=["table_wise"]) for name in "abc"}
    planner = EmbeddingShardingPlanner(Topology(ranks, "cpu"), constraints=constraints)
    model = torchrec.distributed.DistributedModelParallel(bags, plan=planner.collective_plan(bags))
    link = spec and tw.compress_torchrec(model, spec)
    ids, lengths = torch.arange(600) * (rank + 3) % 50, torch.full((300,), 2)
    for _ in range(3):
        pooled = model(torchrec.KeyedJaggedTensor(list("abc"), ids, lengths=lengths)).values()
        pooled.square().sum().backward()
    return pooled.detach(), link and link.report()["forward"]["bits_per_value"]


@pytest.mark.skipif(not importlib.util.find_spec("torchrec"), reason="torchrec is not installed")
def test_torchrec_learns_the_same_through_our_all_to_all(pool):
    theirs, exact, bounded = (pool.run(recommend, spec)[0] for spec in (None, "raw", "bound:0.01"))
    assert torch.equal(exact[0], theirs[0])
    assert 0 < (bounded[0] - theirs[0]).abs().max() < 0.01
    assert bounded[1] < 6
