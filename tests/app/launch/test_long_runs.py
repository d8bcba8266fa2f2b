"""What keeps a long run alive: patience while loading, checkpoints by time, and less memory."""

import json
import os
import re
import signal
import time

import pytest

from tests import forks
from tests.app.launch import test_finetune
from tests.chaos import Cluster
from tests.forks import with_device
from tests.models import saved
from thinwire.app.config import by_name
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import migration
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.runs.out_folder import write_config

PLUGIN = """
import os, time, torch
from pathlib import Path

import thinwire as tw
from thinwire.app.train import build, trainer
from thinwire.utils.console.bar import tracked

tw.register_optimizer("unused")(torch.optim.SGD)


def before(owner, name):
    def wrap(hook):
        original = getattr(owner, name)

        def hooked(*arguments, **options):
            hook(*arguments)
            return original(*arguments, **options)

        setattr(owner, name, hooked)

    return wrap
"""
SLOW_STEPS = """
@before(trainer.Trainer, "train_step")
def wait(*_):
    time.sleep(0.3)
"""
SLOW_LOADING = """
@before(build, "build_stages")
def load(config, model, place):
    for _ in tracked("fetching", range(28), 28) if place.rank else ():
        time.sleep(float(os.environ["PAUSE"]))
"""
FAILING_VALIDATION = """
@before(trainer, "evaluate")
def fail(*_):
    if Path("fails").exists():
        raise OSError("the validation fails")
"""
PASSING_FAULTS = """
@before(trainer.Trainer, "train_step")
def fail(self, step, *_):
    if step == 4 and Path("driver").exists():
        Path("driver").unlink()
        raise RuntimeError("CUDA error: unspecified launch failure")
    if step == 5 and Path("kill").exists():
        Path("kill").unlink()
        os.kill(os.getpid(), 15)
"""
#: From step 5 on, another program holds half of what the passes had needed, and all that was free.
OTHER_PROGRAM = """
held = []

@before(trainer.Trainer, "train_step")
def take(self, step, *_):
    taken = Path("taken")
    if step == 1:
        torch.cuda.reset_peak_memory_stats()
    if step >= 5 and not held and taken.exists():
        left = (torch.cuda.max_memory_allocated() + torch.cuda.memory_allocated()) // 2
        size = int(taken.read_text() or torch.cuda.mem_get_info()[1] - left)
        taken.write_text(str(size))
        held.append(torch.empty(size, dtype=torch.uint8, device=self.run.place.device))
"""


def plugin(folder, hooks):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "hooks.py").write_text(PLUGIN + hooks)
    return "--plugin=hooks.py"


def summary_of(run):
    return json.loads((run / "summary.json").read_text())


@pytest.mark.long
@pytest.mark.parametrize(("pause", "code"), [(0.5, 0), (60, 1)])
def test_a_machine_that_loads_is_waited_for_while_it_progresses(tmp_path, pause, code):
    words = [plugin(tmp_path / "first", SLOW_LOADING), "--pipeline.first-deadline=8", "--steps=2"]
    with Cluster(tmp_path) as cluster:
        first = cluster.train(*words, "--pipeline.pause-limit=0")
        second = cluster.join(PAUSE=str(pause))
        assert [first.wait(100), second.wait(30)] == [code, code], cluster.shown()
        if code:
            assert re.search(r"process 1 on .* has made no progress for 8 s", first.err.read_text())
        else:
            assert re.search(r"process 1 on .*: fetching: \d+ %", first.out.read_text())
            assert re.search(r"\] fetching: \d+ %", second.out.read_text())


@pytest.mark.long
def test_a_killed_machine_loses_no_more_than_the_interval_and_a_step(tmp_path):
    words = [plugin(tmp_path / "first", SLOW_STEPS), "--steps=12", "--checkpoint.minutes=0.02"]
    with Cluster(tmp_path) as cluster:
        first = cluster.train(*words)
        second = cluster.join()
        cluster.until(lambda: len(cluster.losses()) >= 8)
        os.killpg(second.pid, signal.SIGKILL)
        time.sleep(0.2)
        done = len(cluster.losses())
        cluster.completes(first, cluster.join())
        resumed = int(re.search(r"goes on after step (\d+)", first.out.read_text())[1])
    assert done - resumed <= 1.2 / 0.3 + 1


