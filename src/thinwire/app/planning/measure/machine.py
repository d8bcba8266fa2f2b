"""Facts about a rank's machine: versions, cores, network settings, disk speed."""

from __future__ import annotations

import contextlib
import os
import platform
import socket
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

from thinwire.native import library
from thinwire.network import interfaces
from thinwire.utils.cgroups import read_load_average

_DISK_BYTES = 32 << 20
_TCP = {
    "slow_start_after_idle": "net/ipv4/tcp_slow_start_after_idle",
    "receive_buffers": "net/ipv4/tcp_rmem",
    "send_buffers": "net/ipv4/tcp_wmem",
    "congestion": "net/ipv4/tcp_congestion_control",
}


def describe_machine(folder: Path) -> dict[str, Any]:
    """Describe this process and its machine as JSON values; ``folder`` is where the run writes."""
    host_address = _resolve_hostname()
    return {
        "host": socket.gethostname(),
        "named": host_address,
        **_read_gloo_interface(host_address),
        "addresses": [
            f"{address} ({name}), {interfaces.classify(name, address)}"
            for name, address in interfaces.addresses()
            if not address.startswith(("fe80", "::1"))
        ],
        "tcp": {name: _read_system_file(f"/proc/sys/{path}") for name, path in _TCP.items()},
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else None,
        "threads": torch.get_num_threads(),
        "load": read_load_average(),
        "python": platform.python_version(),
        "torch": torch.__version__,
        "kernels": library.level(),
        "why_eager": library.why_missing() or None,
        "disk_mb_per_s": _measure_disk_speed(folder),
    }


def read_tcp_counters() -> tuple[int, int]:
    """Return how many TCP packets with data this machine has sent, and how many it has repeated.

    Both are zero on systems other than Linux.
    """
    counters: dict[str, str] = {}
    for name in ("snmp", "netstat"):
        with contextlib.suppress(OSError):
            lines = Path("/proc/net", name).read_text(encoding="ascii").splitlines()
            rows = [line.split() for line in lines if line.startswith("Tcp")]
            counters |= dict(zip(*rows[:2], strict=False))
    return int(counters.get("TCPOrigDataSent", 0)), int(counters.get("RetransSegs", 0))


def _resolve_hostname() -> str | None:
    """Resolve this machine's own host name."""
    with contextlib.suppress(OSError):
        return socket.gethostbyname(socket.gethostname())
    return None


def _read_gloo_interface(host_address: str | None) -> dict[str, Any]:
    """Return the address and interface at which gloo listens, and its MTU."""
    name = os.environ.get(interfaces.GLOO)
    address = interfaces.get_address(name) if name else host_address
    name = name or (address and interfaces.find_interface(address))
    mtu = _read_system_file(f"/sys/class/net/{name}/mtu") if name else None
    return {"address": address, "interface": name, "mtu": None if mtu is None else int(mtu)}


def _read_system_file(path: str) -> str | None:
    with contextlib.suppress(OSError):
        return " ".join(Path(path).read_text(encoding="ascii").split())
    return None


def _measure_disk_speed(folder: Path) -> float | None:
    """Return the MB/s at which a file is written and synced; None if none can be written."""
    existing = next(parent for parent in (folder, *folder.absolute().parents) if parent.is_dir())
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=existing) as file:
        start = time.perf_counter()
        file.write(os.urandom(1 << 20) * (_DISK_BYTES >> 20))
        file.flush()
        os.fsync(file.fileno())
        return _DISK_BYTES / 1e6 / (time.perf_counter() - start)
    return None
