"""Paired machines: who is told a run's key, what a job may read, and which folders are deleted."""

import asyncio
import json
import os
import signal
import socket
import time
from functools import partial
from pathlib import Path

import pytest

from tests import forks
from thinwire.cli import main
from thinwire.config import by_name, chat_template
from thinwire.config.address import MeetingPoint
from thinwire.config.config import ConfigError
from thinwire.data import files
from thinwire.launch.agent import keys, leftovers, meeting
from thinwire.launch.pairing import exchange, folders, job, pairs, reception, staying
from thinwire.launch.transfer import inputs
from thinwire.models.files import Files
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.door import Door
from thinwire.network.tls.key import Key
from thinwire.network.tls.relay import Relay
from thinwire.train.checkpoint.joined_folder import JoinedFolders
from thinwire.utils import confinement
from thinwire.utils.console.screen import console

ATTIC = exchange.Question("id-1", "attic", "office")
TOKEN = "a-token-of-this-test"


@pytest.fixture(autouse=True)
def _own_configuration(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("THINWIRE_KEY", raising=False)


def open_door(key, invited=(), meeting=None):
    """Begin a command's reception on loopback, and return its address and its door."""
    listener = sockets.listening("127.0.0.1", [0])
    door = Door(listener, key, print)
    reception.Reception(key, invited, "finetune one", meeting or {"listen": "1"}).open(door)
    return listener.getsockname(), door


def ask(run_key, own_key, question=ATTIC, names=None):
    """Return what a new command with ``run_key`` answers to a machine that has ``own_key``."""

    async def command():
        address, _ = open_door(run_key, reception.choose_pairs(names, 1, (), False))
        return await exchange.ask(address, own_key, question, "")

    return sockets.run(command())


def pair(question=ATTIC):
    key = Key()
    return Key(ask(key, key, question).secret), key


def test_a_later_command_tells_its_key_for_the_new_secret_but_not_for_the_first_key():
    secret, first = pair()
    later = Key()
    assert ask(later, secret).key == later.text
    for key in (first, Key()):
        with pytest.raises(dialling.WrongKey):
            ask(later, key)


def test_only_the_user_can_read_a_pair():
    umask = os.umask(0)
    try:
        secret, _ = pair()
    finally:
        os.umask(umask)
    folder = pairs.get_folder()
    (file,) = folder.glob("*.json")
    assert secret.text in file.read_text()
    assert [path.stat().st_mode & 0o777 for path in (folder, file)] == [0o700, 0o600]


def test_a_revoked_machine_is_refused_and_the_run_that_it_knows_gets_a_new_key(tmp_path):
    secret, first = pair()
    other, _ = pair(exchange.Question("id-2", "cellar", "office"))
    (tmp_path / "key").write_text(first.text)
    assert keys.load_or_create_key(tmp_path).text == first.text
    assert main(["pairs", "--revoke", "ATTIC"]) == 0
    with pytest.raises(dialling.WrongKey):
        ask(Key(), secret)
    assert not ask(first, first).secret
    assert keys.load_or_create_key(tmp_path).text != first.text
    assert ask(Key(), other).key


def test_with_a_pair_the_key_in_a_run_folder_opens_no_chat(tmp_path):
    stored = Key()
    (tmp_path / "key").write_text(stored.text)
    request = meeting.StartRequest(2, resume=tmp_path, stored_job=meeting.GenerateRequest(""))
    assert meeting._choose_key(request).text == stored.text
    pair()
    assert meeting._choose_key(request).text != stored.text


def test_a_paired_machine_that_the_command_does_not_wait_for_gets_no_key():
    secret, _ = pair()
    pair(exchange.Question("id-2", "cellar", "office"))
    assert [bool(ask(Key(), secret, names=x).key) for x in (None, "none", "attic")] == [0, 0, 1]


def test_pairing_again_replaces_the_secret_and_equal_names_are_numbered():
    old, _ = pair()
    pair()
    pair(exchange.Question("id-2", "attic", "office"))
    pair(exchange.Question("../../id-3", "a/\x1b[2J b", "office"))
    assert [one.name for one in pairs.list_pairs()] == ["a-2J-b", "attic-2", "attic"]
    with pytest.raises(dialling.WrongKey):
        ask(Key(), old)


@pytest.mark.parametrize(
    ("count", "earlier", "is_resumed", "expected"),
    [
        (1, [], False, ["cellar"]),
        (3, [], False, ["cellar", "attic"]),
        (1, ["attic"], False, ["attic"]),
        (1, ["friend"], False, ["cellar"]),
        (1, ["friend"], True, []),
        (2, ["friend"], True, ["cellar"]),
    ],
)
def test_a_command_waits_for_the_machines_of_its_run_and_then_for_the_newest(
    count, earlier, is_resumed, expected
):
    pair()
    pair(exchange.Question("id-2", "cellar", "office"))
    chosen = reception.choose_pairs(None, count, earlier, is_resumed)
    assert [one.name for one in chosen] == expected


def test_a_later_command_is_found_through_the_relay_whose_token_the_pair_has_kept():
    async def ask_until_answered(address, key):
        while True:
            try:
                return await exchange.ask(address, key, ATTIC, "")
            except dialling.NoRun:
                await asyncio.sleep(0.02)

    async def pair_and_ask():
        listener = sockets.listening("127.0.0.1", [0])
        Relay(listener, TOKEN, print)
        address = listener.getsockname()
        via = {"via": f"127.0.0.1:{address[1]}", "token": TOKEN}
        _, door = open_door(key, meeting=via)
        sockets.spawn(dialling.listen_via(address, TOKEN, key, door.accept, print))
        secret = Key((await ask_until_answered(address, key)).secret)
        assert meeting.load_relay_token(None, via["via"]) == TOKEN
        return await ask_until_answered(address, secret)

    key = Key()
    assert sockets.run(pair_and_ask()).key == key.text
    request = meeting._meet_as_paired(meeting.StartRequest(2), *reception.list_staying())
    assert (request.token, request.listen) == (TOKEN, None)


def test_the_list_has_no_secret_and_a_damaged_pair_is_named(capsys):
    secret, _ = pair()
    (pairs.get_folder() / "with-other.json").write_text("{")
    capsys.readouterr()
    assert main(["pairs", "--json"]) == 0
    out, err = capsys.readouterr()
    assert [one["name"] for one in json.loads(out)["pairs"]] == ["attic"]
    assert secret.text not in out
    assert "with-other.json can't be read" in err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("pairs --revoke attic", "no machine named 'attic'"),
        ("join 127.0.0.1 --allow-code", "--allow-code is for --stay"),
        ("join 127.0.0.1 --keep-runs 0", "--keep-runs is for --stay"),
        ("join 127.0.0.1 --stay --allow-code --no-code", "exclude each other"),
        ("join 127.0.0.1 --stay", "not paired with 127.0.0.1; add the --key"),
    ],
)
def test_a_mistake_is_one_line(words, message, capsys, monkeypatch):
    monkeypatch.setattr(keys, "_prompt_for_key", str)
    assert main(words.split()) == 2
    assert message in capsys.readouterr().err


