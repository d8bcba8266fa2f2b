"""Two or more machines on this one: each a network namespace, with a host name, an ``/etc/hosts``
as Debian writes it, and a working folder of its own."""

from __future__ import annotations

import contextlib
import ctypes
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest

from tests.forks import Fork, command, with_own_cache
from thinwire.app.tools.bench.pipeline import shaped

_NET, _MOUNTS, _NAMES = 0x40000000, 0x00020000, 0x04000000
_INSIDE = (
    "mount --make-rprivate / && mount -t sysfs none /sys && "
    'hostname "$1" && mount --bind "$2" /etc/hosts'
)


@dataclass
class Host:
    """A machine; ``start`` types a line there."""

    name: str
    port: shaped.Port
    folder: Path
    started: list[Fork] = field(default_factory=list)

    def start(self, *words: str, env: dict[str, str] | None = None) -> Fork:
        """``thinwire`` with these words."""
        return self.run(partial(command, words), env)

    def run(self, run: Callable[[], int | None], env: dict[str, str] | None = None) -> Fork:
        """A process that does anything else."""
        hosts = self.folder.with_name(f"{self.name}.hosts")
        inside = partial(be_on, self.port.namespace, self.name, hosts, run)
        self.started.append(Fork(inside, self.folder, with_own_cache(self.folder) | (env or {})))
        return self.started[-1]

    def end(self) -> None:
        """End all that was started."""
        for process in self.started:
            process.end()
        self.started.clear()

    @property
    def shown(self) -> str:
        """What the last line typed has shown on stderr."""
        return self.started[-1].err.read_text()

    def shows(self, text: str, seconds: float = 60) -> None:
        """Wait until stderr has this text."""
        end = time.monotonic() + seconds
        while text not in self.shown:
            assert time.monotonic() < end, f"{self.name} shows: {self.shown}"
            time.sleep(0.05)


def be_on(namespace: str, name: str, hosts: Path, run: Callable[[], int | None]) -> int | None:
    """Do ``run`` as a process of another machine."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/run/netns", namespace).open() as network:
        if libc.setns(network.fileno(), _NET) or libc.unshare(_MOUNTS | _NAMES):
            raise OSError(ctypes.get_errno(), "can't enter a namespace")
    subprocess.run(["sh", "-c", _INSIDE, "sh", name, str(hosts)], check=True)
    return run()


@contextlib.contextmanager
def hosts(folder: Path, *names: str, known: bool = True) -> Iterator[list[Host]]:
    """Machines with these names, which they know of each other if ``known``.

    Skips the test, with the reason, where namespaces cannot be made.
    """
    if (why := shaped.why_not()) is not None:
        pytest.skip(why)
    with shaped.shaped_hosts(len(names), 1e9, "100k") as ports:
        made = [Host(name, port, folder / name) for name, port in zip(names, ports, strict=True)]
        for host in made:
            host.folder.mkdir()
            others = [f"{o.port.address} {o.name}\n" for o in made if known and o is not host]
            own = f"127.0.0.1 localhost\n127.0.1.1 {host.name}\n"
            (folder / f"{host.name}.hosts").write_text(own + "".join(others))
        try:
            yield made
        finally:
            for host in made:
                host.end()


@contextlib.contextmanager
def add_network(host: Host) -> Iterator[None]:
    """Give a machine a second interface, with the address 10.214.0.1."""
    host.port.run("ip link add inner type bridge")
    try:
        host.port.run("ip link set inner up")
        host.port.run("ip address add 10.214.0.1/24 dev inner")
        yield
    finally:
        host.port.run("ip link delete inner")
