"""``compress_pipeline``, ``Links`` and ``simulate_links`` with stages on an accelerator."""

import pytest
import torch

import thinwire as tw
from tests.devices.common import KIND, on_an_accelerator, simulated
from tests.distributed import own_pipelines as own

pytestmark = [*on_an_accelerator, simulated]


def test_raw_links_have_the_weights_of_torch_on_the_cpu(pool):
    script = own.Script(has_mask=True, evaluates=True)
    plain = pool.run(own.train, script, None)
    raw = pool.run(own.train, own.Script(has_mask=True, evaluates=True, device=KIND), own.RAW)
    assert [one["weights"] for (one,) in raw] == [one["weights"] for (one,) in plain]


def test_the_default_has_the_values_of_the_cpu_in_processes_and_in_the_simulation(pool):
    expected = own.simulate(own.Script(), 2, {})
    by_rank = pool.run(own.train, own.Script(device=KIND), {})
    assert [one["weights"] for (one,) in by_rank] == expected
    assert own.simulate(own.Script(device=KIND), 2, {}) == expected


def send_to_the_cpu_and_back(rank, world):
    links = tw.Links(forward="raw", backward="raw")
    x = torch.randn(2, 8, 64, generator=torch.manual_seed(0))
    y = torch.empty(2, 8, 64, device="cpu" if rank else KIND)
    if rank == 0:
        links.send(x.to(KIND), 1)
        links.recv(y, 1)
    else:
        links.recv(y, 0)
        links.send(y, 0)
    return torch.equal(y.cpu(), x)


@pytest.mark.timeout(120)
def test_the_two_ends_of_a_link_may_have_different_devices(pool):
    assert all(pool.run(send_to_the_cpu_and_back))
