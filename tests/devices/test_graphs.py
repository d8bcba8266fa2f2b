"""A step that communicates is refused while a CUDA graph is captured, before it copies anything.

The simulated GPU says that it is capturing.
"""

import sys
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed import pipelining
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import parallelize_module
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from tests.devices.common import on_an_accelerator, on_cuda, simulated
from tests.models import todays
from thinwire.data_parallel import averages_of
from thinwire.data_parallel.exchanges import exchange

pytestmark = [*on_an_accelerator, on_cuda, simulated]


def train_ddp(model, x):
    ddp = DistributedDataParallel(model)
    tw.compress_ddp(ddp)
    return lambda: ddp(x).sum().backward()


def train_sharded(model, x, shape, params=None):
    mesh = init_device_mesh("cuda", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])
    fully_shard(model, mesh=mesh)
    tw.compress_fsdp(model, params=params)
    # Without a codec for the parameters, torch's own all-gather would copy them.
    model.set_reshard_after_backward(params is not None)
    return lambda: model(x).sum().backward()


def make_averages(model, spec):
    return averages_of(model, exchange(spec), optimizer=torch.optim.SGD(model.parameters(), 0.1))


def train_split(model, x, style):
    parallelize_module(model, init_device_mesh("cuda", (2,)), style)
    x.requires_grad_()
    return lambda: model(x).sum().backward()


def look_up(model, x):
    embedding = tw.ShardedEmbedding([10, 10], 8).cuda()
    ids = torch.ones(4, 2, dtype=torch.int64, device="cuda")
    return lambda: embedding(ids)


def sum_up(model, x):
    collective = tw.Collective()
    return lambda: collective.all_reduce(x, tw.codec("int8"), "sums")


def train_pipeline(model, x, is_one_line):
    rank = torch.distributed.get_rank()
    loss = nn.MSELoss()
    if is_one_line:
        stage = pipelining.PipelineStage(model, rank, 2, x.device)
        runner = pipelining.ScheduleGPipe(stage, 2, loss)
        tw.compress_pipeline(runner)
    else:
        example = x[:8].clone().requires_grad_()
        stage = tw.PipelineStage(model, rank, 2, x.device, example if rank else x[:8], example)
        schedule = tw.build_schedule("GPipe", [stage], 2, loss)
        runner = tw.Pipeline(schedule, [stage], tw.Plan("int8", "int8"))
    return lambda: runner.step(*([] if rank else [x]), target=x)


def send_and_receive(model, x):
    links = tw.Links()
    return lambda: links.recv(x, 0) if torch.distributed.get_rank() else links.send(x, 1)


def simulate(model, x):
    tw.simulate_links(model, [model])
    return lambda: model(x)


#: Each returns a function that takes one step.
CALLS = {
    "compress_pipeline": lambda model, x: train_pipeline(model, x, is_one_line=True),
    "Pipeline": lambda model, x: train_pipeline(model, x, is_one_line=False),
    "Links": send_and_receive,
    "simulate_links": simulate,
    "compress_ddp": train_ddp,
    "compress_fsdp": lambda model, x: train_sharded(model, x, (2,)),
    "compress_fsdp's replicas": lambda model, x: train_sharded(model, x, (2, 1)),
    "compress_fsdp's parameters": lambda model, x: train_sharded(model, x, (2,), "bf16"),
    "GradientReducer": lambda model, x: tw.GradientReducer(model).reduce,
    "LocalSteps between exchanges": lambda model, x: tw.LocalSteps(model, every=100).step,
    "LiecReducer": lambda model, x: make_averages(model, "liec(sign,every=9)").reduce,
    "LiecReducer's end": lambda model, x: make_averages(model, "liec(sign,every=9)").end_step,
    "ParameterExchange": lambda model, x: make_averages(model, "gossip(int8)").end_step,
    "QuantizedAdam": lambda model, x: tw.QuantizedAdam(model.parameters(), warmup=1).step,
    "OneBitAdam": lambda model, x: tw.OneBitAdam(model.parameters(), warmup=1).step,
    "LPSGD": lambda model, x: tw.optim.LPSGD(model.parameters(), lr=0.1, scale=0.01).step,
    "Collective": sum_up,
    "ColwiseParallel": lambda model, x: train_split(model, x, tw.ColwiseParallel()),
    "RowwiseParallel": lambda model, x: train_split(model, x[:, :4], tw.RowwiseParallel()),
    "ShardedEmbedding": look_up,
    "all_to_all": lambda model, x: lambda: tw.all_to_all(x),
    "pca": lambda model, x: lambda: tw.pca(x, 2, group=torch.distributed.group.WORLD),
}


def capturing():
    return mock.patch.object(torch.cuda.graphs, "_cuda_isCurrentStreamCapturing", return_value=True)


def count_captured_copies(rank, size, name):
    model = nn.Linear(8, 8).cuda()
    x = torch.randn(16, 8).cuda()
    model(x).sum().backward()
    if name.startswith("compress_fsdp"):
        model.zero_grad()
    step = CALLS[name](model, x)
    step()
    step()  # After this one, DDP has rebuilt its buckets.
    refusal = pytest.raises(ValueError, match=r"CUDA graph.*training\.disable_accelerator_graphs")
    with capturing(), sys.modules["fake_gpu"].counted() as counts, refusal:
        step()
    return counts.calls["to_host"] + counts.calls["sync"]


@pytest.mark.parametrize("name", CALLS)
def test_a_captured_step_is_refused_before_it_copies_to_the_host(pool, name):
    assert pool.run(count_captured_copies, name) == [0, 0]


def reduce_after_refusal(rank, size):
    parameter = nn.Parameter(torch.zeros(3, device="cuda"))
    reducer = tw.GradientReducer([parameter], spec="raw")
    parameter.grad = torch.full_like(parameter, rank)
    with capturing(), pytest.raises(ValueError, match="CUDA graph"):
        reducer.reduce()
    reducer.reduce()
    reducer.close()
    return parameter.grad.tolist()


def test_a_refused_step_can_be_repeated_without_a_graph(pool):
    assert pool.run(reduce_after_refusal) == [[0.5] * 3] * 2


def test_captured_generation_is_refused():
    (stage,) = tw.split(todays.build("qwen3").eval(), 1)
    generator = tw.TextGenerator(stage.cuda())
    with capturing(), pytest.raises(ValueError, match="CUDA graph"):
        next(generator.tokens(torch.tensor([1, 2, 3]), 2))
