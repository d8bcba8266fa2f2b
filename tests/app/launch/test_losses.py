"""Replicas go on when one is lost: under ``--parallel.keep-going``, and in elastic training."""

import json
import os
import signal
import statistics
from functools import partial

import pytest

from tests import forks
from tests.app.pooled_runs import TINY, digests, text_in
from tests.chaos import Cluster
from tests.released import tap
from thinwire.app.runs.metrics import read_metrics

THREE = ["--parallel.data=3", "--train.batch=12", "--pipeline.microbatches=2", "--train.warmup=0"]


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as made:
        yield made


def sizes(folder):
    """The numbers of replicas that a run has trained with after its first."""
    return [record["replicas"] for record in read_metrics(folder) if "replicas" in record]


def last_step(folder):
    return max((record["step"] for record in read_metrics(folder)), default=0)


@pytest.mark.parametrize(
    ("words", "killed"),
    [
        (["--parallel.pipeline=1", "--gradients=powergossip:0-1/1-2"], 1),
        (["--parallel.pipeline=2", "--parallel.sync-every=4", "--parallel.overlap=1"], 1),
        (["--parallel.pipeline=1", "--gradients=powersgd:2"], 0),
    ],
    ids=["gossip", "a stage of the first replica", "the first rank"],
)
@pytest.mark.long
def test_a_run_keeps_going_without_a_killed_rank_and_resumes_with_it(words, killed, cluster):
    (folder := cluster.folder / "first").mkdir()
    words = [*TINY, *THREE, *words, f"--data.path={text_in(folder)}", "--parallel.keep-going"]
    process = forks.thinwire("train", *words, "--steps=40", "--out=run", cwd=folder)
    cluster.started.append(cluster.enter_context(process))
    cluster.until(lambda: len(cluster.losses()) > 5)
    os.kill(sorted(forks.descendants(process.pid))[killed], signal.SIGKILL)
    cluster.completes(process)
    lost = killed // int(words[len(TINY) + len(THREE)][-1])
    assert f"replica {lost} has ended; the others go on" in process.out.read_text()
    summary = json.loads((cluster.run / "summary.json").read_text())
    assert (summary["lost_replicas"], summary["steps"]) == ([lost], 40)
    resumed = forks.done("train", "--resume=run", "--steps=42", cwd=folder)
    assert "goes on after step 40" in resumed.stdout


@pytest.fixture
def note_samples(tmp_path, monkeypatch):
    """A function after which the commands note their samples, in the folder that it returns."""

    def begin_notes(name):
        (notes := tmp_path / f"notes-{name}").mkdir()
        monkeypatch.setattr(forks, "command", partial(tap.run_command, notes, ""))
        return notes

    return begin_notes


def train_with_all_replicas(folder, note_samples, *words):
    """Return the digests of the samples of each step, and the records of these steps."""
    notes = note_samples("all")
    forks.done("train", *TINY, *words, f"--data.path={text_in(folder)}", "--out=all", cwd=folder)
    return tap.read_batches(notes), [x for x in read_metrics(folder / "all") if "loss" in x]


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        ["--parallel.data=4", "--train.batch=16", "--parallel.sync-every=4"],
        [*THREE, "--parallel.keep-going", "--parallel.pipeline=2", "--forward=delta(int4)"],
        [*THREE, "--parallel.keep-going", "--parallel.shares=2,2,8", "--gradients=liec(int8)"],
    ],
    ids=["local steps", "pipelines", "unequal shares"],
)
def test_empty_slots_leave_no_sample_out(words, cluster, note_samples):
    words = ["--parallel.pipeline=1", *words]
    samples, records = train_with_all_replicas(cluster.folder, note_samples, *words)
    notes = note_samples("two")
    cluster.completes(cluster.train("--nodes=2", *words), cluster.join())
    assert tap.read_batches(notes) == samples
    tokens = [record["tokens"] for record in read_metrics(cluster.run) if "loss" in record]
    assert tokens == [record["tokens"] for record in records]
    # An untrained model has the loss ln 256 for each byte, whoever has computed it.
    assert cluster.losses()[0] == pytest.approx(records[0]["loss"], rel=0.05)


@pytest.mark.long
@pytest.mark.parametrize("words", [[], ["--parallel.sync-every=4"]], ids=["gradients", "local"])
def test_the_others_train_on_the_samples_of_a_lost_replica(words, cluster, note_samples):
    words = [*THREE, *words, "--parallel.pipeline=1", "--parallel.keep-going", "--steps=60"]
    samples, _ = train_with_all_replicas(cluster.folder, note_samples, *words)
    notes = note_samples("lost")
    data = f"--data.path={text_in(cluster.folder)}"
    (cluster.folder / "first").mkdir()
    process = forks.thinwire(
        "train", *TINY, *words, data, "--out=run", cwd=cluster.folder / "first"
    )
    cluster.started.append(cluster.enter_context(process))
    cluster.until(cluster.losses)
    os.kill(max(forks.descendants(process.pid)), signal.SIGKILL)
    cluster.completes(process)
    (lost_in,) = (x["step"] for x in read_metrics(cluster.run) if "lost_replicas" in x)
    assert lost_in < 60
    assert tap.read_batches(notes)[lost_in:] == samples[lost_in:]