@pytest.mark.long
def test_a_failed_validation_loses_no_step_and_is_repeated(tmp_path):
    saved.save(tmp_path / "base", num_hidden_layers=1)
    saved.chats(tmp_path / "chats.jsonl", 24)
    words = ["finetune", "base", "chats.jsonl", plugin(tmp_path, FAILING_VALIDATION)]
    words += ["--train.epochs=2", "--train.batch=8", "--train.examples=0", "--device=cpu"]
    forks.done(*words, "--out=whole", cwd=tmp_path)
    (tmp_path / "fails").touch()
    with forks.thinwire(*words, "--out=run", cwd=tmp_path) as failing:
        assert "go on from step 3 with" in failing.communicate(100)[1]
    (tmp_path / "fails").unlink()
    forks.done("finetune", "--resume=run", cwd=tmp_path)
    validations, adapters = [], []
    for run in (tmp_path / "whole", tmp_path / "run"):
        validations.append(
            [r["val_loss_codec"] for r in read_metrics(run) if "val_loss_codec" in r]
        )
        adapters.append((run / "adapter/adapter_model.safetensors").read_bytes())
    assert len(validations[0]) == 2
    assert validations[0] == validations[1]
    assert adapters[0] == adapters[1]


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_run_goes_on_when_another_program_takes_memory(tmp_path, nodes):
    def finetune(folder, is_shared):
        with Cluster(folder) as cluster:
            test_finetune.prepare(cluster, 60, num_hidden_layers=8)
            words = ["finetune", "base", "chats.jsonl", plugin(folder / "first", OTHER_PROGRAM)]
            words += ["--out=run", "--steps=7", "--train.examples=0", "--checkpoint.every=3"]
            words += ["--arrange=none", "--train.batch=16", "--link.rate=none"]
            words += ["--nproc=1"] if nodes == 1 else ["--nodes=2", "--pipeline.ahead=2"]
            if is_shared:
                (folder / "first" / "taken").touch()
            if nodes == 1:
                machines = [cluster.typed("first", *words, **with_device("cuda", 1e8))]
            else:
                machines = test_finetune.typed(cluster, words, 1e8, 1e8)
            cluster.completes(*machines)
            return summary_of(cluster.run), cluster.shown()

    roomy, _ = finetune(tmp_path / "roomy", is_shared=False)
    tight, shown = finetune(tmp_path / "tight", is_shared=True)
    assert re.search(r"out of memory.*back to its last checkpoint, with --train.recompute", shown)
    assert tight["val_loss"] == pytest.approx(roomy["val_loss"], abs=1e-4)
    # A resumed run begins with the usual settings.
    assert not migration.read_settings(tmp_path / "tight/first/run")["train.recompute"]


@pytest.mark.long
def test_one_machine_outlasts_an_error_of_its_driver_and_a_plain_kill(tmp_path):
    def finetune(folder, faults):
        with Cluster(folder) as cluster:
            test_finetune.prepare(cluster, 24)
            words = ["finetune", "base", "chats.jsonl", plugin(folder / "first", PASSING_FAULTS)]
            words += ["--out=run", "--steps=7", "--train.examples=0", "--checkpoint.every=2"]
            for fault in faults:
                (folder / "first" / fault).touch()
            cluster.completes(cluster.typed("first", *words, "--arrange=none", "--nproc=1"))
            return (cluster.run / "adapter/adapter_model.safetensors").read_bytes(), cluster.shown()

    quiet, _ = finetune(tmp_path / "quiet", [])
    disturbed, shown = finetune(tmp_path / "disturbed", ["driver", "kill"])
    assert "CUDA error: unspecified launch failure; it is started again" in shown
    assert "rank 0 was stopped by SIGTERM; it is started again" in shown
    assert disturbed == quiet


def test_a_run_without_checkpoints_by_time_resumes_without_them(tmp_path):
    write_config(tmp_path, by_name.build({"checkpoint.minutes": None}))
    assert resuming.load_to_resume(tmp_path, {}, None).checkpoint.minutes is None
