"""What a joining machine is told of code, what it refuses, and what stays on its disk."""

# ruff: noqa: F811  Fixtures are imported.
import dataclasses
import json
import shlex
import shutil
import subprocess
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from tests import forks
from tests.app.launch.scripted import clock, new_joiner, run  # noqa: F401  fixtures
from tests.app.launch.test_inputs import CHATS, machines, rows, write  # noqa: F401
from tests.app.pooled_runs import TINY, text_in
from tests.blocks import ROOT
from tests.chaos import KEY, Cluster
from tests.models import saved
from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.agent import leftovers
from thinwire.app.launch.offer import RunOffer, Source
from thinwire.models import loading
from thinwire.models.loading import load_config
from thinwire.utils import foreign_code


def files_in(folder):
    return sorted(path.name for path in Path(folder).rglob("*") if path.is_file())


# The received data.


@pytest.fixture
def received(machines):
    """Receive a folder of chats, and return a function that makes a command that uses them."""
    write(machines.first, {"d/a.jsonl": rows("a"), "d/more/b.jsonl": rows("b")})
    machines.start(CHATS, ["data"])
    machines.join()

    def make_command():
        inputs = leftovers.ReceivedInputs(machines.sources)
        inputs.mark_in_use()
        return inputs

    return make_command


def test_nothing_is_left_of_received_data(received):
    assert received().delete_data() == len(rows("a") + rows("b"))
    assert not [*Path().iterdir()]


def test_files_that_were_not_received_stay(received):
    command = received()
    (folder,) = command.folders()
    write(Path(), {f"{folder}/d/mine.jsonl": "", "thinwire-received/other/c.jsonl": "", "a": ""})
    command.delete_data()
    assert (files_in("."), command.folders()) == (["a", "c.jsonl", "mine.jsonl"], [])


def test_the_last_command_that_uses_the_data_deletes_it(received):
    first, second = received(), received()
    assert first.delete_data() == 0
    (line,) = leftovers.describe_leftovers(first.folders(), [], "")
    assert line.startswith("another command here still uses thinwire-received/")
    assert second.delete_data() > 0
    assert not [*Path().iterdir()]


def test_a_command_that_has_died_keeps_nothing(received):
    for lock in received()._marks.values():
        lock.release()
    received().delete_data()
    assert not [*Path().iterdir()]


def test_a_copy_of_the_machine_s_own_stays(machines):
    for folder in (machines.first, machines.second):
        write(folder, {"d/a.jsonl": rows("a")})
    machines.start(CHATS, ["data"])
    machines.join()
    command = leftovers.ReceivedInputs(machines.sources)
    command.mark_in_use()
    assert command.delete_data() == 0
    assert sorted(map(str, Path().rglob("*"))) == ["d", "d/a.jsonl"]


@pytest.mark.long
def test_a_complete_run_leaves_no_data_names_the_rest_and_trains_longer(tmp_path):
    home = tmp_path / "second"
    (tmp_path / "first").mkdir()
    data = Path(text_in(tmp_path / "first")).name
    with Cluster(tmp_path) as cluster:
        for words in (
            [*TINY, f"--data.path={data}", "--send=data", "--out=run", "--steps=2"],
            ["--resume=run", f"--data.path={data}", "--steps=4"],
        ):
            first, second = cluster.start(*words), cluster.join("second", "--no-code")
            cluster.completes(first, second)
            assert [path.name for path in home.iterdir()] == ["runs"]
        assert len(cluster.losses()) == 4
        deleted, kept, _ = second.err.read_text().splitlines()[-3:]
    assert deleted.endswith("has been deleted")
    subprocess.run(shlex.split(kept.rpartition(": ")[2]), cwd=home, check=True)
    assert not files_in(home)


# Code.


@pytest.fixture
def no_code():
    with foreign_code.refuse():
        yield


def source(setting, name):
    return Source(setting, name, "", {name: {".": [1, "digest"]}}, False, True, name, [])


