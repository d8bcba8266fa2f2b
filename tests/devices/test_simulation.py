"""The simulated device computes as the CPU does, and refuses what the real device refuses."""

import copy
import os
import signal
import subprocess
import sys
import time

import pytest
import torch
from torch import nn

from tests.devices.common import KIND, on_an_accelerator, on_cuda, simulated

pytestmark = [*on_an_accelerator, simulated]


@pytest.fixture
def fake():
    return sys.modules["fake_gpu"]


def ones(*shape):
    return torch.ones(*shape, device=KIND)


def test_attention_and_convolutions_have_the_values_and_gradients_of_the_cpu():
    torch.manual_seed(0)
    layers = nn.Conv1d(4, 4, 3, padding=1, groups=4), nn.TransformerEncoderLayer(8, 2, 16, 0.0)
    models, x = [nn.Sequential(*layers)], torch.randn(3, 4, 8)
    models.append(copy.deepcopy(models[0]).to(KIND))
    for model, given in zip(models, (x, x.to(KIND)), strict=True):
        model(given).pow(3).sum().backward()
    for host, there in zip(*(model.parameters() for model in models), strict=True):
        assert there.grad.device.type == KIND
        assert torch.equal(there.grad.cpu(), host.grad)


def test_a_view_writes_to_its_base_and_an_output_is_resized():
    base, out = ones(2, 3), ones(0)
    base.t()[1] = 5
    torch.sum(base, 0, out=out)
    assert out.tolist() == [2, 10, 2]


MISTAKES = {
    "a host operand": lambda: ones(3) * torch.ones(3),
    "a host operand in a list": lambda: torch.stack([ones(3), torch.ones(3)]),
    "a host target": lambda: torch.zeros(()).add_(ones(())),
    "device indices into a host tensor": lambda: torch.ones(3)[ones(1).long()],
    "host indices of index_add_": lambda: ones(3).index_add_(0, torch.arange(3), ones(3)),
    "a host generator": lambda: ones(3).uniform_(generator=torch.Generator()),
    "numpy": lambda: ones(3).numpy(),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mixing_the_host_and_the_device_is_refused(mistake):
    with pytest.raises((RuntimeError, TypeError), match="device"):
        MISTAKES[mistake]()


def test_only_cuda_has_float64():
    if KIND == "cuda":
        assert ones(1).double().item() == 1
    else:
        with pytest.raises(TypeError, match="float64"):
            ones(1).double()


def test_host_code_that_reads_a_device_address_crashes():
    code = f"import ctypes, torch; ctypes.string_at(torch.ones(1).to('{KIND}').data_ptr(), 1)"
    done = subprocess.run([sys.executable, "-c", code], check=False, timeout=100)
    assert done.returncode == -signal.SIGSEGV


@on_cuda
def test_a_download_is_complete_only_when_its_own_device_was_waited_for():
    arriving = torch.ones(3, device="cuda:1").to("cpu", non_blocking=True)
    torch.accelerator.synchronize(0)
    assert arriving.isnan().all()
    torch.accelerator.synchronize(1)
    assert arriving.tolist() == [1, 1, 1]


@pytest.mark.skipif(KIND != "mps", reason="CUDA copies the source at once")
def test_freeing_the_source_of_an_upload_is_noticed():
    torch.ones(3).to("mps", non_blocking=True)
    with pytest.raises(RuntimeError, match="freed before the copy ran"):
        torch.accelerator.synchronize()


def test_the_host_waits_for_queued_work_only_when_it_reads_a_result(fake):
    x, began = ones(1), time.monotonic()
    fake.occupy(x.device, 0.3)
    with fake.counted() as counts:
        y = x + 1
        assert counts.calls == {"launch": 1}
        assert y.item() == 2
    assert counts.calls == {"launch": 1, "sync": 1}
    assert time.monotonic() - began >= 0.3


def test_indexing_by_a_host_tensor_is_an_upload_and_a_wait(fake):
    x = ones(4)
    with fake.counted() as counts:
        x[torch.arange(3)]
    assert (counts.bytes["to_device"], counts.calls["sync"]) == (24, 1)


def test_the_device_draws_from_a_generator_of_its_own():
    module, host = torch.get_device_module(KIND), torch.get_rng_state()
    state, first = module.get_rng_state(), ones(50).normal_()
    module.set_rng_state(state)
    assert torch.equal(ones(50).normal_(), first)
    assert torch.equal(torch.get_rng_state(), host)


def test_memory_is_counted_and_runs_out():
    before, kept = torch.accelerator.memory_allocated(), ones(1000)
    assert torch.accelerator.memory_allocated() - before == kept.nbytes
    with pytest.raises(RuntimeError, match="out of memory"):
        torch.empty(torch.accelerator.get_memory_info()[0] + 1, dtype=torch.uint8, device=KIND)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_fork_of_a_process_that_has_used_the_device_cannot_use_it():
    ones(1)
    if (child := os.fork()) == 0:
        try:
            ones(1)
        finally:
            os._exit(3 if "forked" in str(sys.exception()) else 0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
