"""An open port withstands strangers, and a relay keeps its limits."""

import asyncio
import contextlib
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

import thinwire
from tests import forks
from tests.app.pooled_runs import TINIEST, text_in
from tests.chaos import KEY, Cluster
from tests.ports import reserve_port
from thinwire.network.tls import dialling, server, sockets, tickets
from thinwire.network.tls.key import Key, is_weak
from thinwire.network.tls.relay import Relay
from thinwire.network.tls.sockets import exactly
from thinwire.network.tls.tickets import Reply, Ticket, Way

TOKEN = "a-token-of-this-test"


def opened(make):
    listener = sockets.listening("127.0.0.1", [0])
    return make(listener), listener.getsockname()


async def answer_to(address, ticket):
    """Return the listener's answer to a ticket, which is made from its challenge."""
    with await sockets.connect(address) as plain:
        plain.send(tickets.GREETING)
        plain.send(ticket((await exactly(plain, 17))[1:]))
        return await exactly(plain, 1)


def test_a_ticket_can_be_neither_replayed_nor_altered():
    key, ticket, seen = Key(), Ticket(Way.DIRECT, b"link", b""), []

    def signed(challenge):
        seen.append(ticket.sign(key.secret, challenge))
        return seen[-1]

    async def answers():
        _, address = opened(lambda it: server.TLSServer(it, key, lambda plain, name: plain.close()))
        ways = signed, lambda _: seen[0], lambda challenge: b"\x01" + signed(challenge)[1:]
        return [await answer_to(address, way) for way in ways]

    assert asyncio.run(answers()) == [Reply.YES, Reply.NO, Reply.NO]


def test_a_relay_keeps_its_limits():
    key = Key()

    async def pair(address, name):
        ways = (dialling.dial(address, key, name, way) for way in (Way.CALLING, Way.ANSWERING))
        return await asyncio.gather(*ways, return_exceptions=True)

    async def serve():
        relay, address = opened(lambda it: Relay(it, TOKEN, print, 1, 2, idle_s=1.0))
        with pytest.raises(dialling.WrongKey):
            await dialling.register(address, "another-token", key)
        with pytest.raises(dialling.NoRun):
            await dialling.dial(address, key, b"link", Way.DIRECT)
        with await dialling.register(address, TOKEN, key):
            with pytest.raises(OSError, match="limit of runs"):
                await dialling.register(address, TOKEN, Key())
            with pytest.raises(dialling.Busy, match="same key"):
                await dialling.register(address, TOKEN, key, Way.TRIAL)
            one, other = await pair(address, b"first")
            with one, other:
                one.send(b"bytes")
                assert await exactly(other, 5) == b"bytes"
                assert all("limit" in str(error) for error in await pair(address, b"second"))
                with pytest.raises(ConnectionResetError):
                    await asyncio.wait_for(exactly(other, 1), 10)
        await asyncio.sleep(0.3)
        with pytest.raises(dialling.RunEnded):
            await dialling.dial(address, key, b"link", Way.DIRECT)
        assert not relay.counts

    asyncio.run(serve())


@pytest.mark.long
def test_a_relay_needs_only_the_standard_library_and_serves_a_run(tmp_path):
    address = f"127.0.0.1:{reserve_port()}"
    words = [sys.executable, "-S", "-m", "thinwire", "relay", f"--address={address}"]
    alone = {"PYTHONPATH": str(Path(thinwire.__file__).parents[1])}
    with Cluster(tmp_path) as cluster:
        relay = cluster.enter_context(subprocess.Popen(words, env=alone, stderr=subprocess.PIPE))
        cluster.callback(relay.kill)
        shown = (relay.stderr.readline() + relay.stderr.readline()).decode()
        token = re.search(r"THINWIRE_RELAY_TOKEN=(\S+)", shown)[1]
        data = f"--data.path={text_in(tmp_path)}"
        words = ["start", *TINIEST, data, "--steps=2", f"--via={address}"]
        wrong = cluster.typed("wrong", *words, THINWIRE_RELAY_TOKEN=TOKEN)
        assert (wrong.wait(30), "wrong token" in wrong.err.read_text()) == (2, True)
        first = cluster.typed("first", *words, THINWIRE_RELAY_TOKEN=token)
        cluster.completes(first, cluster.typed("second", "join", address))
        assert f"thinwire join {address} --key {KEY}" in first.err.read_text()


@pytest.mark.long
def test_a_run_goes_on_beside_ten_thousand_strangers(tmp_path):
    with Cluster(tmp_path) as cluster, contextlib.ExitStack() as strangers:
        first, second = cluster.train("--steps=100000"), cluster.join()
        cluster.until(cluster.losses)
        hub, files, steps = psutil.Process(first.pid), [], len(cluster.losses())
        before = hub.num_fds(), hub.memory_info().rss
        for number in range(10_000):
            stranger = strangers.enter_context(
                socket.create_connection(("127.0.0.1", cluster.port))
            )
            with contextlib.suppress(OSError):
                stranger.send([b"", b"GET / HTTP/1.1" * 9, tickets.GREETING][number % 3])
            if number % 500 == 499:
                time.sleep(0.05)
                files.append(hub.num_fds())
                strangers.close()
        assert max(files) < before[0] + server.STRANGERS + 10
        assert hub.memory_info().rss < before[1] + 20e6
        cluster.until(lambda: len(cluster.losses()) > steps + 20)
        assert (first.poll(), second.poll()) == (None, None)


@pytest.mark.parametrize("text", ["a" * 24, "ab" * 12, "password" * 3, "qwertyuiopas" * 2])
def test_a_weak_key_is_refused(text, tmp_path):
    with forks.thinwire("start", cwd=tmp_path, more={"THINWIRE_KEY": text}) as process:
        (line,) = process.communicate(30)[1].splitlines()
        assert (process.returncode, "easy to guess" in line) == (2, True)
    assert not is_weak(KEY)


@pytest.mark.parametrize(
    "words",
    [
        ["relay", "--address=4000"],
        ["relay", "--address=::1:43100"],
        ["relay", "--address=localhost..:4000"],
        ["relay", "--address=localhost", "--listen=4000-4005"],
        ["start"],
    ],
    ids=" ".join,
)
def test_a_mistake_on_a_host_without_torch_is_one_line(words):
    alone = {"PYTHONPATH": str(Path(thinwire.__file__).parents[1])}
    line = [sys.executable, "-S", "-m", "thinwire", *words]
    done = subprocess.run(line, env=alone, capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1), done.stderr
