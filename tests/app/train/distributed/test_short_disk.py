"""A default plan caches the share that fits its machines' disks, and keeps it when it resumes."""

from unittest import mock

import pytest

from tests.app import pooled_runs as runs
from tests.app.one_process import IN_MEMORY, summary_of
from tests.app.pooled_runs import Ending, assert_equal_runs
from tests.app.tasks.pretrained.test_prefixes import options, write_chats
from thinwire.app.planning.estimate import storage

pytestmark = pytest.mark.long
GB = 10**9
SHORT = 1_200_000  # bytes, where the references of all samples and their copies take about 2 MB


def run_with_disks(rank, world_size, free, *arguments, **named):
    with mock.patch.object(storage, "free_disk_bytes", return_value=free[rank]):
        return runs.run(rank, world_size, *arguments, **named)


def test_a_partly_cached_run_resumes_to_the_bit_whatever_is_free_then(pool, tmp_path):
    write_chats(tmp_path / "chats.jsonl", range(40, 88, 2), rest=40)
    words = options(tmp_path, hidden_size=128, num_hidden_layers=2)
    words = [word for word in words if word not in IN_MEMORY]
    words += ["--link.rate=none", "--lora.rank=1", "--train.epochs=4", "--train.batch=8"]
    words += ["--checkpoint.every=2"]

    def train(name, free, words, **named):
        folder = str(tmp_path / name)
        return pool.run(run_with_disks, free, words, folder, world_size=2, **named)[0]

    whole = train("whole", (GB, SHORT), words)
    assert "there is room for" in whole.shown
    sender, receiver = summary_of(tmp_path / "whole")["references"]
    assert 6 < sender["samples"] == receiver["samples"] < 18
    assert sender["lost"] == receiver["lost"] == 0
    files = (tmp_path / "whole/rank-1/references").glob("*.rows")
    assert 0 < sum(file.stat().st_size for file in files) < 0.9 * SHORT

    assert train("parts", (GB, SHORT), words, ending=Ending(stop_at=2)).how == "stopped"
    assert train("parts", (GB, GB), [], resumed=True, ending=Ending(stop_at=5)).how == "stopped"
    assert train("parts", (SHORT, SHORT // 2), [], resumed=True).how == "complete"
    assert_equal_runs(tmp_path / "whole", tmp_path / "parts")

    assert train("full", (GB, SHORT), words, ending=Ending(stop_at=1)).how == "stopped"
    assert "for the references of 24 samples; free" in train("full", (0, 0), [], resumed=True).how
