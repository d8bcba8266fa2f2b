"""Replicas on an accelerator: thinwire's exchanges, and those under DDP, FSDP2 and ``Trainer``."""

import sys
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only

import thinwire as tw
from tests import forks
from tests.blocks import ROOT
from tests.devices.common import CLOSE, KIND, on_an_accelerator, on_cuda, simulated
from thinwire import reference_hashes
from thinwire.data_parallel import averager, averages_of
from thinwire.data_parallel.exchanges import exchange
from thinwire.native import triton_use

pytestmark = on_an_accelerator


def network(device, layers=3):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(24, 24) for _ in range(layers)), nn.LayerNorm(24)).to(device)


def backward(model, rank, step, device):
    x = torch.randn(8, 24, generator=torch.Generator().manual_seed(10 * step + rank)).to(device)
    (model(x) - x.flip(1)).square().mean().backward()


def weights(model):
    parts = (getattr(p, "full_tensor", p.detach)() for p in model.parameters())
    return torch.cat([x.detach().cpu().flatten() for x in parts])


def replicated(rank, size, where, spec):
    model = network(where[rank])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    averages = averages_of(model, exchange(spec), optimizer=optimizer)
    for step in range(6):
        optimizer.zero_grad()
        backward(model, rank, step, where[rank])
        if isinstance(averages, tw.GradientReducer):
            averages.reduce()
        optimizer.step()
        averages.end_step()
        if step == 2:
            averages.load_state_dict(
                tree_map_only(torch.Tensor, torch.Tensor.cpu, averages.state_dict())
            )
    averages.close()
    return weights(model)


@pytest.mark.parametrize(
    "spec",
    [
        *("raw", "int4:symmetric,round=stochastic", "ef(sign)", "ef(topk:0.1)", "powersgd:2"),
        *("liec(sign,every=2)", "choco(int4)", "local(ef(int4:symmetric),every=2)", "tile"),
    ],
)
def test_a_replica_on_the_device_and_one_on_the_cpu_end_as_two_on_the_cpu(pool, spec):
    expected = pool.run(replicated, ["cpu", "cpu"], spec)
    torch.testing.assert_close(
        pool.run(replicated, [KIND, "cpu"], spec), expected, atol=CLOSE, rtol=0
    )


def as_if_large(rank, size, spec, digests):
    """Train with an exchange that counts as large, where the twin stands in for missing Triton."""
    reference_hashes.difference.cache_clear()
    with (
        mock.patch.object(averager, "LARGE", 1),
        mock.patch.object(triton_use, "why_not", return_value=""),
        mock.patch.object(triton_use, "_available", return_value=False),
        mock.patch.dict(reference_hashes.CODECS, digests),
    ):
        place = averager.coding_device(exchange("ef(int4:symmetric)"), torch.device("cuda", 0), 1)
        found = replicated(rank, size, ["cuda", "cpu"], spec)
    reference_hashes.difference.cache_clear()
    return place.type, found


@on_cuda
@pytest.mark.parametrize("spec", ["ef(int4:symmetric)", "local(ef(int4:symmetric),every=2)"])
@pytest.mark.parametrize(("digests", "place"), [({}, "cuda"), ({"int4:symmetric": "0"}, "cpu")])
def test_a_large_exchange_is_coded_on_a_device_with_the_golden_bytes(pool, spec, digests, place):
    expected = pool.run(replicated, ["cpu", "cpu"], spec)[0]
    coded_on, found = pool.run(as_if_large, spec, digests)[0]
    assert coded_on == place
    torch.testing.assert_close(found, expected, atol=CLOSE, rtol=0)


def test_tile_is_coded_on_the_host_however_large_the_exchange_is():
    with mock.patch.object(triton_use, "why_not", return_value=""):
        place = averager.coding_device(exchange("tile"), torch.device("cuda", 0), averager.LARGE)
    assert place.type == "cpu"


def waits_of_an_exchange(rank, size):
    model = network(KIND, layers=20)
    reducer = tw.GradientReducer(model)
    backward(model, rank, 0, KIND)
    with sys.modules["fake_gpu"].counted() as counts:
        reducer.reduce()
    return counts.calls["sync"] + counts.calls["event"]


@simulated
def test_an_exchange_waits_once_for_each_bucket(pool):
    assert pool.run(waits_of_an_exchange) == [1, 1]


def wrapped(rank, size, device, wrapper):
    model = network(device)
    if wrapper == "DDP":
        model = DistributedDataParallel(model)
        state = tw.compress_ddp(model, "ef(int4:symmetric)")
    else:
        shape = {"replicas": size, "shards": 1} if wrapper == "HSDP" else {"shards": size}
        mesh = init_device_mesh(device, tuple(shape.values()), mesh_dim_names=tuple(shape))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
        state = tw.compress_fsdp(model, "ef(int4:symmetric)", params="bf16")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(4):
        optimizer.zero_grad()
        backward(model, rank, step, device)
        optimizer.step()
        if step == 1:
            state.load_state_dict(tree_map_only(torch.Tensor, torch.Tensor.cpu, state.state_dict()))
    local = [getattr(p, "to_local", p.detach)() for p in model.parameters()]
    return torch.cat([x.detach().cpu().flatten() for x in local])


@on_cuda
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2", "HSDP"])
def test_torchs_wrappers_end_as_on_the_cpu(pool, wrapper):
    expected = pool.run(wrapped, "cpu", wrapper)
    torch.testing.assert_close(pool.run(wrapped, "cuda", wrapper), expected, atol=CLOSE, rtol=0)


@on_cuda
@pytest.mark.timeout(400)
def test_the_example_of_the_trainer_ends_as_on_the_cpu(tmp_path):
    on_cpu = (ROOT / "examples" / "trainer.py").read_text()
    on_gpu = on_cpu.replace("use_cpu=True", 'ddp_backend="gloo", optim="adamw_torch"')
    on_gpu += "assert trainer.model.device.type == 'cuda'\n"
    found = []
    for name, script in (("cpu.py", on_cpu), ("gpu.py", on_gpu)):
        (tmp_path / name).write_text(script)
        line = forks.as_ranks(forks.script(name), 2, tmp_path).splitlines()[-1]
        found.append(float(line.split()[1].rstrip(";")))
    assert found[1] == pytest.approx(found[0], abs=max(CLOSE, 2e-3))
