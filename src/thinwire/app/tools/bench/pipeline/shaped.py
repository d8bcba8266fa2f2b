"""Hosts on a shaped network: network namespaces, with a token bucket in each direction.

Two hosts are joined by a cable, more by a switch: a bridge in its own namespace with a cable to
each host. A cable is a veth pair with a token bucket filter (tbf) at each end. With a latency it is
a pair of TAP devices instead, between which this process forwards packets after the delay, since
many kernels lack netem. The buckets hold little more than a packet: after each pause, a full bucket
passes at once, unlike on a physical link.

Needs root, ``ip`` and ``tc``; ``why_not`` says what is missing. ``enclose`` runs a command in its
own namespaces, where any user is root, and which disappear with the command however it ends.
Without it everything is removed at the end, after a failure and on Ctrl-C, and with
``heed_signals`` on SIGTERM and SIGHUP.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import select
import shlex
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

PORT = 29611
PLAIN_BYTES = 3 << 20  # or the bytes that the link carries in _PLAIN_S
_PLAIN_S, _MIN_PLAIN_BYTES = 0.4, 200_000
_ENDING_S = 10
_TUN = "/dev/net/tun"


@dataclass(frozen=True)
class Port:
    """A network device in a namespace, and its address, if any."""

    namespace: str
    device: str
    address: str = ""

    def run(self, command: str) -> None:
        """Run a command in the namespace."""
        run(f"ip netns exec {self.namespace} {command}")


def why_not() -> str | None:
    """Return why this machine can't shape a link; None if it can."""
    if os.geteuid() != 0:
        return "root is needed to make network namespaces"
    missing = [tool for tool in ("ip", "tc") if shutil.which(tool) is None]
    if missing:
        return f"{' and '.join(missing)} not found (Debian, Ubuntu: apt install iproute2)"
    name = f"tw-probe-{os.getpid()}"
    process = subprocess.run(
        ["ip", "netns", "add", name], check=False, capture_output=True, text=True
    )
    if process.returncode:
        return f"ip netns add: {process.stderr.strip()}"
    subprocess.run(["ip", "netns", "del", name], check=False)
    return None


def why_no_latency() -> str | None:
    """Return why this process can't delay packets; None if it can."""
    try:
        os.close(os.open(_TUN, os.O_RDWR))
    except OSError as error:
        return f"{_TUN}: {error.strerror}"
    return None


