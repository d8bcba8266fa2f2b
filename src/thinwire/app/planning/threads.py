"""How many threads a rank computes with.

torch's threads spin while they wait for each other, so more of them than there are idle cores make
a step many times slower.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from pathlib import Path

import psutil

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.utils.cgroups import cpu_quotas, get_allowed_cores

_SAMPLE_S = 0.15
_IDLE_SHARE = 0.5  # of that time, for a core to count


def requested_threads(config: Config, local_world_size: int) -> int | None:
    """Return the setting, else OMP_NUM_THREADS, unless that is the 1 which torchrun sets."""
    text = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    by_torchrun = text == "1" and "TORCHELASTIC_RUN_ID" in os.environ and local_world_size > 1
    if config.threads:
        return config.threads
    if text.isdecimal() and not by_torchrun:
        return int(text) or None
    return None


def default_threads(config: Config, local_world_size: int) -> int:
    """Return what was requested, else an equal share of the cores."""
    processes = local_world_size * _stages_in_process(config)
    requested = requested_threads(config, local_world_size)
    return requested or _threads_per_process(len(get_allowed_cores()), processes)


def share_idle_cores(config: Config, local_world_size: int) -> int:
    """Return this rank's number of threads, as its share of the idle cores (collective).

    A requested number takes precedence. The cores are divided among all ranks that use them, since
    containers and namespaces of one host may look like separate machines.
    """
    cores = get_allowed_cores()
    host_id = socket.gethostname()
    # The containers of a host have their own host names, but the same boot ID.
    with contextlib.suppress(OSError):
        host_id = Path("/proc/sys/kernel/random/boot_id").read_text()
    gathered = ranks.gather_json([host_id, sorted(cores)])
    sharing = sum(
        other == host_id and not cores.isdisjoint(peer_cores) for other, peer_cores in gathered
    )
    sharing *= _stages_in_process(config)
    requested = requested_threads(config, local_world_size)
    if _threads_per_process(len(cores), sharing) == 1:  # Sampling the load would gain nothing.
        return requested or 1
    return requested or _threads_per_process(_count_idle_cores(cores), sharing)


def count_idle_threads(config: Config) -> int:
    """Return the threads of a process that has the idle cores to itself."""
    requested = requested_threads(config, 1)
    return requested or _threads_per_process(_count_idle_cores(get_allowed_cores()), 1)


def _stages_in_process(config: Config) -> int:
    """Return the number of stages that divide this process's share of the cores.

    Stages that share a process get the threads that one of them would have alone.
    """
    return config.num_stages if config.link.transport == "memory" else 1


def _threads_per_process(cores: int, processes: int) -> int:
    return max(1, int(min([cores, *cpu_quotas()])) // processes)


def _count_idle_cores(cores: set[int]) -> int:
    """Return how many of ``cores`` are idle, or all of them if the system does not report it."""
    try:
        before = _read_cpu_times(cores)
        time.sleep(_SAMPLE_S)
        busy, total = (now - then for now, then in zip(_read_cpu_times(cores), before, strict=True))
    except (OSError, ValueError):
        return len(cores)
    return int(len(cores) * (1 - busy / (total or 1)) + _IDLE_SHARE)


def _read_cpu_times(cores: set[int]) -> tuple[float, float]:
    """Return the busy seconds and the total seconds of these cores."""
    times = [spent for core, spent in enumerate(psutil.cpu_times(percpu=True)) if core in cores]
    busy = sum(spent.user + getattr(spent, "nice", 0) + spent.system for spent in times)
    return busy, busy + sum(spent.idle + getattr(spent, "iowait", 0) for spent in times)
