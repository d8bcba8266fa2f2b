"""The sockets at which each way to start a run listens: none without a key is open to the network.

Each command runs in a network namespace of its own, and nothing connects to its ports.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Container, Iterator
from pathlib import Path

import pytest

from tests.app.launch.hosts import Host, add_network, hosts
from tests.app.launch.test_finetune import write_chats
from tests.forks import Fork
from tests.models import saved
from thinwire.network.tls.key import Key
from thinwire.pipeline.single_process import process_group

LOOPBACK = "127.0.0.1"
TINY = "--quick --model.layers 2 --model.dim 16 --model.context 16 --steps 2 --threads 1"
FINETUNE = "finetune base chats.jsonl --steps 2 --train.examples 0"
KEY = {"THINWIRE_KEY": Key().text}
#: The ports with a key, which are meant to be open.
KEYED = range(29500, 29511)
STUDY = """
seeds = 1
[settings]
train = { quick = true, steps = 2 }
model = { layers = 2, dim = 16, context = 16 }
[[plan]]
name = "float32"
forward = "raw"
"""
SCRIPT = """
import subprocess, sys, torch, torch.distributed as dist

dist.init_process_group("gloo")
dist.all_reduce(torch.ones(1), group=dist.new_group(backend="gloo"))
child = "import time, torch.distributed as dist; "
child += "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1); "
subprocess.run([sys.executable, "-c", child + "time.sleep(0.5)"], check=True)
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    with hosts(tmp_path_factory.mktemp("machines"), "office", "cloud") as made:
        yield made


@pytest.fixture
def machines(pair: list[Host], monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Host]]:
    """Two machines whose names stand for their addresses in the network, also on themselves."""
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    for host in pair:
        write_names(host, {other.name: other.port.address for other in pair})
    yield pair
    for host in pair:
        host.end()


@pytest.fixture
def office(machines: list[Host]) -> Host:
    """The first machine, with a model, chats and runs to use."""
    host = machines[0]
    if not (host.folder / "base").exists():
        saved.save(host.folder / "base")
        (host.folder / "base/chat_template.jinja").write_text(saved.TEMPLATE.replace("\n", " "))
        write_chats(host.folder / "chats.jsonl", 40, 20)
        (host.folder / "study.toml").write_text(STUDY)
        (host.folder / "own.py").write_text(SCRIPT)
        for line in (f"{FINETUNE} --out chat", f"train {TINY} --forward int4 --out gpt"):
            assert host.start(*line.split()).wait(200) == 0, host.shown
    return host


