"""A rank of ``tw.Links`` that ends has delivered its messages, also over a slow link.

Its last ones are still in the kernel then, and TCP drops them if the receiver sends anything.
"""

import subprocess
import sys
from functools import partial

import pytest

from tests.app.launch.hosts import hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(200)]
SCRIPT = """
import os, sys
import torch, torch.distributed as dist
import thinwire as tw

rank, count, ending = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
dist.init_process_group("gloo", "tcp://office:29500", rank=rank, world_size=2)
links = tw.Links(deadline=30)
torch.manual_seed(0)
tensors = torch.randint(256, (count, 4000), dtype=torch.uint8)
if rank == 0:
    for x in tensors:
        links.recv(received := torch.empty_like(x), 1)
        assert torch.equal(received, x)
    sys.exit()
works = [links.isend(x, 0) for x in tensors]
if ending == "close":
    links.close()
if ending == "wait":
    works[-1].wait()
if ending != "exit":
    os._exit(0)
"""


@pytest.mark.parametrize(("count", "ending"), [(60, "wait"), (130, "close"), (70, "exit")])
def test_the_last_messages_arrive(tmp_path, count, ending):
    with hosts(tmp_path, "office", "cloud") as machines:
        processes = []
        for rank, machine in enumerate(machines):
            device = machine.port.device
            shaper = "tbf rate 1mbit burst 16k latency 2s"
            machine.port.run(f"tc qdisc replace dev {device} root {shaper}")
            command = [sys.executable, "-c", SCRIPT, str(rank), str(count), ending]
            run = partial(subprocess.call, command, timeout=150)
            processes.append(machine.run(run, {"GLOO_SOCKET_IFNAME": device}))
        for process in processes:
            assert process.wait(160) == 0, process.err.read_text()
