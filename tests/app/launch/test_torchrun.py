"""Ranks that torchrun has started on two machines find the interface between them."""

from __future__ import annotations

import datetime
import os
from pathlib import Path

import torch
import torch.distributed as dist

from tests.app.launch.hosts import hosts
from thinwire.app.launch.rendezvous import open_rendezvous


def join() -> None:
    """Be a rank that meets the other, and say over which interface."""
    rank = int(os.environ["RANK"])
    ranks = open_rendezvous()
    ranks.init_group(datetime.timedelta(seconds=60), os.environ["MASTER_ADDR"])
    total = torch.tensor([rank + 1])
    dist.all_reduce(total)
    print(os.environ["GLOO_SOCKET_IFNAME"], int(total), flush=True)
    os._exit(0)


def fail() -> None:
    open_rendezvous().publish_failure("run.toml is missing", 2)
    os._exit(2)


def test_ranks_meet_though_a_name_stands_for_the_loopback_and_tell_each_other_of_mistakes(
    tmp_path: Path,
) -> None:
    with hosts(tmp_path, "office", "cloud") as machines:
        for second, code in ((join, 0), (fail, 1)):
            for rank, (host, run) in enumerate(zip(machines, (join, second), strict=True)):
                place = {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_PORT": "29500"}
                host.run(run, {**place, "MASTER_ADDR": "office"})
            assert machines[0].started[-1].wait(100) == code, machines[0].shown
            if code == 0:
                for host in machines:
                    assert host.started[-1].wait(60) == 0, host.shown
                    assert host.started[-1].out.read_text() == f"{host.port.device} 3\n"
        assert machines[0].shown.splitlines()[-1].endswith("cloud: run.toml is missing")
