"""A key that is typed as an option does not stay in the list of processes."""

import os
import subprocess
import sys
import time

import psutil
import pytest

from tests.ports import reserve_port
from thinwire.app import cli
from thinwire.network.tls.key import Key


@pytest.mark.parametrize(
    ("line", "rest", "variables"),
    [
        ("join desk --key K --stay", "join desk --stay", {"THINWIRE_KEY": "K"}),
        ("join --key=A --key=K desk", "join desk", {"THINWIRE_KEY": "K"}),
        ("serve run --api-key K", "serve run", {"THINWIRE_API_KEY": "K"}),
        ("join desk -- --key K", "join desk -- --key K", {}),
        ("join desk --key --stay", "join desk --key --stay", {}),
        ("start own.py --key K", "start own.py --key K", {}),
    ],
)
def test_only_the_commands_own_secret_moves_to_the_environment(line, rest, variables):
    assert cli._split_secret(line.split()) == (rest.split(), variables)


@pytest.mark.long
def test_a_staying_process_has_its_key_but_not_on_its_command_line(tmp_path):
    key = Key().text
    line = [sys.executable, "-m", "thinwire", "join", f"127.0.0.1:{reserve_port()}", "--stay"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    log = tmp_path / "log"
    with log.open("w") as file:
        process = subprocess.Popen(
            [*line, "--key", key], cwd=tmp_path, env=environment, stderr=file
        )
    try:
        while "waiting for" not in log.read_text():
            assert process.poll() is None, log.read_text()
            time.sleep(0.05)
        assert psutil.Process(process.pid).cmdline() == line
        assert psutil.Process(process.pid).environ()["THINWIRE_KEY"] == key
    finally:
        process.kill()
        process.wait()
