"""All that a run puts on its sockets is in the total that it shows, as the kernel counts them."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist

from tests.app.pooled_runs import TINY, run, text_in
from tests.distributed.pool import Pool
from tests.network.endpoints import socket_bytes, tcp_sockets
from thinwire.app.train.build import Run

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="TCP_INFO is read as Linux has it")


def sent_in_a_run(rank: int, world_size: int, options: list[str], folder: str) -> int:
    """The bytes that this rank's sockets have sent in a whole run."""
    before = {inode: socket_bytes(fd)[0] for inode, fd in tcp_sockets().items()}
    found: list[int] = []
    close = Run.close

    def counted(self: Run) -> None:
        dist.barrier()  # before it others may still receive
        last, sent = {}, {0: 0}
        while sent != last:  # acknowledgements may be late, later still on busy cores
            time.sleep(0.3)
            last, sent = sent, {i: socket_bytes(fd)[0] for i, fd in tcp_sockets().items()}
        found.append(sum(nbytes - before.get(inode, 0) for inode, nbytes in sent.items()))
        dist.barrier()  # before any socket is closed
        close(self)

    with mock.patch.object(Run, "close", counted):
        outcome = run(rank, world_size, options, folder)
    assert outcome.how == "complete", outcome
    return found[0]


KINDS = {
    "a tied head": (2, ["--model.tied=true", "--model.dim=256"]),
    "edges left to torch": (2, ["--forward=off", "--backward=off"]),
    "replicas": (4, ["--parallel.data=2"]),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_the_total_is_what_crosses_the_sockets(kind: str, pool: Pool, tmp_path: Path) -> None:
    ranks, options = KINDS[kind]
    options = [*TINY, "--model.dim=128", "--data.path", text_in(tmp_path), *options]
    sent = sum(pool.run(sent_in_a_run, options, str(tmp_path / "run"), world_size=ranks))
    total = json.loads((tmp_path / "run" / "summary.json").read_text())["traffic"]
    assert total["sent_bytes"] == pytest.approx(sent, rel=0.02)
    assert total["sent_bytes"] == sum(one["sent_bytes"] for one in total["kinds"])
