"""Describe the machine and the time of a measurement."""

from __future__ import annotations

import datetime
import os
import platform
import sys
from typing import Any

import torch

import thinwire as tw
from thinwire.utils import devices

if sys.platform != "win32":
    import resource


def describe() -> dict[str, Any]:
    """Return the machine, the software versions and the current time, as JSON values."""
    return {
        "cpu": devices.product_name(devices.CPU),
        "cores": os.cpu_count(),
        "torch": torch.__version__,
        "python": platform.python_version(),
        "thinwire": tw.__version__,
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
    }


def page_faults() -> int:
    """Return the number of minor page faults of this process; 0 if the system doesn't count
    them."""
    if sys.platform == "win32":
        return 0
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def peak_memory() -> int | None:
    """Return the peak memory of this process in bytes; None if the system doesn't record it."""
    if sys.platform == "win32":
        return None
    unit = 1 if sys.platform == "darwin" else 1024
    return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
