"""The staying process: its jobs, the options that it remembers, and what it says while it waits."""

import asyncio
import contextlib
import dataclasses
import json
import re
import signal
import socket
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from tests import forks
from tests.ports import reserve_port
from tests.released import pairing
from tests.terminals import Terminal
from thinwire.app.cli import main
from thinwire.app.launch.agent import versions
from thinwire.app.launch.pairing import (
    exchange,
    folders,
    job_process,
    pairs,
    reception,
    staying,
    waking,
    work_folder,
)
from thinwire.app.runs.checkpoint import reachable
from thinwire.app.runs.stored_run import StoredRun
from thinwire.network.tls import sockets
from thinwire.network.tls.dialling import WrongKey
from thinwire.network.tls.key import Key
from thinwire.network.tls.server import TLSServer

#: It replaces a job. It shows its arguments, and works for as long as the file ``hold`` exists.
JOB = """
import json, os, sys, time
if not os.environ["THINWIRE_KEY"]:
    print("waits", flush=True)
    print(input())
print(*sys.argv[1:], flush=True)
assert not os.path.exists(os.path.expanduser("~/fail"))
progress = os.environ["_THINWIRE_PROGRESS"]
open(progress, "w").write("step 3/9, 1:00 left")
while os.path.exists(os.path.expanduser("~/hold")):
    time.sleep(0.02)
ending = {"line": "the result is on office", "deleted": "the data has been deleted"}
json.dump(ending, open(os.path.join(os.path.dirname(progress), "ending.json"), "w"))
"""
TINY = ["--quick", "--model.layers=2", "--model.dim=16", "--model.context=16", "--threads=1"]
VERSION = versions.get_versions()["thinwire"]


def stay(words):
    """Stay without pauses. The file ``version`` has that of the installation, if it exists."""
    installed = Path.home() / "version"
    if installed.exists():
        versions.get_versions()["thinwire"] = installed.read_text()
    exchange.POLL_S = job_process._TICK_S = 0.02
    staying._VERSION_S = job_process._LOGGED_S = 0.0
    job_process.read_installed_version = installed.read_text
    job_process._make_command = lambda words: [sys.executable, "-Sc", JOB, *words]
    return main(words)


class Attic:
    """A staying machine, whose starter is this process."""

    def __init__(self, home, stack):
        self.home = home
        self.work = home / "thinwire-work"
        self.variables = {"HOME": str(home), "XDG_CONFIG_HOME": str(home / ".config")}
        self._stack = stack
        home.mkdir()

    def join(self, port, *words, folder=None):
        line = ["join", f"127.0.0.1:{port}", "--stay", *words]
        process = forks.Fork(partial(stay, line), folder or self.home, self.variables)
        return self._stack.enter_context(process)

    def type(self, *words):
        with forks.Fork(partial(main, words), self.home, self.variables) as process:
            return process.communicate(30)[0]

    def list_logs(self):
        return sorted((self.work / folders.JOBS).glob("*.log"))

    def read_logs(self):
        return "".join(log.read_text() for log in self.list_logs())

    def read_last_job(self):
        return self.list_logs()[-1].read_text().splitlines()[-1]


@pytest.fixture
def attic(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "office"))
    monkeypatch.delenv("THINWIRE_KEY", raising=False)
    with contextlib.ExitStack() as stack:
        yield Attic(tmp_path / "attic", stack)


async def shown(process, text, seconds=30):
    async with asyncio.timeout(seconds):
        while text not in process.err.read_text():
            assert process.poll() is None or text in process.err.read_text()
            await asyncio.sleep(0.01)


def open_command(port, key, title):
    server = TLSServer(sockets.listening("127.0.0.1", [port]), key, print)
    invitation = reception.Invitation(key, title, {"listen": str(port)})
    reception.Reception(invitation, pairs.list_staying()).open(server)


