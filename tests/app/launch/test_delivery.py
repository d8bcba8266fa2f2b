"""An adapter is exported before anything else travels, and no copy is made too early."""

import json
import re

import pytest

from tests.app.launch import scripted
from tests.app.launch.test_finetune import FINETUNE, assert_peft_reads_the_trained_model, prepare
from tests.chaos import Cluster
from tests.forks import with_device
from thinwire.app.runs.run_info import RunInfo

clock = scripted.clock
run = scripted.run

COPIES = {"checkpoint.copy": True, "checkpoint.every": 100}


def count_requests(run, step, is_before_validation, seconds):
    """Return how often a machine is asked for its files so long after the first checkpoint."""
    run.start(COPIES)
    _, laptop = run.machines("desk", "laptop")
    run.own.phase_name = "training"
    run.wait()
    journal = {"unvalidated": step} if is_before_validation else {}
    scripted.write_shards(run.folder, step, ranks=[0], journal=journal)
    RunInfo.update(run.folder, steps=900, committed=step, bandwidth=1.0)
    run.wait(seconds)
    return [question["about"] for question in laptop.heard("question")].count("files")


@pytest.mark.parametrize(
    ("step", "is_before_validation", "seconds", "expected"),
    [
        (16, True, 470, 0),
        (16, True, 490, 1),  # The copy is still made within ten minutes.
        (16, False, 1, 1),  # by time
        (100, True, 1, 1),  # by steps
    ],
)
def test_only_a_checkpoint_that_nobody_has_asked_for_waits_for_its_copy(
    run, step, is_before_validation, seconds, expected
):
    assert count_requests(run, step, is_before_validation, seconds) == expected


@pytest.mark.long
@pytest.mark.parametrize(("references", "has_gpu"), [("auto", True), ("always", False)])
def test_the_adapter_is_ready_before_the_checkpoint_and_the_backup(tmp_path, references, has_gpu):
    device = with_device("cuda", 1e9) if has_gpu else {}  # With one, no process can fork.
    words = [*FINETUNE, "--pipeline.cuts=2", f"--checkpoint.copy-references={references}"]
    with Cluster(tmp_path) as cluster:
        prepare(cluster, longest=60, hidden_size=256, intermediate_size=512)
        first = cluster.typed("first", *words, "--address=127.0.0.1", **device)
        second = cluster.typed("second", "join", f"127.0.0.1:{cluster.port}", **device)
        cluster.until(lambda: "is ready in run/adapter" in first.err.read_text(), 100)
        weights = (cluster.run / "adapter/adapter_model.safetensors").stat()
        cluster.completes(first, second)
    log = (cluster.run / "coordinator.log").read_text()
    events = re.findall(r"(adapter|result|backup)(?: of|,) step 6", log)
    assert events == ["adapter", "result", "backup"]
    assert re.search(r"the first part of the backup on .*: complete", log)
    assert not [*cluster.folder.glob("second/runs/*/.backup*")]
    # A program that has opened the adapter meanwhile is not disturbed.
    final = (cluster.run / "adapter/adapter_model.safetensors").stat()
    assert (final.st_ino, final.st_mtime_ns) == (weights.st_ino, weights.st_mtime_ns)
    has_optimizer = (cluster.run / "rank-1/step-00000006/optimizer.safetensors").exists()
    assert has_optimizer == (references == "always")
    assert json.loads((cluster.run / "summary.json").read_text())["steps"] == 6
    assert_peft_reads_the_trained_model(cluster.run)
