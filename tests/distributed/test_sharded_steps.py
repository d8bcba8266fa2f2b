"""``LocalSteps`` on two replicas of two shards."""

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import thinwire as tw
from tests.distributed.replicas import same
from tests.distributed.test_sharded_meshes import _make_mesh

pytestmark = pytest.mark.long


def make_model(layout):
    """Return a model and its mesh. FSDP2 gets uneven shards, and empty ones of the last layer."""
    mesh = _make_mesh(replicate=2, shard=2)
    torch.manual_seed(0)
    width = 130 if layout == "tensor" else 129
    layers = nn.Linear(64, width), nn.Tanh(), nn.Linear(width, 64), nn.Linear(64, 1)
    model = nn.Sequential(*layers)
    if layout == "fsdp":
        for module in (model[0], model):
            fully_shard(module, mesh=mesh["shard"])
    if layout == "tensor":
        parallelize_module(model, mesh["shard"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return model, mesh


def gather(model):
    return [getattr(p, "full_tensor", p.clone)().detach() for p in model.parameters()]


def train(rank, world, layout, spec, fails=False, is_list=False, **options):
    model, mesh = make_model(layout)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, foreach=False)
    x = torch.randn(16, 64, generator=torch.Generator().manual_seed(rank // 2))
    with torch.no_grad():  # An evaluation leaves FSDP2's root unsharded.
        model(x)
    params = list(model.parameters()) if is_list else model
    steps = tw.LocalSteps(params, 4, mesh["replicate"].get_group(), spec, **options)
    for step in range(11):
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        with torch.no_grad():
            model(x)
            if fails and step == 3 and rank in ((0, 1) if layout == "whole" else (1,)):
                getattr(model[0].bias, "_local_tensor", model[0].bias)[-1] = torch.nan
        # The shards of the first replica have 1 + 2 samples, and those of the second 3 + 4.
        samples = (3, 7)[rank // 2] if layout == "whole" else rank + 1
        steps.step(now=step == 10, samples=samples)
    return gather(model)


@pytest.mark.parametrize(
    "options",
    [{}, {"is_list": True}, {"overlap": 1, "fragments": 2}, {"weighted": True}, {"fails": True}],
    ids=["plain", "a list", "overlap", "weighted", "one shard is not finite"],
)
def test_shards_reach_the_weights_of_whole_replicas(pool, options):
    expected = pool.run(train, "whole", "raw", world_size=4, **options)
    sharded = pool.run(train, "fsdp", "raw", world_size=4, **options)
    torch.testing.assert_close(sharded, expected)


AGREEING = [
    "ef(int4:symmetric)",
    "int4:round=stochastic",
    "sparseloco",
    "ef(topk:0.1)",
    "powersgd:2",
]


@pytest.mark.parametrize("spec", [*AGREEING, "dgc:0.1", "sidco:0.1"])
@pytest.mark.parametrize("layout", ["fsdp", "tensor"])
def test_all_ranks_end_with_the_same_bits(pool, layout, spec):
    """Under tensor parallelism, both ranks of a replica have copies of the last layer."""
    assert same(pool.run(train, layout, spec, world_size=4))


@pytest.mark.parametrize(
    "spec",
    ["lgreco(ef(int4),every=1)", "accordion(ef(topk:0.1),every=1)", "gravac(ef(topk:0.1),every=1)"],
)
def test_shards_may_choose_their_compression(pool, spec):
    assert same(pool.run(train, "fsdp", spec, world_size=4))


@pytest.mark.parametrize("spec", ["gossip(int8)", "choco(topk:0.5)", "powergossip:ring"])
def test_shards_gossip(pool, spec):
    first, _, second, _ = pool.run(train, "fsdp", spec, world_size=4)
    torch.testing.assert_close(first, second, rtol=0, atol=0.1)


def make_mistakes(rank, world):
    model, mesh = make_model("fsdp")
    group = mesh["replicate"].get_group()
    with pytest.raises(ValueError, match=r"shard 0 of 2 of the model, and rank 1 shard 1 of 2"):
        tw.LocalSteps(model, 4)
    with pytest.raises(ValueError, match="the same shards"):
        tw.GradientReducer(model, mesh["shard"].get_group())
    with pytest.raises(ValueError, match="seconds does not work on shards"):
        tw.LocalSteps(model, 4, group, seconds=1)
    with pytest.raises(ValueError, match="whole parameters"):
        tw.QuantizedAdam(model.parameters(), warmup=1, group=group)

    ((key, own),) = tw.LocalSteps(model, 4, group).state_dict().items()
    states = [None] * world
    torch.distributed.all_gather_object(states, own)
    with pytest.raises(ValueError, match=r"holds shard . of 2, but its state is for shard . of 2"):
        tw.LocalSteps(model, 4, group).load_state_dict({key: states[rank ^ 1]})

    steps = tw.LocalSteps(model, 4, group)
    model.load_state_dict({name: x.clone() for name, x in model.state_dict().items()}, assign=True)
    with pytest.raises(ValueError, match=r"'0.weight' was added or replaced"):
        steps.step()
    with pytest.raises(ValueError, match="on the meta device"):
        tw.LocalSteps(nn.Linear(2, 2, device="meta"), 4, group)

    with pytest.raises(ValueError, match="mesh spans these replicas"):
        tw.LocalSteps(fully_shard(nn.Linear(2, 2), mesh=mesh), 4, group)

    model, mesh = make_model("tensor")
    with pytest.raises(tw.SpecError, match=r"lgreco.*several ranks of a replica hold '2.bias'"):
        tw.LocalSteps(model, 4, group, "lgreco(int4)")

    model, mesh = make_model("whole")
    steps = tw.LocalSteps(model, 4, group)
    fully_shard(model, mesh=mesh["shard"])
    with pytest.raises(ValueError, match=r"'0.weight' was added or replaced"):
        steps.step()


def test_what_does_not_work_on_shards_is_refused_at_once(pool):
    pool.run(make_mistakes, world_size=4)