def command(port, process, title, key=None, until=None):
    """Be a command until the staying machine has done its job, or shows a text."""

    async def serve():
        open_command(port, key or Key(), title)
        await shown(process, until or f"{title}: done")

    sockets.run(serve())
    return process.err.read_text()


def pair(attic, *words, **options):
    port = reserve_port()
    key = Key()
    process = attic.join(port, "--key", key.text, *words, **options)
    command(port, process, "one", key)
    return port, key, process


def end(process):
    process.send_signal(signal.SIGTERM)
    process.wait(30)


def test_a_restarted_machine_does_each_job_once_and_no_job_for_its_first_key(attic, tmp_path):
    port, first, process = pair(attic)
    screen = command(port, process, "two")
    assert screen.count("one: done; the result is on office\nthinwire: the data has been") == 1
    end(process)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    process = attic.join(port, "--key", first.text, folder=elsewhere)
    command(port, process, "three")
    # Somebody who has only the first run's folder starts a command at this address.
    pairs.revoke_pairs(pairs.list_pairs()[0].name)
    assert "four" not in command(port, process, "four", first, "does not know this machine")
    assert [*elsewhere.iterdir()] == []


def test_options_outlast_a_restart_and_a_move_until_they_are_taken_back(attic):
    shared = attic.home / "shared"
    shared.mkdir()
    typed = ["--device=cuda:1", "--keep-days=365", "--allow-folder=shared", "--allow-code"]
    port, _, process = pair(attic, *typed)
    first = attic.read_last_job()
    assert first.endswith(f"--job --allow-folder={shared} --device=cuda:1")
    end(process)
    (attic.work / "diary.txt").touch()

    moved = reserve_port()
    process = attic.join(moved)
    screen = command(moved, process, "two")
    assert attic.read_last_job() == first.replace(str(port), str(moved))
    for text in (f"work folder {attic.work};", "remembers --device cuda:1 --keep-days 365"):
        assert text in screen
    for name in ("allow-folder", "allow-code"):
        assert f"with: thinwire join 127.0.0.1:{moved} --stay --forget {name}\n" in screen
    end(process)

    process = attic.join(moved, "--forget=allow-folder", "--no-code", "--threads=1")
    assert f"no longer has --allow-folder {shared} --allow-code" in command(moved, process, "three")
    assert attic.read_last_job().endswith("--job --device=cuda:1 --threads=1 --no-code")
    assert "options: --device cuda:1 --keep-days 365 --threads 1\n" in attic.type("pairs")


def test_another_machine_at_the_same_address_inherits_only_the_limits(attic):
    port, _, process = pair(attic, "--allow-code", "--device=cuda:1")
    end(process)
    pairs.revoke_pairs(pairs.list_pairs()[0].name)
    key = Key()
    screen = command(port, attic.join(port, "--key", key.text), "two", key)
    assert "does not take over --allow-code" in screen
    attic.work = attic.home / "thinwire-work-2"  # The first has the other machine's data.
    assert attic.read_last_job().endswith("--job --device=cuda:1 --no-code")


def test_a_new_pair_works_in_a_new_folder_inside_the_one_in_which_it_is_typed(attic):
    project = attic.home / "project"
    (project / "thinwire-work").mkdir(parents=True)
    (project / "thinwire-work/diary.txt").touch()
    pair(attic, folder=project)
    (stored,) = json.loads(attic.type("pairs", "--json"))["pairs"]
    assert stored["work_folder"] == str(project / "thinwire-work-2")


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize(
    ("file", "expected"),
    [("diary.txt", "thinwire-work"), ("runs/own/a", "thinwire-work"), ("runs/a/.joined/b", ".")],
)
def test_a_stored_or_named_folder_is_used_only_without_files_of_the_user(
    tmp_path, monkeypatch, is_typed, file, expected
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).touch()
    out = str(tmp_path) if is_typed else None
    stored = pairs.Pair("for-1", "office", True, "", "office", 0, work_folder=str(tmp_path))
    work = work_folder.choose_work_folder(out, None if is_typed else stored)
    assert work == tmp_path / expected
    # It stays the same at the next start, whatever its owner has put there.
    stored = dataclasses.replace(stored, work_folder=str(work))
    work_folder.enter_work_folder(stored)
    (work / "for-the-jobs.txt").touch()
    assert work_folder.choose_work_folder(out, stored) == work