def write_names(host: Host, addresses: dict[str, str]) -> None:
    lines = [f"{address} {name}\n" for name, address in addresses.items()]
    host.folder.with_name(f"{host.name}.hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))


def list_listeners(host: Host, process: Fork) -> set[tuple[str, int]]:
    """Return the TCP sockets that listen in the namespace of a process, once it is on ``host``."""
    listeners = set()
    with contextlib.suppress(OSError):  # It has just ended.
        if not Path(f"/proc/{process.pid}/ns/net").samefile(f"/run/netns/{host.port.namespace}"):
            return set()
        for table in Path(f"/proc/{process.pid}/net").glob("tcp*"):
            for _, local, _, state, *_ in map(str.split, table.read_text().splitlines()[1:]):
                if state == "0A":
                    digits, port = local.split(":")
                    words = [bytes.fromhex(digits[k : k + 8]) for k in range(0, len(digits), 8)]
                    address = ipaddress.ip_address(b"".join(word[::-1] for word in words))
                    listeners.add((str(address), int(port, 16)))
    return listeners


def watch(
    *machines: Host, keyed: Container[int] = (), until: Callable[[], bool] = lambda: False
) -> list[set[str]]:
    """Return the addresses at which each machine's last command listens, but at ``keyed`` ports."""
    seen: list[set[str]] = [set() for _ in machines]
    is_over = False
    while not is_over:
        codes = [host.started[-1].poll() for host in machines]
        assert not any(codes), [host.shown for host in machines]
        is_over = until() or None not in codes
        for host, addresses in zip(machines, seen, strict=True):
            listeners = list_listeners(host, host.started[-1])
            addresses |= {address for address, port in listeners if port not in keyed}
        time.sleep(0.005)
    return seen


@contextlib.contextmanager
def add_address(host: Host, address: str, device: str) -> Iterator[None]:
    host.port.run(f"ip address add {address}/24 dev {device}")
    try:
        yield
    finally:
        host.port.run(f"ip address delete {address}/24 dev {device}")


def test_a_group_of_one_process_listens_only_on_loopback(machines: list[Host]) -> None:
    machines[0].run(hold_group, {"GLOO_SOCKET_IFNAME": machines[0].port.device})
    assert watch(machines[0]) == [{LOOPBACK}]


def hold_group() -> None:
    before = dict(os.environ)
    with process_group():
        time.sleep(0.2)
    assert os.environ == before  # torchrun's ranks go on to join the other machines.


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "line",
    [
        f"train {TINY} --nproc 4 --parallel.data 2 --out replicas",
        f"train {TINY} --nproc 2 --parallel.tensor 2 --pipeline.stages 1 --out shards",
        f"train {TINY} --compare --out compared",
        f"{FINETUNE} --nproc 2 --link.rate 1mbit --out demo",
        f"{FINETUNE} --out arranged",
        "eval chat",
        "eval chat chats.jsonl --base",
        "generate chat one",
        "plan base chats.jsonl --nodes 2",
        f"doctor {TINY}",
        "compensate gpt --steps 2",
        "shrink base --data.path chats.jsonl --budget 0.9 --out small",
        "study study.toml",
        "check --spec 'delta(int4)'",
        "selftest",
        "bench codecs --sizes 1M --codecs int4",
    ],
)
def test_a_command_on_one_machine_listens_only_on_loopback(office: Host, line: str) -> None:
    office.start(*shlex.split(line))
    assert watch(office)[0] <= {LOOPBACK}


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_chat_listens_only_on_loopback(office: Host) -> None:
    office.run(chat)
    assert watch(office) == [{LOOPBACK}]


def chat() -> int:
    words = [sys.executable, "-m", "thinwire", "chat", "chat"]
    return subprocess.run(words, input=b"one two\n", check=False).returncode


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_server_listens_only_on_loopback(office: Host) -> None:
    server = office.start("serve", "chat")

    def is_ready() -> bool:
        return len(list_listeners(office, server)) >= 3  # Its two own ports precede the worker's.

    assert watch(office, until=is_ready) == [{LOOPBACK}]


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("line", [f"{FINETUNE} --out joined", "start own.py"])
def test_machines_that_join_open_only_ports_with_a_key(
    office: Host, machines: list[Host], line: str
) -> None:
    ports = f"--link.ports={KEYED[0]}-{KEYED[-1]}"
    office.start(*line.split(), "--nodes=2", ports, env=KEY)
    machines[1].start("join", "office", "--allow-code", ports, env=KEY)
    assert all(addresses <= {LOOPBACK} for addresses in watch(*machines, keyed=KEYED))


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("is_debian", [False, True])
def test_machines_at_an_address_listen_only_there(machines: list[Host], is_debian: bool) -> None:
    office, cloud = machines
    with contextlib.ExitStack() as stack:
        stack.enter_context(add_network(cloud))
        if is_debian:
            write_names(office, {"office": "127.0.1.1"})
        else:
            stack.enter_context(add_network(office))
        line = f"train {TINY} --address office --nproc 2 --parallel.data 2 --out run-{is_debian}"
        for host in machines:  # The variable is meant for other programs.
            host.start(*line.split(), env={"GLOO_SOCKET_IFNAME": "inner"})
        assert watch(*machines) == [{host.port.address} for host in machines]


@pytest.mark.long
def test_a_name_that_does_not_tell_the_address_is_refused(machines: list[Host]) -> None:
    office = machines[0]
    write_names(office, {"office": "127.0.1.1"})
    with add_network(office):
        assert office.start("train", *TINY.split(), "--address=office").wait(100) == 2
    assert all(address in office.shown for address in (office.port.address, "10.214.0.1"))


@pytest.mark.long
def test_an_address_at_which_gloo_cannot_listen_is_refused(machines: list[Host]) -> None:
    with add_address(machines[0], "10.213.0.9", machines[0].port.device):
        for host in machines:
            host.start("train", *TINY.split(), "--address=10.213.0.9")
        for host in machines:
            assert host.started[-1].wait(100) == 2, host.shown
            assert "gloo can't listen at 10.213.0.9" in host.shown
