"""The limits that Linux's control groups put on this process, as in a container."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

_ROOT, _OWN = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's groups and of those above them, in both versions."""
    with contextlib.suppress(OSError, ValueError):
        for line in _OWN.read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                own = Path(name.lstrip("/"))
                yield from (_ROOT / controllers / group for group in (own, *own.parents))


def _words(folder: Path, *names: str) -> list[str]:
    """Return the words in those of the files that exist."""
    paths = (folder / name for name in names)
    return [word for path in paths if path.exists() for word in path.read_text().split()]


def memory_limits() -> Iterator[tuple[int, int]]:
    """Yield the bytes of each memory limit, and how many of them are in use beside files."""
    for folder in _groups("memory"):
        with contextlib.suppress(OSError, ValueError, KeyError):  # as for a group without a limit
            (limit,) = _words(folder, "memory.max", "memory.limit_in_bytes")
            words = _words(folder, "memory.stat")
            used = dict(zip(words[::2], words[1::2], strict=True))
            yield int(limit), int(used.get("anon") or used["total_rss"])


def oom_kill_files() -> Iterator[Path]:
    """Yield the files that may count the processes which a group has lost for lack of memory."""
    for folder in _groups("memory"):
        yield from (folder / "memory.events", folder / "memory.oom_control")


def cpu_quotas() -> Iterator[float]:
    """Yield the number of cores that each CPU quota allows."""
    for folder in _groups("cpu"):
        with contextlib.suppress(OSError, ValueError):  # as for a group without a quota
            quota, period = map(
                int, _words(folder, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
            )
            if quota > 0:
                yield quota / period


def count_usable_cores() -> float:
    """Return the cores that this process may use, within the quota of a container."""
    return min([len(get_allowed_cores()), *cpu_quotas()])


def get_allowed_cores() -> set[int]:
    """Return the numbers of the cores on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return os.sched_getaffinity(0)
    return set(range(os.cpu_count() or 1))


def read_load_average() -> float:
    """Return the load average of the last minute; 0 if the system has none."""
    return os.getloadavg()[0] if hasattr(os, "getloadavg") else 0.0