def test_another_version_is_named_and_an_update_needs_no_restart(attic, capsys):
    (attic.home / "version").write_text("0.0.9+11")
    port = reserve_port()
    key = Key()
    process = attic.join(port, "--key", key.text)

    async def serve():
        open_command(port, key, "one")
        await shown(process, f"thinwire is 0.0.9+11 here and {VERSION} on")
        assert not [*attic.work.glob("*/*.log")]
        (attic.home / "version").write_text(VERSION)
        await shown(process, "one: done")

    sockets.run(serve())
    assert capsys.readouterr().err.count(f"thinwire is {VERSION} here and 0.0.9+11 on") == 1


def test_a_command_learns_of_a_job_that_fails_before_it_dials(attic, capsys):
    port, _, process = pair(attic)
    (attic.home / "fail").touch()

    async def serve():
        open_command(port, Key(), "two")
        await shown(process, "two: ended early: the job has failed; see thinwire-jobs/")
        async with asyncio.timeout(30):
            while "can't join: the job has failed" not in capsys.readouterr().err:
                await asyncio.sleep(0.01)

    sockets.run(serve())


@pytest.mark.long
def test_the_installed_version_is_read_from_a_new_process():
    assert job_process.read_installed_version() == VERSION


def test_two_starters_take_turns_and_one_is_revoked_alone(attic, tmp_path, monkeypatch):
    (attic.home / "hold").touch()
    ports = reserve_port(), reserve_port()
    keys = Key(), Key()

    async def serve():
        open_command(ports[0], keys[0], "one")
        first = attic.join(ports[0], "--key", keys[0].text)
        await shown(first, "one: step 3/9, 1:00 left")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "other"))
        open_command(ports[1], keys[1], "two")
        second = attic.join(ports[1], "--key", keys[1].text)
        await shown(second, "-2, waits until one, for ")
        assert "(log: " not in second.err.read_text()
        (attic.work / "thinwire-received").mkdir()
        (attic.work / "thinwire-received/data").write_bytes(bytes(2000))
        name = pairs.clean_name(socket.gethostname())
        left = json.loads(attic.type("pairs", "--revoke", name, "--json"))
        assert [one["name"] for one in left["pairs"]] == [f"{name}-2"]
        await shown(first, "has been revoked on this machine")
        assert "one: stopped\n" in first.err.read_text()
        assert f"2 kB  {attic.work}/thinwire-received: " in first.err.read_text()
        await shown(second, "two: step 3/9")

    sockets.run(serve())


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_revoked_machine_hands_over_its_step_and_does_not_get_back_in(tmp_path):
    address = f"127.0.0.1:{reserve_port()}"
    key = Key().text
    words = [
        "start",
        *TINY,
        "--nodes=2",
        "--steps=100000",
        "--checkpoint.every=100000",
        "--out=run",
    ]
    words += [f"--address={address}", f"--listen={address}"]
    type_on = partial(pairing.type_on, tmp_path)
    with (
        type_on("office", *words, key=key) as office,
        type_on("attic", "join", address, "--stay", key=key) as attic,
    ):
        sockets.run(shown(attic, "start run: step ", 200))
        (file,) = pairing.locate_pairs(tmp_path, "office").glob("*.json")
        secret = json.loads(file.read_text())["secret"]
        with type_on("office", "pairs", "--revoke", "attic") as revoking:
            assert "dismisses it now" in revoking.communicate(30)[0]
        assert attic.wait(100) == 2
        assert "runs/run-joined: the checkpoints of an unfinished run" in attic.err.read_text()
        step = int(re.search(r"revoked; step (\d+) is kept\.", office.err.read_text())[1])
        with type_on("attic", "join", address, key=key) as again:
            assert again.wait(100) == 2
            assert "office has revoked the pair" in again.err.read_text()
        screens = [file.read_text() for one in (office, attic) for file in (one.out, one.err)]
    assert not (tmp_path / "attic/work/thinwire-work/runs/run-joined/backup").exists()
    contents = [path.read_bytes() for path in tmp_path.glob("*/work/**/*") if path.is_file()]
    assert secret not in "".join(screens)
    assert not any(secret.encode() in content for content in contents)
    folder = tmp_path / "office/work/run"
    assert reachable.find_reachable_step(folder, StoredRun(folder).read_config(), set()) == step > 0


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_yes_during_the_first_run_lets_a_later_command_without_a_terminal_use_the_pair(tmp_path):
    address = f"127.0.0.1:{reserve_port()}"
    key = Key().text
    words = ["start", *TINY, f"--address={address}", f"--listen={address}"]
    variables = {"XDG_CONFIG_HOME": str(tmp_path / "office/config"), "THINWIRE_KEY": key}
    with (
        Terminal("office") as screen,
        forks.Fork(screen.command(*words, "--steps=100000"), tmp_path, variables) as first,
        pairing.type_on(tmp_path, "attic", "join", address, "--stay", key=key),
    ):
        screen.shows("may attic also get the data of all later runs? [y/n]")
        screen.shows("confirm attic? [y/n]  step ", seconds=200)
        screen.types("y")
        screen.shows("attic gets the data of later runs")
        first.send_signal(signal.SIGINT)
        assert first.wait(60) == 130
        with pairing.type_on(tmp_path, "office", *words, "--steps=2") as later:
            assert later.wait(200) == 0
            assert key not in later.err.read_text()


