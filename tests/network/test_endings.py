"""A rank of ``tw.Links`` ends behind a slow link, while its last bytes are still under way."""

import subprocess
import sys
from functools import partial

import pytest

from tests.app.launch.hosts import hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(200)]
START = """
import os, sys, threading, time
import torch, torch.distributed as dist
import thinwire as tw

rank = int(sys.argv[1])
dist.init_process_group("gloo", "tcp://office:29500", rank=rank, world_size=2)
links = tw.Links(deadline=60)
"""
FINISH = """
count, ending = int(sys.argv[2]), sys.argv[3]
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
DIE = """
x = torch.randint(256, (3_000_000,), dtype=torch.uint8)
dist.barrier()
if rank == int(sys.argv[2]):
    threading.Timer(1, os._exit, [0]).start()
began = time.monotonic()
try:
    links.send(x, 0) if rank else links.recv(x, 1)
except tw.LinkError:
    sys.exit(time.monotonic() - began > 20)
sys.exit("the message has crossed")
"""


def run_ranks(folder, script, *arguments):
    with hosts(folder, "office", "cloud") as machines:
        processes = []
        for rank, machine in enumerate(machines):
            device = machine.port.device
            shaper = "tbf rate 1mbit burst 16k latency 2s"
            machine.port.run(f"tc qdisc replace dev {device} root {shaper}")
            command = [sys.executable, "-c", START + script, str(rank), *map(str, arguments)]
            run = partial(subprocess.call, command, timeout=150)
            processes.append(machine.run(run, {"GLOO_SOCKET_IFNAME": device}))
        for process in processes:
            assert process.wait(160) == 0, process.err.read_text()


@pytest.mark.parametrize(("count", "ending"), [(60, "wait"), (130, "close"), (70, "exit")])
def test_the_last_messages_arrive(tmp_path, count, ending):
    """TCP would drop them if the receiver sent anything."""
    run_ranks(tmp_path, FINISH, count, ending)


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_dies_in_the_midst_of_a_message_is_noticed(tmp_path, rank):
    run_ranks(tmp_path, DIE, rank)
