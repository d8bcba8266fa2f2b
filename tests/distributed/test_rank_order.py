"""Every library call counts ranks in the order of its group, which need not be sorted."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import parallelize_module
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw

pytestmark = pytest.mark.long


def make_layer(seed=0):
    torch.manual_seed(seed)
    return nn.Linear(6, 6, bias=False)


def make_input(seed):
    return torch.randn(4, 6, generator=torch.Generator().manual_seed(seed))


def backward(model, seed):
    model(make_input(seed)).square().sum().backward()


def compute_mean_gradient(group):
    layer = make_layer()
    for rank in range(group.size()):
        backward(layer, rank)
    return layer.weight.grad / group.size()


def make_mesh(group):
    return DeviceMesh.from_group(group, "cpu")


# Each of these returns what thinwire computes on a rank, what it should be, and what to close.


def use_transport(group):
    transport = tw.GlooTransport(ranks=dist.get_process_group_ranks(group))
    return transport.address, group.rank(), transport


def use_reducer(group):
    layer = make_layer(group.rank())  # All must start from the group's first rank.
    reducer = tw.GradientReducer(layer, group, "raw")
    backward(layer, group.rank())
    reducer.reduce()
    return layer.weight.grad, compute_mean_gradient(group), reducer


def use_ddp(group):
    layer = make_layer(group.rank())
    ddp = DistributedDataParallel(layer, process_group=group)
    state = tw.compress_ddp(ddp, "raw")
    backward(ddp, group.rank())
    return layer.weight.grad, compute_mean_gradient(group), state


def use_fsdp(group):
    layer = fully_shard(make_layer(), mesh=make_mesh(group))
    state = tw.compress_fsdp(layer, "raw", params="raw")
    backward(layer, group.rank())
    expected = compute_mean_gradient(group).chunk(group.size())[group.rank()]
    return layer.weight.grad.to_local(), expected, state


def use_local_steps(group):
    layer = make_layer()
    steps = tw.LocalSteps(layer, group=group, spec="raw", every=1, lr=1, momentum=0)
    backward(layer, group.rank())
    torch.optim.SGD(layer.parameters(), 1.0).step()
    steps.step()
    return layer.weight, make_layer().weight - compute_mean_gradient(group), steps


def use_adam(group):
    layer = make_layer(group.rank())
    optimizer = tw.QuantizedAdam(layer.parameters(), lr=0.0, warmup=2, group=group)
    backward(layer, group.rank())
    optimizer.step()
    return layer.weight, make_layer().weight, optimizer


def use_all_to_all(group):
    own = group.rank()
    ranks = torch.arange(float(group.size()))
    arrived = tw.all_to_all(10 * own + ranks, group=group, forward="raw")
    return arrived, 10 * ranks + own, tw.Collective.of(group)


def use_columns(group):
    style = tw.ColwiseParallel("raw", "raw", output_layouts=dist.tensor.Replicate())
    layer = parallelize_module(make_layer(), make_mesh(group), style, src_data_rank=None)
    return layer(make_input(0)), make_layer()(make_input(0)), tw.Collective.of(group)


def use_embedding(group):
    embedding = tw.ShardedEmbedding([5, 5, 5], 2, group, "raw")
    with torch.no_grad():
        for table, weight in embedding.weights.items():
            weight.fill_(table)
    found = embedding(torch.tensor([[1, 2, 3]]))[0, :, 0]
    return found, torch.arange(3.0), embedding.collective


def use_links(group):
    links = tw.Links(group, "raw", "raw")
    ranks = dist.get_process_group_ranks(group)
    x = make_input(group.rank())
    if group.rank() > 0:
        links.recv(x, ranks[group.rank() - 1])
    if group.rank() < group.size() - 1:
        links.send(x, ranks[group.rank() + 1])
    return x, make_input(0), links


def compute_stage_gradient(group):
    model = nn.Sequential(*map(make_layer, range(group.size())))
    backward(model, 0)
    return model[group.rank()].weight.grad


def use_schedule(group):
    layer = make_layer(group.rank())
    stage = PipelineStage(layer, group.rank(), group.size(), torch.device("cpu"), group=group)
    schedule = ScheduleGPipe(stage, 4, lambda x, _: x.square().sum(), scale_grads=False)
    links = tw.compress_pipeline(schedule, "raw", "raw")
    schedule.step(*([make_input(0)] if stage.is_first else []), target=torch.zeros(4))
    return layer.weight.grad, compute_stage_gradient(group), links


def use_pipeline(group):
    layer = make_layer(group.rank())
    x = make_input(0)
    example = x[:1].clone().requires_grad_()
    inputs = x[:1] if group.rank() == 0 else example
    stage = tw.PipelineStage(layer, group.rank(), group.size(), "cpu", inputs, example, group)
    schedule = ScheduleGPipe(stage, 4, lambda y, _: y.square().sum(), scale_grads=False)
    pipeline = tw.Pipeline(schedule, [stage], tw.Plan("raw", "raw"))
    pipeline.step(x, target=torch.zeros(4))
    return layer.weight.grad, compute_stage_gradient(group), pipeline


def compare(rank, size, use, ranks):
    group = dist.new_group(ranks, sort_ranks=False)
    if rank in ranks:
        found, expected, connected = use(group)
        connected.close()
        torch.testing.assert_close(found, expected)
    dist.barrier()


@pytest.mark.parametrize("ranks", [[2, 0, 1], [2, 1]], ids=["world", "subset"])
@pytest.mark.parametrize(
    "use",
    [
        *(use_transport, use_reducer, use_ddp, use_fsdp, use_local_steps, use_adam),
        *(use_all_to_all, use_columns, use_embedding, use_links, use_schedule, use_pipeline),
    ],
)
def test_a_group_in_its_own_order_gives_the_plain_result(pool, use, ranks):
    pool.run(compare, use, ranks, world_size=3, timeout=60)