def wake(port, attic):
    """Be a command that is loading until the machine has begun to load too; returns its port."""
    listener = sockets.listening("127.0.0.1", [port])
    with waking.wake_pairs(listener, pairs.list_staying(), {}):
        wait_until(lambda: "waits" in attic.read_logs())
    return listener


def wait_until(is_true):
    end = time.monotonic() + 30
    while not is_true():
        assert time.monotonic() < end
        time.sleep(0.01)


def test_a_woken_machine_gives_the_job_to_the_process_that_has_been_loading(attic):
    port, _, process = pair(attic)
    attic.list_logs()[0].unlink()
    key = Key()
    with wake(port, attic) as listener:
        assert "two" not in process.err.read_text()

        async def serve():
            invitation = reception.Invitation(key, "two", {"listen": str(port)})
            reception.Reception(invitation, pairs.list_staying()).open(
                TLSServer(listener, key, print)
            )
            await shown(process, "two: done")

        sockets.run(serve())
    assert attic.read_logs().splitlines()[:2] == ["waits", key.text]
    assert len(attic.list_logs()) == 1


def test_a_woken_machine_leaves_nothing_of_a_command_that_has_ended_early(attic):
    port, _, process = pair(attic)
    attic.list_logs()[0].unlink()
    before = process.err.read_text()
    wake(port, attic).close()
    wait_until(lambda: not attic.list_logs())
    assert process.err.read_text() == before


def test_a_command_that_is_loading_refuses_no_key(attic):
    port, key, _ = pair(attic)
    question = exchange.Question("id", "laptop", "127.0.0.1")
    with (
        sockets.listening("127.0.0.1", [port]) as listener,
        waking.wake_pairs(listener, pairs.list_staying(), {}),
        pytest.raises(ConnectionError) as error,
    ):
        sockets.run(exchange.ask(("127.0.0.1", port), key, question, ""))
    assert not isinstance(error.value, WrongKey)  # which would end a machine that waits to resume