@pytest.mark.parametrize(
    ("fields", "plugin", "name"),
    [
        ({"sources": [source("plugin", "a/hooks.py")]}, ["a/hooks.py"], "hooks.py"),
        ({"sources": [source("script", "own.py")], "script": ["own.py"]}, [], "own.py"),
        ({"script": ["-m trl.scripts.sft"]}, [], "trl.scripts.sft"),
        ({"sources": [source("code", "tool.py")]}, [], "tool.py"),
        ({}, ["here.py"], "here.py"),
    ],
)
def test_code_is_refused_by_the_greeting_alone(no_code, new_joiner, fields, plugin, name):
    offer = RunOffer(by_name.to_values(Config()) | {"plugin": plugin}, **fields)
    machine = new_joiner()
    with pytest.raises(ConfigError, match=rf"has code \({name}\), which join refuses without"):
        machine.check_greeting(dataclasses.asdict(offer) | {"host": "desk", "is_held": False})


def test_a_plugin_that_a_later_message_names_is_not_run(no_code, tmp_path):
    (tmp_path / "late.py").write_text("raise SystemExit")
    with pytest.raises(ConfigError, match="refuses without --allow-code"):
        plugins.load_all([str(tmp_path / "late.py")])


def test_a_model_may_not_name_a_kernel_on_the_hub(no_code, tmp_path):
    config = {"model_type": "llama", "auto_map": {"AutoModel": "own.Model"}}
    (tmp_path / "config.json").write_text(json.dumps(config | {"attn_implementation": "sdpa"}))
    load_config(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(config | {"attn_implementation": "some/one"}))
    with pytest.raises(ValueError, match="some/one that its model names"):
        load_config(tmp_path)


@pytest.mark.long
def test_plain_join_gets_no_file_of_a_run_with_a_plugin_and_the_printed_line_runs_it(tmp_path):
    (tmp_path / "first").mkdir()
    shutil.copy(ROOT / "examples/plugins/halve.py", tmp_path / "first/own.py")
    with Cluster(tmp_path) as cluster:
        first = cluster.train("--plugin=own.py", "--steps=2")
        cluster.until(lambda: f"--key {KEY} --allow-code\n" in cluster.shown())
        (tmp_path / "careful").mkdir()
        line = "join", f"127.0.0.1:{cluster.port}", f"--key={KEY}"
        refusing = cluster.enter_context(forks.thinwire(*line, cwd=tmp_path / "careful"))
        assert (refusing.wait(60), [*(tmp_path / "careful").iterdir()]) == (2, [])
        second = cluster.join()
        cluster.completes(first, second)
        assert "has code (own.py), which join refuses" in first.err.read_text()
        assert "this machine runs code from " in second.err.read_text()


def start_as_if_sdpa_were_on_the_hub(words):
    with mock.patch.object(loading, "_BUILT_IN", ("eager",)):
        return forks.command(words)


@pytest.mark.long
def test_the_printed_line_allows_code_for_a_model_that_names_a_kernel(tmp_path):
    saved.save(tmp_path / "base")
    saved.chats(tmp_path / "chats.jsonl")
    file = tmp_path / "base/config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"attn_implementation": "sdpa"}))
    with Cluster(tmp_path) as cluster:
        words = ["start", "--model.path=base", "--data.path=chats.jsonl", "--lora.rank=2"]
        words += ["--address=127.0.0.1", f"--listen=127.0.0.1:{cluster.port}"]
        with forks.Fork(partial(start_as_if_sdpa_were_on_the_hub, words), tmp_path) as first:
            cluster.until(lambda: "--key" in first.err.read_text())
            assert " --allow-code\n" in first.err.read_text()


# Other code of thinwire itself.


def test_a_refusal_is_shown_even_before_the_starting_machine_is_ready(run, capsys):
    run.start()
    laptop = run.connect("laptop")
    laptop.says("leaving", code=2, why="it differs")
    laptop.end()
    run.wait()
    assert "laptop is not in the run: it differs" in capsys.readouterr().out
