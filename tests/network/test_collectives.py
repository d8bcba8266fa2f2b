"""The backend of ``torch.distributed`` over encrypted links, beside gloo."""

from pathlib import Path

import pytest
import torch

from tests.chaos import Cluster
from tests.forks import as_ranks, script

SCRIPT = str(Path(__file__).with_name("collectives.py"))


def compare(folder, ranks, count, device):
    (gloo := folder / "gloo").mkdir()
    as_ranks(script(SCRIPT, str(ranks), str(count), "cpu"), ranks, gloo)
    with Cluster(folder) as cluster:
        words = [f"--nprocs={ranks - 1},1", "--", str(ranks), str(count), device]
        cluster.completes(cluster.start(SCRIPT, *words), cluster.join())
    for rank in range(ranks):
        home = folder / ("first" if rank < ranks - 1 else "second")
        ours, theirs = (torch.load(one / f"rank-{rank}.pt") for one in (home, gloo))
        assert len(ours) > count // 2
        for (case, found), (_, expected) in zip(ours, theirs, strict=True):
            torch.testing.assert_close(found, expected, rtol=0, atol=0, msg=f"{case} on {rank}")


@pytest.mark.long
@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_random_collectives_give_the_results_of_gloo_to_the_bit(tmp_path, ranks):
    compare(tmp_path, ranks, 180, "cpu")


@pytest.mark.gpu
def test_tensors_of_a_device_give_them_too(tmp_path):
    if not torch.accelerator.is_available():
        pytest.skip("no accelerator; make test-all SUITES=simulated-cuda simulates one")
    compare(tmp_path, 2, 120, torch.accelerator.current_accelerator().type)
