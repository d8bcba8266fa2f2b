"""The number of threads among which the kernels of codecs divide a large tensor.

Bytes and values never depend on it.
"""

from __future__ import annotations

import threading

import torch

from thinwire.utils.cgroups import count_usable_cores

_MOST_THREADS = 8  # More would wait for the memory.


class _Choice(threading.local):
    threads = 0  # none: as many as torch has


_choice = _Choice()


def count_threads() -> int:
    """Return the threads for a kernel that the current thread calls; by default, torch's number."""
    return _choice.threads or torch.get_num_threads()


def use_spare_cores(device: torch.device, local_ranks: int) -> None:
    """Give the kernels that the current thread calls the cores that a stage leaves idle.

    This is for a thread that codes while the stage computes. Torch's number of threads does not
    suit it, since torchrun sets that to 1 however many cores there are.

    Args:
        device: The device on which the stage computes.
        local_ranks: The number of ranks that share this host.
    """
    if device.type == "cpu" and torch.get_num_threads() > 1:
        # The stage has the cores, and its kernels need the pool, which serves one caller at a time.
        _choice.threads = 1
        return
    spare = int(count_usable_cores()) // local_ranks - 1  # The training thread keeps one.
    _choice.threads = min(max(spare, 1), _MOST_THREADS)
