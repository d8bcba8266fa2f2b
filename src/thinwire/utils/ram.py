"""The RAM of this machine and of this process."""

from __future__ import annotations

import contextlib
import ctypes
import re
import sys
from pathlib import Path

import psutil

from thinwire.utils.cgroups import memory_limits, oom_kill_files

_VMSTAT = Path("/proc/vmstat")
# These are the names of glibc's malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_MMAP_MAX = -4
_NEVER = -1
_LARGE_BYTES = 32 << 20  # By itself, glibc keeps no larger block on the heap.


def physical_memory() -> int | None:
    """Return the bytes of RAM within a container's limit, or None if they are unknown."""
    sizes = [limit for limit, _ in memory_limits()]
    with contextlib.suppress(OSError):
        sizes.append(psutil.virtual_memory().total)
    return min(sizes, default=None)


def available_memory() -> int | None:
    """Return the bytes of RAM that processes can still allocate, or None if they are unknown."""
    sizes = [limit - used for limit, used in memory_limits()]
    with contextlib.suppress(OSError):
        sizes.append(psutil.virtual_memory().available)
    if sys.platform == "linux":  # where ulimit -d and -v limit each process
        own = psutil.Process()
        held = own.memory_info()
        for kind, used in ((psutil.RLIMIT_DATA, held.data), (psutil.RLIMIT_AS, held.vms)):
            sizes += [limit - used] if (limit := own.rlimit(kind)[0]) > 0 else []
    return min(sizes, default=None)


def count_oom_kills() -> int:
    """Return a number that rises whenever Linux kills a process for lack of RAM; elsewhere 0."""
    count = 0
    for path in (_VMSTAT, *oom_kill_files()):
        with contextlib.suppress(OSError):
            count += sum(map(int, re.findall(rb"(?m)^oom_kill (\d+)$", path.read_bytes())))
    return count


def resident_memory() -> tuple[int, int]:
    """Bytes of RAM that this process holds, and has held at most; 0 if unknown."""
    with contextlib.suppress(OSError, IndexError, psutil.Error):
        held = psutil.Process().memory_info()
        if sys.platform == "win32":  # psutil knows the peak only here
            peak = held.peak_wset
        elif sys.platform == "linux":  # getrusage would count the peak of the starting process
            status = Path("/proc/self/status").read_bytes()
            peak = 1024 * int(re.findall(rb"VmHWM:\s+(\d+) kB", status)[0])
        else:
            import resource

            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # in bytes on macOS
        return held.rss, peak
    return 0, 0


def keep_heap(even_large: bool = False) -> bool:
    """Make the C library keep freed memory for reuse, and return whether it does.

    Otherwise each tensor may come from the system again, and its page faults cost up to three times
    as much as an operation on it. Large blocks would fragment the heap, so they are still returned
    unless ``even_large`` is set.
    """
    with contextlib.suppress(OSError, AttributeError, TypeError):
        mallopt = ctypes.CDLL(None).mallopt
        setting = (_M_MMAP_MAX, 0) if even_large else (_M_MMAP_THRESHOLD, _LARGE_BYTES)
        return bool(mallopt(*setting)) and bool(mallopt(_M_TRIM_THRESHOLD, _NEVER))
    return False


def give_back_heap() -> None:
    """Return the freed memory to the system."""
    with contextlib.suppress(OSError, AttributeError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)
