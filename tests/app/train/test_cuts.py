"""A run whose first steps show a bad cut names the line that mends it."""

import math
import re
import shlex
import signal

import pytest

from tests.app.launch.test_finetune import prepare
from tests.chaos import Cluster
from thinwire.app.runs import migration
from thinwire.app.train.auto.cuts import StageTime, balance_blocks

ROOMY = [math.inf] * 3


@pytest.mark.parametrize(
    ("times", "limits", "first", "expected"),
    [
        ([(1, 0), (1, 4)], ROOMY, 1, [17, 13]),  # The head counts as four blocks.
        ([(2, 0), (1, 0)], ROOMY, 1, [10, 20]),
        ([(2, 0), (1, 0)], [15, 17.9], 1, [13, 17]),  # The fast machine has no more memory.
        ([(100, 0), (1, 0), (1, 100)], ROOMY, 3, [3, 26, 1]),
    ],
)
def test_blocks_go_to_the_stage_that_is_done_first(times, limits, first, expected):
    stages = [StageTime(*x) for x in times]
    assert balance_blocks(stages, 30, limits[: len(times)], first) == expected


@pytest.mark.long
def test_the_named_line_resumes_the_run_with_better_cuts(tmp_path):
    words = ["finetune", "base", "chats.jsonl", "--nodes=2", "--address=127.0.0.1", "--out=run"]
    words += ["--pipeline.cuts=1", "--steps=9", "--train.batch=16", "--train.examples=0"]
    with Cluster(tmp_path) as cluster:
        # The blocks must be so slow that even a fast CPU saves enough seconds for the note.
        prepare(cluster, longest=200, num_hidden_layers=12, hidden_size=256, intermediate_size=1024)
        join = "second", "join", f"127.0.0.1:{cluster.port}", "--threads=1"
        first = cluster.typed("first", *words, "--threads=1")
        second = cluster.typed(*join)
        cluster.until(lambda: "press Ctrl-C" in first.out.read_text(), 100)
        first.send_signal(signal.SIGINT)
        assert (first.wait(60), second.wait(60)) == (130, 130), cluster.shown()
        line = re.search(r"this line: thinwire (.* --pipeline.cuts (\d+))", first.out.read_text())
        assert 3 <= int(line[2]) <= 9
        cluster.completes(cluster.typed("first", *shlex.split(line[1])), cluster.typed(*join))
        assert len(cluster.losses()) == 9
    assert migration.read_settings(cluster.run)["pipeline.cuts"] == line[2]
