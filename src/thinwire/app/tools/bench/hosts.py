"""Hosts on a shaped network, each with a process that executes commands: lines of JSON.

One process imports torch and then forks those of the hosts, since the imports take seconds.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from thinwire.app.tools.bench.pipeline import shaped
from thinwire.app.tools.bench.pipeline.shaped import Port, ShapedNetwork

_PORT = 29613
_BURST_S = 4e-4  # token bucket size, in seconds at the full rate; less slows down fast links
_MIN_BURST = 5000
#: The seconds for which a host waits for another one.
TIMEOUT_S = 1800.0

#: Shows a line of progress; True: it stays.
Say = Callable[[str, bool], None]


class Ranks:
    """The processes of all hosts, which execute the same commands at the same time."""

    def __init__(self, channels: Sequence[socket.socket]) -> None:
        self._channels = channels
        self._readers = [channel.makefile("rb") for channel in channels]

    def tell(self, **order: Any) -> list[Any]:
        """Send a command to all processes; returns their answers. Raises RuntimeError if one
        ends."""
        for channel in self._channels:
            with contextlib.suppress(ConnectionError):  # reported below
                channel.sendall(f"{json.dumps(order)}\n".encode())
        answers = []
        for number, reader in enumerate(self._readers):
            line = b""
            with contextlib.suppress(ConnectionError):
                line = reader.readline()
            if not line:
                raise RuntimeError(f"the process of host {number} has ended")
            answers.append(json.loads(line))
        return answers

    def close(self) -> None:
        """Close the channels, which ends the processes that wait for a command."""
        for reader, channel in zip(self._readers, self._channels, strict=True):
            reader.close()
            channel.close()


@contextlib.contextmanager
def start_hosts(
    module: str, count: int, settings: dict[str, Any], rate: float, latency: float, busy: int
) -> Iterator[tuple[ShapedNetwork, Ranks]]:
    """Start ``module``, which calls ``serve``, on ``count`` hosts, and ``busy`` processes that
    spin."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(shaped.shaped_network(count, rate, pick_burst(rate), latency))
        channels, far_ends = zip(*(socket.socketpair() for _ in range(count)), strict=True)
        ranks = stack.enter_context(contextlib.closing(Ranks(channels)))
        options: dict[str, Any] = {
            "stdin": subprocess.DEVNULL,
            "env": {"TORCH_CPP_LOG_LEVEL": "ERROR"},  # hosts here have no names
        }
        files = [end.fileno() for end in far_ends]
        parent = stack.enter_context(
            shaped.python(["-m", module, *map(str, files)], pass_fds=files, **options)
        )
        stack.callback(os.killpg, parent.pid, signal.SIGKILL)
        for end in far_ends:
            end.close()
        ranks.tell(hosts=[vars(host) for host in network.hosts], settings=settings)
        for _ in range(busy):
            stack.enter_context(shaped.python(["-c", "while True: pass"], **options))
        yield network, ranks


def limit(ports: Sequence[Port], rate: float) -> None:
    """Shape what these ports send to ``rate`` bit/s."""
    for port in ports:
        shaped.shape(port, rate, pick_burst(rate))


def pick_burst(rate: float) -> str:
    """Return the size of the token bucket for ``rate`` bit/s."""
    return f"{max(_MIN_BURST, rate * _BURST_S / 8):.0f}"


def serve(make_host: Callable[..., Any]) -> None:
    """Fork a process for each channel on the command line, and wait for them.

    Each executes commands by ``do_…`` of ``make_host(rank, **settings)``, until its channel closes.
    """
    channels = [socket.socket(fileno=int(word)) for word in sys.argv[1:]]
    for rank, channel in enumerate(channels):
        if os.fork() == 0:
            for later in channels[rank + 1 :]:
                later.close()
            try:
                _serve_host(make_host, rank, channel)
            except BaseException:  # noqa: BLE001  A child must not return into this loop.
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        channel.close()  # so that it ends with its process
    for _ in channels:
        os.wait()


def _serve_host(make_host: Callable[..., Any], rank: int, channel: socket.socket) -> None:
    import torch
    import torch.distributed as dist

    orders = map(json.loads, channel.makefile("rb"))
    setup = next(orders)
    hosts = [Port(**host) for host in setup["hosts"]]
    shaped.enter(hosts[rank].namespace)
    os.environ["GLOO_SOCKET_IFNAME"] = hosts[rank].device
    torch.set_num_threads(1)
    timeout = datetime.timedelta(seconds=TIMEOUT_S)
    dist.init_process_group("gloo", f"tcp://{hosts[0].address}:{_PORT}", timeout, len(hosts), rank)
    host = make_host(rank, **setup["settings"])
    channel.sendall(b"{}\n")
    for order in orders:
        answer = getattr(host, f"do_{order.pop('do')}")(**order)
        channel.sendall(f"{json.dumps(answer)}\n".encode())
