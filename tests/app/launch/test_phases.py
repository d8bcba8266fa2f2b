"""``thinwire finetune`` passes through each of its phases once."""

import collections
import json
import os
import signal

import pytest

from tests import forks
from tests.chaos import Cluster
from tests.models import saved
from thinwire.app.runs import migration

#: A plugin runs in each process that reads the data or trains, and notes what happens there.
SPY = """
import os
from pathlib import Path

import peft
import transformers

import thinwire as tw
from thinwire.app.launch.local import worker
from thinwire.app.planning.measure import survey
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate

tw.register_optimizer("spy")(__import__("torch").optim.SGD)


def spy(owner, name, described):
    original = getattr(owner, name)

    def noted(*arguments, **options):
        with Path(f"{name}.log").open("a") as file:
            print(described(*arguments), file=file)
        return original(*arguments, **options)

    setattr(owner, name, noted)


spy(ChatTemplate, "tokenize_with_mask", lambda template, messages: messages)
spy(worker, "_set_up_rank", lambda *_: os.getpid())
spy(survey, "time_blocks", lambda *_: "time_blocks")
spy(transformers.PreTrainedModel, "post_init", lambda model: type(model).__name__)
spy(peft, "get_peft_model", lambda *_: "adapters")
"""
FINETUNE = ["finetune", "base", "chats.jsonl", "--out=run", "--steps=2", "--device=cpu"]
MEETING = ["--nodes=2", "--parallel.data=2", "--address=127.0.0.1"]
CHATS = 48
CHECKED = 32  # So many are tokenized once more, to compare them with their prompts.


def prepare(home, blocks=1):
    saved.save(home / "base", num_hidden_layers=blocks)
    saved.chats(home / "chats.jsonl", CHATS)
    (home / "spy.py").write_text(SPY)
    return len({*(home / "chats.jsonl").read_text().splitlines()})


def noted(home, name):
    path = home / f"{name}.log"
    lines = path.read_text().splitlines() if path.exists() else ()
    # The trial of a template tokenizes a short chat of its own.
    return collections.Counter(line for line in lines if "probe0" not in line)


@pytest.mark.long
def test_the_starter_alone_tokenizes_a_chat_once_and_each_machine_starts_one_worker(tmp_path):
    distinct = prepare(tmp_path / "first")
    with Cluster(tmp_path) as cluster:
        first = cluster.typed("first", *FINETUNE, *MEETING, "--plugin=spy.py", "--train.examples=0")
        cluster.completes(first, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"))
    tokenized = noted(tmp_path / "first", "tokenize_with_mask")
    assert distinct <= tokenized.total() <= CHATS + CHECKED
    assert len(tokenized) == distinct
    assert not noted(tmp_path / "second", "tokenize_with_mask")
    for home in (tmp_path / "first", tmp_path / "second"):
        # One process has measured the machine, and has then trained.
        assert [*noted(home, "_set_up_rank").values()] == [2]
        assert noted(home, "time_blocks")


@pytest.mark.long
def test_a_single_device_is_not_timed_and_shows_examples_without_tokenizing_again(tmp_path):
    distinct = prepare(tmp_path)
    forks.done(*FINETUNE, "--plugin=spy.py", cwd=tmp_path)
    assert not noted(tmp_path, "time_blocks")
    assert noted(tmp_path, "tokenize_with_mask").total() == distinct
    assert [*noted(tmp_path, "_set_up_rank").values()] == [2]
    assert json.loads((tmp_path / "run/summary.json").read_text())["examples"]


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        ["--arrange=all", "--parallel.pipeline=2"],
        ["--arrange=none"],
        ["--arrange=all", "--parallel.pipeline=2", "--lora.targets=q_proj", "--model.dtype=nf4"],
    ],
    ids=["arranged", "not arranged", "given targets"],
)
def test_the_starter_builds_the_model_only_a_few_times(tmp_path, words):
    home = tmp_path / "first"
    prepare(home, blocks=2)
    options = "--nodes=2", MEETING[-1], "--plugin=spy.py", "--train.examples=0"
    with Cluster(tmp_path) as cluster:
        first = cluster.typed("first", *FINETUNE, *options, *words)
        cluster.completes(first, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"))
    assert max(noted(home, "post_init").values()) <= 10
    # It gets adapters to check them, to plan, to train and to export.
    assert noted(home, "get_peft_model").total() == 4


@pytest.mark.long
def test_a_starter_that_was_killed_before_arranging_arranges_when_it_resumes(tmp_path):
    prepare(tmp_path / "first")
    with Cluster(tmp_path) as cluster:
        first = cluster.typed("first", *FINETUNE, *MEETING, "--train.examples=0")
        cluster.until(lambda: "thinwire join" in first.err.read_text())
        os.killpg(first.pid, signal.SIGKILL)
        first.wait(30)
        again = cluster.typed("elsewhere", "finetune", f"--resume={cluster.run}", MEETING[-1])
        cluster.completes(again, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"))
        assert "arrangement: " in (cluster.run / "details.log").read_text()
    assert migration.read_settings(cluster.run)["parallel.data"] == 2
    assert (cluster.run / "adapter/adapter_model.safetensors").exists()


WAY = """
import traceback

ROOT = f"{Path(tw.__file__).parent}/"

def list_files(*_):
    files = [frame.filename.partition(ROOT)[2] for frame in traceback.extract_stack()]
    return " ".join(dict.fromkeys(filter(None, files)))

spy(tw.Pipeline, "step", list_files)
"""


@pytest.mark.long
def test_a_step_is_at_most_nine_files_from_the_command(tmp_path):
    prepare(tmp_path, blocks=2)
    (tmp_path / "spy.py").write_text(SPY + WAY)
    forks.done(*FINETUNE, "--nproc=2", "--plugin=spy.py", "--train.examples=0", cwd=tmp_path)
    ways = [way.split() for way in noted(tmp_path, "step") if "app/train/trainer.py" in way]
    assert ways
    for way in ways:
        assert way[0] == "app/cli/__init__.py"
        assert len([*way, "pipeline/pipeline.py"]) <= 9, way