def heed_signals() -> None:
    """Turn SIGTERM and SIGHUP into an exception, so that namespaces are removed."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(143))


def enclose(arguments: Sequence[str]) -> int:
    """Run ``thinwire`` with these arguments in its own namespaces; returns its exit code.

    Network, mounts and processes end with it. Raises RuntimeError with the system's message if the
    namespaces can't be created.
    """
    if shutil.which("unshare") is None:
        raise RuntimeError("unshare not found (Debian, Ubuntu: apt install util-linux)")
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if os.geteuid() != 0:
        unshare += ["--user", "--map-root-user"]
    trial = subprocess.run([*unshare, "true"], check=False, capture_output=True, text=True)
    if trial.returncode:
        raise RuntimeError(trial.stderr.strip())
    command = [*unshare, sys.executable, "-m", "thinwire", *arguments]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    # its stdin closes when this process is gone, however that ends
    process = subprocess.Popen(command, stdin=subprocess.PIPE, env=env)
    try:
        while True:
            try:
                return process.wait()
            except KeyboardInterrupt:  # a terminal tells both
                process.wait(_ENDING_S)
                raise
    finally:
        process.kill()
        process.wait()


def settle() -> None:
    """Prepare a process started by ``enclose``: mount a place for namespaces, and exit with its
    parent."""
    threading.Thread(target=_exit_with_stdin, daemon=True).start()
    run("mount -t tmpfs none /run")
    Path("/run/netns").mkdir()


def _exit_with_stdin() -> None:
    while os.read(0, 1):
        pass
    os._exit(1)


def run(command: str) -> None:
    """Run a command; raises RuntimeError with its stderr if it fails."""
    process = subprocess.run(
        shlex.split(command), check=False, capture_output=True, text=True, timeout=20
    )
    if process.returncode:
        raise RuntimeError(f"{command}: {process.stderr.strip()}")


@dataclass(frozen=True)
class ShapedNetwork:
    """Hosts, the two ends of each cable, and the relay that delays packets, if any."""

    hosts: list[Port]
    cables: list[tuple[Port, Port]]
    relay: Relay | None

    def reshape(self, rate: float, burst: str, latency: float) -> None:
        """Change the bandwidth of all cables, and their latency if they were made with one."""
        for cable in self.cables:
            for port in cable:
                shape(port, rate, burst)
        if self.relay is not None:
            self.relay.latency = latency / min(len(self.cables), 2)


@contextlib.contextmanager
def shaped_hosts(count: int, rate: float, burst: str, latency: float = 0.0) -> Iterator[list[Port]]:
    """Create hosts that each send and receive ``rate`` bit/s, with ``latency`` seconds between
    them."""
    with shaped_network(count, rate, burst, latency) as network:
        yield network.hosts


@contextlib.contextmanager
def shaped_network(count: int, rate: float, burst: str, latency: float) -> Iterator[ShapedNetwork]:
    """Like ``shaped_hosts``, but yield the whole network, so that it can be changed."""
    with contextlib.ExitStack() as stack:
        hosts = [
            Port(stack.enter_context(_namespace(str(k))), _device("h", k), f"10.213.0.{k + 1}")
            for k in range(count)
        ]
        cables = [(hosts[0], hosts[1])]
        if count > 2:
            switch = stack.enter_context(_namespace("switch"))
            run(f"ip -n {switch} link add switch type bridge")
            run(f"ip -n {switch} link set switch up")
            cables = [(host, Port(switch, _device("p", k))) for k, host in enumerate(hosts)]
            latency /= 2  # a packet passes two cables
        relay = stack.enter_context(Relay(latency)) if latency else None
        for a, b in cables:
            if relay:
                relay.join(a, b)
            else:
                run(
                    f"ip link add {a.device} netns {a.namespace} type veth "
                    f"peer name {b.device} netns {b.namespace}"
                )
            for port in (a, b):
                _connect(port, rate, burst)
        if relay:
            relay.start()
        yield ShapedNetwork(hosts, cables, relay)


@contextlib.contextmanager
def _namespace(name: str) -> Iterator[str]:
    """Create a network namespace, and delete it with its devices at the end."""
    name = f"tw-{os.getpid()}-{name}"
    try:
        run(f"ip netns add {name}")
        yield name
    finally:
        subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)


def _device(kind: str, number: int) -> str:
    """Return a device name unique to this process, within the limit of 15 characters."""
    return f"tw{os.getpid()}{kind}{number}"


def _connect(port: Port, rate: float, burst: str) -> None:
    """Configure a port, with its address or as a port of the switch, and shape its outgoing
    traffic."""
    if port.address:
        port.run(f"ip addr add {port.address}/24 dev {port.device}")
        port.run("ip link set lo up")
        port.run("sysctl -q -w net.ipv4.tcp_congestion_control=reno")
        # after a pause a connection would restart with a few packets per round trip
        port.run("sysctl -q -w net.ipv4.tcp_slow_start_after_idle=0")
    else:
        port.run(f"ip link set {port.device} master switch")
    port.run(f"ip link set {port.device} txqueuelen 10000 up")
    shape(port, rate, burst)


def shape(port: Port, rate: float, burst: str) -> None:
    """Limit the outgoing traffic of a port to ``rate`` bit/s."""
    run(
        f"tc -n {port.namespace} qdisc replace dev {port.device} root tbf rate {rate:.0f}bit "
        f"burst {burst} latency 400ms"
    )


def enter(namespace: str) -> None:
    """Move this process, which must have a single thread, into a network namespace."""
    with Path("/run/netns", namespace).open("rb") as file:
        # os.setns is new in Python 3.12.
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"can't enter the network namespace {namespace}")


class Relay:
    """Forwards packets between pairs of TAP devices, with a delay of ``latency`` seconds.

    Packets keep their offload header (IFF_VNET_HDR), so large segments pass as on a veth pair.
    """

    def __init__(self, latency: float) -> None:
        self.latency = latency
        self._peers: dict[int, int] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Relay:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()
        for file in self._peers:
            os.close(file)

    def start(self) -> None:
        self._thread.start()

    def join(self, a: Port, b: Port) -> None:
        """Connect two ports; only before ``start``."""
        files = [os.open(_TUN, os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
        self._peers |= dict(zip(files, reversed(files), strict=True))
        for file, port in zip(files, (a, b), strict=True):
            self._make(port, file)

    @staticmethod
    def _make(port: Port, file: int) -> None:
        tap, no_info, offload_header = 0x0002, 0x1000, 0x4000
        request = struct.pack("16sH22x", port.device.encode(), tap | no_info | offload_header)
        fcntl.ioctl(file, 0x400454CA, request)  # TUNSETIFF
        fcntl.ioctl(file, 0x400454D0, 0x01 | 0x02)  # TUNSETOFFLOAD: checksums, TCP segments
        run(f"ip link set {port.device} netns {port.namespace}")

    def _run(self) -> None:
        in_flight: deque[tuple[float, int, bytes]] = deque()
        while not self._stop.is_set():
            remaining_s = in_flight[0][0] - time.monotonic() if in_flight else 0.2
            ready, _, _ = select.select(list(self._peers), [], [], max(remaining_s, 0))
            now = time.monotonic()
            for file in ready:
                with contextlib.suppress(BlockingIOError):
                    packet = os.read(file, 1 << 17)
                    in_flight.append((now + self.latency, self._peers[file], packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, target, packet = in_flight.popleft()
                with contextlib.suppress(OSError):
                    os.write(target, packet)


@contextlib.contextmanager
def python(
    arguments: Sequence[str], host: Port | None = None, **options: Any
) -> Iterator[subprocess.Popen[str]]:
    """Run a Python process, optionally on a host, until the end of the context; its stdout is a
    pipe.

    ``options`` are those of Popen, but ``env`` adds to the environment.
    """
    path = os.pathsep.join(filter(None, sys.path))
    env = {**os.environ, "PYTHONPATH": path, **options.pop("env", {})}
    prefix = []
    if host:
        prefix = ["ip", "netns", "exec", host.namespace]
        env["GLOO_SOCKET_IFNAME"] = host.device
    process = subprocess.Popen(
        [*prefix, sys.executable, *arguments],
        start_new_session=True,  # Ctrl-C is for this process, which then ends the other one.
        **{"stdout": subprocess.PIPE, "text": True, "env": env, **options},
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def plain_rate(source: Port, target: Port, rate: float = 0.0) -> float:
    """Measure the bit/s of a plain socket, after the first burst; ``rate``: the expected rate, if
    the link is fast."""
    size = max(_MIN_PLAIN_BYTES, int(_PLAIN_S * rate / 8)) if rate else PLAIN_BYTES
    code_arguments = f"{target.address!r}, {size}"
    code = f"import {__name__} as shaped; shaped._plain_{{}}({code_arguments})"
    with (
        python(["-c", code.format("receive")], target) as receiver,
        python(["-c", code.format("send")], source) as sender,
    ):
        (out, _), _ = receiver.communicate(timeout=60), sender.communicate(timeout=60)
    return float(out)


def _plain_receive(address: str, size: int) -> None:
    with socket.create_server((address, PORT)) as server:
        connection, _ = server.accept()
        with connection:
            skipped, start, count = 0, 0.0, 0
            while data := connection.recv(1 << 16):
                if skipped < size // 3:
                    skipped += len(data)
                    start = time.monotonic()
                else:
                    count += len(data)
                    end = time.monotonic()
    print(json.dumps(8 * count / (end - start)))


def _plain_send(address: str, size: int) -> None:
    for _ in range(100):
        with contextlib.suppress(ConnectionRefusedError):
            with socket.create_connection((address, PORT)) as connection:
                connection.sendall(bytes(size))
            return
        time.sleep(0.1)
