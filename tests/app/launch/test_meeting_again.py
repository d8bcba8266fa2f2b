"""A resumed run meets as it did before, and the lines that it prints work as they are typed."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests import forks
from tests.app.pooled_runs import TINY, text_in
from tests.app.tasks.pretrained.finetuning import ALONE, prepare
from tests.chaos import KEY, Cluster
from tests.ports import reserve_port
from thinwire.app.cli import main
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.agent import keys, offering
from thinwire.app.launch.job import Job
from thinwire.app.launch.machines import Machines
from thinwire.app.runs import out_folder, run_folder
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.disk import write_json

TOKEN = "a-token-of-this-test"
DIRECT = {"address": "desk:7000", "listen": "127.0.0.1:7000", "send": "data"}
FORWARDED = {"address": "desk:443", "listen": "7000", "send": "data"}
RELAYED = {"via": "relay", "send": "data"}


@pytest.fixture
def folder(tmp_path):
    """The folder of a run that has not begun."""
    return run_folder.create_new_run_folder(Config(out=str(tmp_path / "run")))


def options_after(folder, **given):
    machines = Machines(**given).restore(folder)
    options = {name: getattr(machines, name) for name in ("address", "listen", "via", "send")}
    return {name: value for name, value in options.items() if value is not None}


def save_options(folder, **options):
    offering._save_connection_options(folder, Job("start", machines=Machines(**options)))


@pytest.mark.parametrize(
    ("stored", "given", "expected"),
    [
        (DIRECT, {}, DIRECT),
        (RELAYED, {}, RELAYED),
        (DIRECT, {"via": "relay"}, RELAYED),
        (DIRECT, {"send": ""}, DIRECT | {"send": ""}),
        (DIRECT, {"address": "home"}, DIRECT | {"address": "home"}),
        (DIRECT, {"address": "a:8"}, DIRECT | {"address": "a:8", "listen": "127.0.0.1:8"}),
        (DIRECT, {"listen": "8"}, DIRECT | {"address": "desk:8", "listen": "8"}),
        (FORWARDED, {"listen": "8"}, FORWARDED | {"listen": "8"}),
        (FORWARDED, {"address": "a:8"}, FORWARDED | {"address": "a:8"}),
        (RELAYED, {"address": "desk"}, {"address": "desk", "send": "data"}),
        (RELAYED, {"listen": "8"}, {"listen": "8", "send": "data"}),
    ],
)
def test_an_option_replaces_the_stored_one_and_those_that_contradict_it(
    folder, stored, given, expected
):
    save_options(folder, **stored)
    assert options_after(folder, **given) == expected


def test_a_run_that_sent_nothing_differs_from_one_of_an_earlier_release(folder):
    assert options_after(folder) == {}
    save_options(folder)
    assert options_after(folder) == {"send": ""}


@pytest.mark.parametrize("stored", [[], {"via": 7}])
def test_damaged_options_are_refused_in_one_line(folder, stored, capsys):
    RunInfo.update(folder, meeting=stored)
    assert main(["start", f"--resume={folder}"]) == 2
    assert capsys.readouterr().err == f"thinwire: error: {folder / 'run.json'} is damaged\n"


def test_a_moved_run_has_its_secrets_which_only_the_configuration_holds(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("THINWIRE_KEY", raising=False)
    folder = run_folder.create_new_run_folder(Config(out=str(tmp_path / "run")))
    key = keys.load_or_create_key(folder).text
    save_options(folder, via="Relay", token=TOKEN)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    (file,) = (path for path in files if key in path.read_text() or TOKEN in path.read_text())
    assert file.is_relative_to(tmp_path / "config")
    assert file.stat().st_mode & 0o777 == 0o600
    folder = folder.rename(tmp_path / "moved")
    assert keys.load_or_create_key(folder).text == key
    tokens = [keys.load_relay_token(folder, via) for via in ("relay:29500", "relay:1", "other")]
    assert tokens == [TOKEN, "", ""]


def test_an_old_folder_loses_its_secrets_and_does_not_choose_the_key(folder, monkeypatch):
    monkeypatch.delenv("THINWIRE_KEY", raising=False)
    (folder / "key").write_text(KEY)
    write_json(folder / "relay-token", {"relay": "relay:29500", "token": TOKEN})
    options_after(folder)
    assert not {"key", "relay-token"} & {path.name for path in folder.iterdir()}
    assert StoredRun(folder).has_invited
    assert keys.load_relay_token(folder, "relay") == TOKEN
    assert keys.load_or_create_key(folder).text == keys.load_or_create_key(folder).text != KEY


@pytest.mark.parametrize("option", ["via", "address"])
def test_a_host_that_only_the_folder_names_has_to_be_typed_once(folder, option):
    address = "192.0.2.1:7000"  # No machine has it.
    RunInfo.update(folder, meeting={option: address})
    write_json(folder / "relay-token", {"relay": address, "token": TOKEN})
    with pytest.raises(ConfigError, match=f"add --{option} {address} once"):
        options_after(folder)
    typed = options_after(folder, **{option: address})
    save_options(folder, **typed)
    assert options_after(folder)[option] == address


def test_an_address_of_this_machine_need_not_be_typed(folder):
    RunInfo.update(folder, meeting={"address": "127.0.0.1:7000"})
    assert options_after(folder) == {"address": "127.0.0.1:7000"}


def test_only_an_unfinished_run_in_the_way_is_offered_for_resuming(folder):
    config = Config(out=str(folder))
    RunInfo.update(folder, command="finetune")
    with pytest.raises(ConfigError) as refusal:
        out_folder.check_out_folder(config.out)
    assert str(refusal.value).endswith(f"go on with: thinwire finetune --resume {folder}")
    write_json(folder / "summary.json", {})
    with pytest.raises(ConfigError, match="not empty; name a new folder"):
        out_folder.check_out_folder(config.out)


@pytest.mark.long
def test_finetune_through_a_relay_is_stopped_by_a_joiner_and_resumed_as_printed(tmp_path):
    (tmp_path / "first").mkdir()
    prepare(tmp_path / "first")
    via = f"127.0.0.1:{reserve_port()}"
    with Cluster(tmp_path) as cluster:
        relay = cluster.enter_context(forks.thinwire("relay", f"--address={via}", cwd=tmp_path))
        cluster.until(lambda: "--via" in relay.err.read_text())
        token, line = re.search(r"TOKEN=(\S+) thinwire (.*)", relay.err.read_text()).groups()
        words = shlex.split(line.replace("MODEL DATA", "base chats.jsonl"))
        words += ["--out=run", "--arrange=none", "--steps=100000", "--train.examples=0", "--json"]
        words += ["--pipeline.pause-limit=0"]
        first = cluster.typed("first", *words, THINWIRE_RELAY_TOKEN=token)
        second = cluster.typed("second", "join", via)
        cluster.until(cluster.losses)
        second.send_signal(signal.SIGHUP)
        assert (first.wait(60), second.wait(60)) == (130, 130), cluster.shown()
        shown = first.err.read_text()
        cause = f"{socket.gethostname()} (rank 1) stops the run, since its terminal was closed"
        assert cause in shown
        assert json.loads(first.out.read_text()) == {"error": "stopped", "exit_code": 130}

        again = shlex.split(re.search("go on with: thinwire (.*)", shown)[1])
        assert again[:3] == ["finetune", "--resume", "run"]
        printed = cluster.typed("first", *again, THINWIRE_KEY="")
        cluster.until(lambda: f"thinwire join {via} --key {KEY}" in printed.err.read_text())
        printed.end()
        cluster.started.remove(printed)

        steps = len(cluster.losses())
        cluster.typed("first", "finetune", "--resume=run")
        cluster.typed("second", "join", via)
        cluster.until(lambda: len(cluster.losses()) > steps)


@pytest.mark.long
def test_a_led_run_of_one_machine_listens_again_where_it_did(tmp_path):
    with Cluster(tmp_path) as cluster:
        listen = f"--listen=127.0.0.1:{cluster.port}"
        cluster.completes(cluster.train("--nodes=1", "--steps=2", listen))
        again = ["finetune", "--resume=.", "--nodes=1", "--address=127.0.0.1", "--steps=3"]
        with socket.create_server(("127.0.0.1", cluster.port)):
            refused = forks.done(*again, cwd=cluster.run, code=2)
        assert f"port {cluster.port} of 127.0.0.1 can't be used" in refused.stderr
        forks.done(*again, cwd=cluster.run)
        bare = forks.done("start", "--resume=.", "--steps=4", cwd=cluster.run)
        assert f"thinwire join 127.0.0.1:{cluster.port} " in bare.stderr
        assert len(cluster.losses()) == 4


@pytest.mark.long
def test_finetune_on_one_machine_names_itself_when_it_is_stopped(tmp_path):
    prepare(tmp_path)
    words = ["finetune", "base", "chats.jsonl", "--out=run", "--steps=100000", "--json", *ALONE]
    with Cluster(tmp_path) as cluster, forks.thinwire(*words, cwd=tmp_path) as process:
        cluster.until(lambda: read_metrics(tmp_path / "run"))
        process.terminate()
        out, err = process.communicate(60)
    assert err.endswith("go on with: thinwire finetune --resume run\n")
    assert json.loads(out)["exit_code"] == process.returncode == 143


@pytest.mark.long
def test_a_machine_with_an_ascii_locale_receives_a_file_with_an_accent(tmp_path):
    data = tmp_path / "first" / "données.txt"
    data.parent.mkdir()
    Path(text_in(tmp_path)).rename(data)
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "THINWIRE_KEY": KEY}
    environment = os.environ | ascii_only | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with Cluster(tmp_path) as cluster:
        first = cluster.start(*TINY, f"--data.path={data.name}", "--send=data", "--steps=2")
        words = [sys.executable, "-m", "thinwire", "join", f"127.0.0.1:{cluster.port}", "--verbose"]
        joined = subprocess.run(
            words, cwd=tmp_path, env=environment, timeout=200, check=True, capture_output=True
        )
        cluster.completes(first)
    # The machine deletes the file when the run is complete.
    assert re.search(rf"thinwire-received/\w+/{data.name}", joined.stdout.decode())
