"""The same line typed on two machines: what each says until all are there, and how it ends."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import thinwire
from tests.app import pooled_runs as runs
from tests.app.launch.hosts import Host, add_network, hosts
from tests.distributed.pool import Pool
from tests.forks import command
from thinwire.app.launch.agent import versions

LINE = ("train", "run.toml", "--address", "office")
TINY = """
out = "run"
threads = 1
[train]
quick = true
steps = 4
[model]
dim = 32
context = 32
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    with hosts(tmp_path_factory.mktemp("machines"), "office", "cloud") as made:
        for host in made:
            (host.folder / "run.toml").write_text(TINY)
        yield made


@pytest.fixture
def office(machines: list[Host]) -> Iterator[Host]:
    yield machines[0]
    machines[0].end()


@pytest.fixture
def cloud(machines: list[Host]) -> Iterator[Host]:
    yield machines[1]
    machines[1].end()


def ended(*hosts: Host, code: int) -> list[str]:
    """The last line of each, which ends within seconds, though it imports torch meanwhile."""
    for host in hosts:
        assert host.started[-1].wait(60) == code, host.shown
    return [host.shown.splitlines()[-1] for host in hosts]


@pytest.mark.long
def test_a_mistake_on_either_machine_ends_both_with_a_line(office: Host, cloud: Host) -> None:
    missing = "can't read the config file away.toml: No such file or directory"
    for one, other in ((office, cloud), (cloud, office)):
        other.start(*LINE)
        other.shows("ype there: thinwire train run.toml --address office")
        one.start("train", "away.toml", "--address", "office")
        first, second = ended(one, other, code=2)
        assert first == f"thinwire: error: {missing}"
        assert second == f"thinwire: error: {one.name}: {missing}"


def other_code() -> int:
    edited = versions.identify_own()._replace(digest="e" * 64)
    versions.identify_own = lambda: edited
    return command(LINE)


@pytest.mark.long
def test_other_code_is_refused_on_both(office: Host, cloud: Host) -> None:
    cloud.start(*LINE)
    office.run(other_code)
    for line in ended(office, cloud, code=2):
        assert line.startswith(f"thinwire: error: thinwire is {thinwire.__version__}-eeeeeeee+")
        assert line.endswith(" on cloud; install the same commit on all machines")


@pytest.mark.long
def test_a_port_that_does_not_answer_is_told_on_both(office: Host, cloud: Host) -> None:
    words = "train", "run.toml", "--address", office.port.address
    with add_network(office):
        office.start(*words, "--link.interface=inner")
        cloud.start(*words)
        lines = ended(office, cloud, code=2)
    for line in lines:
        assert line.startswith("thinwire: error: cloud can't reach office at 10.214.0.1 port ")
        assert " of office for 10.213.0.2" in line


@pytest.mark.long
def test_a_wrong_address_is_told_where_it_was_typed(office: Host, cloud: Host) -> None:
    office.start(*LINE)
    cloud.start("train", "run.toml", "--address", "10.215.0.9")
    cloud.shows(
        "thinwire: waiting for 10.215.0.9: no answer from its port 29500 (network is unreachable)"
    )
    cloud.start("train", "run.toml", "--address", "offic")
    cloud.shows("--address offic: this machine knows no such name; write the IP address")
    office.shows("thinwire: office waits for 1 more machine; type there: ")


@pytest.mark.long
def test_another_command_at_the_port_is_told_in_one_line(office: Host, cloud: Host) -> None:
    office.start("start", "run.toml", "--out=other")
    office.shows("thinwire join")
    # A new process, since torch reads its log level when it is imported.
    cloud.run(partial(os.execv, sys.executable, [sys.executable, "-m", "thinwire", *LINE]))
    ended(cloud, code=2)
    fault = "what answers at office port 29500 is not the same command"
    assert cloud.shown == f"thinwire: error: {fault}; name another port\n"


@pytest.mark.long
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_the_first_machine_says_why_the_other_has_ended(
    office: Host, cloud: Host, signum: int
) -> None:
    slow = f"--out=run-{signum}", "--steps=500", "--link.latency=200ms", "--link.rate=10mbit"
    _, second = (host.start(*LINE, *slow) for host in (office, cloud))
    metrics = office.folder / f"run-{signum}/metrics.jsonl"
    while not (metrics.exists() and '"loss"' in metrics.read_text()):
        assert second.poll() is None, cloud.shown
        time.sleep(0.05)
    second.send_signal(signum)
    if signum == signal.SIGKILL:
        (line,) = ended(office, code=1)
        assert line.startswith("thinwire: error: cloud: it was ended, or its network is down")
        return
    for line in ended(office, cloud, code=130):
        assert line.endswith(f"thinwire train --resume run-{signum} --address office")
    assert "cloud (rank 1) stops the run, since it has received SIGTERM" in office.shown


def test_a_signal_ends_one_that_waits_and_the_other_waits_on(office: Host, cloud: Host) -> None:
    three = (*LINE, "--machines", "3")
    processes = office.start(*three), cloud.start(*three)
    for host in (office, cloud):
        host.shows("office and cloud wait for 1 more machine")
    began = time.monotonic()
    processes[1].send_signal(signal.SIGINT)
    assert processes[1].wait(10) == 130
    assert time.monotonic() < began + 5  # also on busy cores
    office.shows("office waits for 2 more machines")


@pytest.mark.long
@pytest.mark.timeout(300)  # torch is imported in four processes, which may share two busy cores
def test_the_two_lines_train_as_one_machine_does(
    office: Host, cloud: Host, pool: Pool, tmp_path: Path
) -> None:
    cloud.start(*LINE)
    cloud.shows("nothing listens at its port 29500 yet")
    office.start(*LINE)
    for host in (office, cloud):
        assert host.started[-1].wait(200) == 0, host.shown
    assert "validation loss" in office.started[-1].out.read_text()
    assert cloud.started[-1].out.read_text() == ""
    assert "the output is on office" in cloud.shown
    words = [str(office.folder / "run.toml"), "--link.rate=none"]
    pool.run(runs.run, words, str(tmp_path / "alone"), world_size=2)
    here, alone = (
        json.loads((folder / "summary.json").read_text())
        for folder in (office.folder / "run", tmp_path / "alone")
    )
    for name in ("train_loss", "val_loss", "val_loss_codec"):
        assert here[name] == alone[name]
    assert (cloud.folder / "run" / "rank-1").is_dir()