def stay(port, key):
    """Stay, with a job that only shows the version."""
    point = MeetingPoint("127.0.0.1", port)
    work = staying.choose_work_folder(None, staying.find_pair(point))
    staying._POLL_S = 0.05
    return staying.stay(staying.StayRequest(point, "", work, ["--version"], 3, 14, False), Key(key))


def test_a_restarted_machine_does_each_job_once_and_no_job_for_its_first_key(tmp_path):
    home = tmp_path / "home"
    home.mkdir()
    first = Key()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    async def command(process, key, expected):
        door = Door(sockets.listening("127.0.0.1", [port]), key, print)
        reception.Reception(key, reception.list_staying(), f"job {expected}", {}).open(door)
        async with asyncio.timeout(60):
            while expected not in process.err.read_text():
                await asyncio.sleep(0.02)

    variables = {"HOME": str(home), **forks.with_own_cache(home)}
    with forks.Fork(partial(stay, port, first.text), home, variables) as process:
        sockets.run(command(process, first, "one"))
        sockets.run(command(process, Key(), "two"))
        assert process.err.read_text().count("job one") == 1
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    with forks.Fork(partial(stay, port, first.text), elsewhere, variables) as process:
        sockets.run(command(process, Key(), "three"))
        # Somebody who has only the first run's folder starts a command at this address.
        pairs.revoke_pairs(pairs.list_pairs()[0].name)
        sockets.run(command(process, first, "does not know this machine"))
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == -signal.SIGTERM
    assert [*elsewhere.iterdir()] == []
    assert "thinwire" in min((home / "thinwire-work" / folders.JOBS).glob("*.log")).read_text()


