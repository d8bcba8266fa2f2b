"""The opening of commands: what they show first, and how often they import their libraries."""

import contextlib
import itertools
import os
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests import forks
from tests.app.tasks.pretrained import finetuning
from tests.ports import reserve_port
from thinwire.app.launch import opening
from thinwire.app.launch.agent.port import open_port
from thinwire.app.launch.job import Job
from thinwire.app.launch.local import processes
from thinwire.app.launch.machines import Machines
from thinwire.network.tls.key import Key
from thinwire.utils import running
from thinwire.utils.console import details, screen
from thinwire.utils.console.words import Detail, Status

FINETUNE = ["finetune", "base", "chats.jsonl", "--steps=1", "--arrange=none", *finetuning.ALONE]


def test_the_port_is_taken_before_the_imports_and_is_then_handed_over(monkeypatch):
    port = reserve_port()
    machines = Machines(2, is_joined=True, listen=f"127.0.0.1:{port}", paired="none")
    dialled = []

    def dial(modules):
        with socket.create_connection(("127.0.0.1", port), timeout=5):
            dialled.append(os.environ.get(running.PROGRESS_VARIABLE))

    monkeypatch.setattr(opening.processes, "preload_modules", dial)
    with opening.open_command(Job("start", machines=machines), to_stderr=True) as job:
        assert dialled
        assert all(dialled)  # Other commands can name this one by now.
        later = open_port(job)
        assert later.listener is job.port.listener
    assert later.listener.fileno() == -1


def count_refused_forks():
    refusals = 0
    for _ in range(300):
        thread = threading.Thread(target=int)
        thread.start()
        thread.join()
        refusals += not processes.can_fork()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        print(refusals, processes.can_fork())


def test_a_thread_prevents_forks_only_until_it_has_been_joined(tmp_path):
    with forks.Fork(count_refused_forks, tmp_path) as process:
        assert process.communicate(60) == ("0 False\n", "")


def test_a_log_has_passing_states_but_keeps_details_for_the_run(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(details, "_STATE", details._State())
    screen.set_verbose(False)
    log = screen.console(to_stderr=False)
    (tmp_path / "run").mkdir()
    screen.say(log, Detail("before any folder"))
    with details.log_details(tmp_path):
        screen.notify(Detail("in the scratch folder"))
        with details.log_details(tmp_path / "run"):
            screen.say(log, Status("laptop has joined"))
            screen.say_detail(log, "420 tensors in adapter", "adapter")
    assert capsys.readouterr() == ("laptop has joined\nadapter\n", "")
    lines = (tmp_path / "run/details.log").read_text().splitlines()
    assert lines == ["before any folder", "in the scratch folder", "420 tensors in adapter"]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("opening")
    finetuning.prepare(folder)
    for name in ("one", "two"):
        forks.done(*FINETUNE, f"--out={name}", cwd=folder)
    (folder / "other.jsonl").write_bytes((folder / "chats.jsonl").read_bytes())
    return folder


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        [*FINETUNE, "--out=three"],
        ["eval", "one", "two", "other.jsonl", "--base"],
        ["chat", "one", "--tokens=1"],
    ],
    ids=lambda words: words[0],
)
def test_a_command_shows_its_status_before_it_imports_torch_once(home, words):
    with start_profiled(words, home) as command:
        log, _ = command.communicate("red is warm\n", timeout=200)
    assert command.returncode == 0, log[-2000:]
    assert_imported_once(log)


@pytest.mark.long
def test_a_server_imports_torch_once(home):
    with start_profiled(["serve", "one", "--port=0"], home) as server:
        log = "".join(itertools.takewhile(lambda line: "serving " not in line, server.stdout))
        assert server.poll() is None, log[-2000:]
    assert_imported_once(log)


@pytest.mark.long
def test_both_machines_of_a_job_import_torch_once(home, monkeypatch):
    monkeypatch.setenv("THINWIRE_KEY", Key().text)
    address = f"127.0.0.1:{reserve_port()}"
    words = ["eval", "one", "--nodes=2", f"--address={address}", f"--listen={address}"]
    with (
        start_profiled(words, home) as first,
        start_profiled(["join", address], home) as second,
        ThreadPoolExecutor() as pool,
    ):
        for log, _ in pool.map(lambda x: x.communicate(timeout=200), (first, second)):
            assert_imported_once(log)
        assert (first.returncode, second.returncode) == (0, 0)


@contextlib.contextmanager
def start_profiled(words, folder):
    """Yield the process of a command whose output lists its imports."""
    # Without these, numpy starts a thread for each core, as it does for a user.
    environment = {name: x for name, x in os.environ.items() if not name.endswith("_NUM_THREADS")}
    with subprocess.Popen(
        [sys.executable, "-m", "thinwire", *words],
        cwd=folder,
        env=environment | {"PYTHONPROFILEIMPORTTIME": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


def assert_imported_once(log):
    # Python lists only the modules of import statements, so these stand for their packages.
    modules = ["torch.utils.data", "transformers.utils.import_utils"]
    assert re.findall(rf"^import time:.*\| +({'|'.join(modules)})$", log, re.MULTILINE) == modules
    assert log.index("] loading torch …") < log.index(" torch.")
