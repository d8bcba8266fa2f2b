"""Worker processes that are copies of the one that starts them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="forks on Linux alone")

BEGIN = """
import os, signal, sys, time
from pathlib import Path
from thinwire.app.launch.local import processes
processes.preload_modules(["numpy"])
import torch
drawn = torch.rand(1)
def start(run, stderr=None, others=()):
    return processes.start_worker(["--version"], run, stderr, others)
"""


def run(tmp_path: Path, code: str) -> str:
    """What a process prints that begins like the one that starts workers, and can be forked."""
    words = [sys.executable, "-c", BEGIN + code]
    return subprocess.run(
        words, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=60, check=True
    ).stdout


@pytest.mark.long
def test_a_copy_begins_as_a_process_does(tmp_path: Path) -> None:
    code = """
def work():
    print(torch.equal(torch.rand(1), drawn), signal.getsignal(signal.SIGTERM))
    return 3
signal.signal(signal.SIGTERM, lambda *_: None)
print(type(one := start(work)).__name__, one.wait(20), one.stdin.closed)
"""
    assert run(tmp_path, code) == "True 0\nForkedProcess 3 False\n"


@pytest.mark.long
def test_a_quiet_copy_keeps_its_errors_in_a_file(tmp_path: Path) -> None:
    code = """
def work():
    print("nobody reads this")
    raise KeyError("lost")
print(start(work, Path("errors")).wait(20))
"""
    assert run(tmp_path, code) == "1\n"
    assert (tmp_path / "errors").read_text().endswith("KeyError: 'lost'\n")


@pytest.mark.long
def test_copies_end_by_signals_and_with_their_stdin(tmp_path: Path) -> None:
    code = """
def read():
    return 4 + len(os.read(0, 1))
def sleep():
    time.sleep(60)
first = start(read)
second = start(sleep, others=[first.stdin])
first.stdin.close()  # the only one that there is
print(first.wait(20), second.poll())
second.terminate()
print(second.wait(20))
third = start(sleep)
third.kill()
print(third.wait(20))
"""
    assert run(tmp_path, code) == "4 None\n-15\n-9\n"


@pytest.mark.long
def test_a_copy_stands_by_until_it_is_told_or_left(tmp_path: Path) -> None:
    code = """
def work():
    processes.preload_and_wait(["colorsys"])
    return 3 if "colorsys" in sys.modules else 4
told = start(work)
left = start(work, others=[told.stdin])
left.stdin.close()
print(left.wait(20), told.poll())
os.write(told.stdin.fileno(), bytes(1))
print(told.wait(20))
"""
    assert run(tmp_path, code) == "1 None\n3\n"


@pytest.mark.long
def test_a_crash_in_a_fork_is_named_as_one(tmp_path: Path) -> None:
    code = """
try:
    processes.run_in_fork(lambda: os.kill(os.getpid(), signal.SIGKILL))
except ValueError as error:
    print(error)
"""
    assert run(tmp_path, code) == "the process that prepares the run has crashed (Killed)\n"