@pytest.fixture
def work(tmp_path, monkeypatch):
    """A confined process, whose work folder has a file, a link out of it, and the pairs."""
    folder = tmp_path / "work"
    (folder / "linked").mkdir(parents=True)
    (folder / "pairs").mkdir()
    for path in (tmp_path / "private.txt", folder / "own.txt", folder / "pairs/secret.txt"):
        path.write_text("{{ text }}")
    (folder / "linked/file.txt").symlink_to(tmp_path / "private.txt")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(confinement._VARIABLE, "")
    confinement.confine([folder], folder / "pairs")
    return folder


@pytest.mark.parametrize(
    "path",
    [
        "../private.txt",
        "~/private.txt",
        "../*.txt",
        "own.txt,../private.txt",
        "linked",
        "pairs",
        "/",
    ],
)
def test_a_job_reads_no_data_outside_the_work_folder(work, path):
    assert len([*files.find("own.txt", files.LeftOver())]) == 1
    with pytest.raises(ConfigError, match="outside the work folder"):
        [*files.find(path, files.LeftOver())]


def test_a_job_reads_no_model_and_no_template_outside_the_work_folder(work):
    assert chat_template.read_file(Path("own.txt"), "template") == "{{ text }}"
    with pytest.raises(ConfigError, match="outside the work folder"):
        chat_template.read_file(work.parent / "private.txt", "template")
    with pytest.raises(ConfigError, match="outside the work folder"):
        Files(work.parent)


@pytest.mark.parametrize("name", ["private.txt", "absent.txt"])
def test_the_other_machine_does_not_learn_what_is_outside(work, name):
    path = str(work.parent / name)
    files = {path: {".": inputs.fingerprint(work / "own.txt")}}
    source = inputs.Source("data.path", path, "", files, False, False, path, [])
    with pytest.raises(ConfigError, match="outside the work folder"):
        sockets.run(inputs.localize_inputs([source], {}, None, console(True)))


@pytest.mark.parametrize(
    ("changes", "rank"),
    [
        ({}, 0),
        ({"checkpoint.dir": ".."}, 1),
        ({"parallel.keep_going": True, "export_to": "out"}, 1),
    ],
)
def test_a_job_writes_nothing_where_the_other_machine_says(work, changes, rank):
    job._check_outputs(by_name.build({"export_to": "/elsewhere"}), 1)
    with pytest.raises(ConfigError):
        job._check_outputs(by_name.build(changes), rank)


def test_old_folders_are_deleted_but_not_shared_busy_unfinished_or_foreign_ones(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    folders.JOBS.mkdir()
    Path("foreign").mkdir()
    _, claim = JoinedFolders(tmp_path / "cache", "attic", "id").claim(Path("busy"), None, None)
    days = {"abandoned": 15, "busy": 14, "stopped": 13, "old": 3, "recent": 2, "newest": 1}
    for name, age in days.items():
        used = [Path(name), Path("weights")]
        for folder in used:
            folder.mkdir(exist_ok=True)
        folders.record_use(name, used, is_unfinished=name in ("abandoned", "stopped"))
        folders.record_use(name, [], is_unfinished=None)  # as by a chat
        os.utime(folders.JOBS / f"{name}.json", (0, time.time() - age * 86400))
    folders.delete_old_folders(2, 14, leftovers.is_in_use)
    claim.release()
    left = {path.name for path in Path().iterdir()} - {"cache", folders.JOBS.name}
    assert left == {"busy", "stopped", "recent", "newest", "weights", "foreign"}