@pytest.mark.long
def test_a_run_with_an_empty_slot_resumes_to_the_bit(cluster, tmp_path):
    words = ["--nodes=2", *THREE, "--parallel.pipeline=2", "--parallel.sync-every=4", "--steps=24"]
    machines = cluster.train(*words), cluster.join()
    cluster.until(cluster.losses)
    machines[0].send_signal(signal.SIGINT)
    assert [machine.wait(60) for machine in machines] == [130] * 2, cluster.shown()
    cluster.completes(cluster.start("--resume=run", "--nodes=2"), cluster.join())
    with Cluster(tmp_path / "whole") as whole:
        whole.completes(whole.train(*words), whole.join())
        assert cluster.losses() == whole.losses()


@pytest.mark.long
def test_replicas_come_and_go(cluster):
    words = ["--nodes=3", *THREE, "--parallel.sync-every=20", "--pipeline.microbatches=1"]
    first = cluster.train(*words, "--steps=100000")
    second, third = cluster.join(), cluster.join("third")
    cluster.until(lambda: len(cluster.losses()) > 50)
    os.killpg(third.pid, signal.SIGKILL)
    cluster.until(lambda: len(cluster.losses()) > 100)
    fourth, late = cluster.join("fourth"), cluster.folder / "fourth/runs/run-joined"
    cluster.until(lambda: len(read_metrics(late)) > 40)
    (rank,) = forks.descendants(second.pid)
    os.kill(rank, signal.SIGSTOP)
    cluster.until(lambda: sizes(cluster.run) == [2, 3, 2, 3])
    first.send_signal(signal.SIGINT)
    assert [machine.wait(60) for machine in (first, second, fourth)] == [130] * 3, cluster.shown()
    assert read_metrics(late)[0]["step"] > 100
    assert digests(late, ("model",)) == digests(cluster.run, ("model",))
    assert statistics.fmean(cluster.losses()[-20:]) < statistics.fmean(cluster.losses()[80:100])


@pytest.mark.long
@pytest.mark.parametrize(
    "words", [["--parallel.sync-every=4"], ["--parallel.keep-going"]], ids=["local", "gradients"]
)
def test_the_first_of_three_pipelines_loses_a_stage_and_rejoins(words, cluster):
    first = cluster.train("--nodes=3", *THREE, "--parallel.pipeline=2", *words, "--steps=100000")
    second, third, other = cluster.join(), cluster.join("third"), cluster.joined
    cluster.until(lambda: last_step(other) > 8)
    os.kill(max(forks.descendants(first.pid)), signal.SIGKILL)
    cluster.until(lambda: sizes(other) == [2, 3])
    back = last_step(other)
    cluster.until(lambda: last_step(cluster.run) > back)
    first.send_signal(signal.SIGINT)
    assert [machine.wait(60) for machine in (first, second, third)] == [130] * 3, cluster.shown()
    steps = [record["step"] for record in read_metrics(other) if "loss" in record]
    assert steps == [*range(1, len(steps) + 1)]
    assert digests(other, ("model",)) == digests(cluster.run, ("model",))


@pytest.mark.long
def test_a_replica_that_has_missed_the_best_step_does_not_claim_it(cluster):
    words = ["--parallel.data=2", "--parallel.elastic", "--steps=200", "--train.samples=12"]
    words += ["--train.lr=0.05", "--train.eval-steps=5", "--train.load-best-model-at-end=true"]
    first, second = cluster.train(*words), cluster.join()
    cluster.until(cluster.losses)
    os.kill(max(forks.descendants(first.pid)), signal.SIGKILL)
    cluster.completes(first, second)
    best = json.loads((cluster.run / "summary.json").read_text()).get("best_step")
    if best:  # It may have been back in time.
        assert (cluster.run / f"rank-0/step-{best:08}").is_dir()
    assert bool(best) != ("is not in this folder" in first.out.read_text())


@pytest.mark.long
def test_a_stopped_elastic_run_resumes_to_the_bit(cluster, tmp_path):
    words = ["--parallel.data=2", "--parallel.pipeline=2", "--parallel.sync-every=4", "--steps=40"]
    machines = cluster.train(*words), cluster.join()
    cluster.until(lambda: len(cluster.losses()) > 5)
    machines[0].send_signal(signal.SIGINT)
    assert [machine.wait(60) for machine in machines] == [130] * 2, cluster.shown()
    cluster.completes(cluster.start("--resume=run"), cluster.join())
    forks.done(
        "train", *TINY, *words, f"--data.path={text_in(tmp_path)}", "--out=one", cwd=tmp_path
    )
    assert cluster.losses() == [r["loss"] for r in read_metrics(tmp_path / "one") if "loss" in r]
