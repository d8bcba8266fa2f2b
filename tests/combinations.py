"""Trains with each pair of distributed features that the manual allows.

Fault-tolerant pairs lose a rank on the way.
"""

import itertools
import json
import os
import shlex
import signal

import pytest

from tests import forks
from tests.app.planning.test_resolving import FEATURES, verdict
from tests.app.pooled_runs import TINY, text_in
from tests.chaos import Cluster

PAIRS = [pair for pair in itertools.combinations(FEATURES, 2) if verdict(*pair) == "yes"]
STEPS = 24
SMALL = ["--model.layers=2", "--pipeline.microbatches=2", "--train.lr=0.01", "--train.warmup=0"]


def test_few_pairs_are_refused():
    assert len(PAIRS) >= 36 - 8


@pytest.mark.parametrize("pair", PAIRS, ids=" and ".join)
def test_a_pair_of_features_learns(pair, tmp_path):
    stages = 2 if "`auto`" in pair else 1
    words = f"--parallel.data 2 --parallel.pipeline {stages} {' '.join(map(FEATURES.get, pair))}"
    words = [*shlex.split(words), *SMALL, f"--steps={STEPS}", "--train.measure-every=8"]
    with Cluster(tmp_path) as cluster:
        if "Elastic" in pair:
            machines = [cluster.train(*words), cluster.join()]
        else:
            (tmp_path / "first").mkdir()
            words += [f"--data.path={text_in(tmp_path)}", "--out=run"]
            machines = [forks.thinwire("train", *TINY, *words, cwd=tmp_path / "first")]
            cluster.started.append(cluster.enter_context(machines[0]))
        if {"Elastic", "`keep-going`"} & {*pair}:
            cluster.until(lambda: len(cluster.losses()) > 4)
            os.kill(max(forks.descendants(machines[-1].pid)), signal.SIGKILL)
        cluster.completes(*machines)
        summary = json.loads((cluster.run / "summary.json").read_text())
        assert summary["steps"] == STEPS
        assert summary["train_loss"] < cluster.losses()[0] - 1
