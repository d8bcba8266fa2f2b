"""The setting ``device`` on this machine: whether it exists and works, and what ``auto`` means.

torch is imported when a function needs it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from typing import TYPE_CHECKING

from thinwire.config.config import Config, ConfigError
from thinwire.utils.spec import nearest

if TYPE_CHECKING:
    import torch

_ACCELERATORS = ("cuda", "mps", "xpu", "hpu", "mtia")
# The trial skips Python's shutdown, in which the thread of a backward pass may abort the process.
_TRIAL = """
import os, sys
from thinwire.utils import devices
fault = devices.fault_of(sys.argv[1]) or ""
print(fault, file=sys.stderr, flush=True)
os._exit(bool(fault))
"""
_TRIAL_S = 180


def check_device_name(name: str) -> None:
    """Raise ConfigError if ``name`` is no device on any machine."""
    if not re.fullmatch(rf"cpu|auto|({'|'.join(_ACCELERATORS)})(:[0-9]{{1,3}})?", name):
        hint = nearest(name.lower().replace("gpu", "auto"), ("cpu", "auto", *_ACCELERATORS))
        raise ConfigError(f"--device: unknown device '{name}'{hint}")


def select_device(name: str, local_rank: int = 0) -> torch.device:
    """Return the device of a process; raises ConfigError if this machine has no such device."""
    from thinwire.utils import devices

    check_device_name(name)
    try:
        return devices.choose(name, local_rank)
    except ValueError as error:
        raise ConfigError(f"--device {name}: {error}") from None


def device_or_auto(name: str) -> str:
    """Return ``name`` if this machine has such a device, else ``auto``."""
    try:
        select_device(name)
    except ConfigError:
        return "auto"
    return name


def probe_device(name: str) -> None:
    """Raise ConfigError unless the device computes as the CPU does.

    Another process tries it, since this one would hold some of a GPU's memory for the whole run.
    """
    if select_device(name).type == "cpu":
        return
    command = [sys.executable, "-P", "-c", _TRIAL, name]
    try:
        result = subprocess.run(command, capture_output=True, timeout=_TRIAL_S, check=False)
        lines = result.stderr.decode(errors="replace").strip().splitlines()
        fault = result.returncode and (lines[-1] if lines else f"exit code {result.returncode}")
    except subprocess.TimeoutExpired:
        fault = f"no answer within {_TRIAL_S} s"
    if fault:
        raise ConfigError(f"--device {name} does not work here ({fault}); use --device cpu")


def unused_gpu_note(name: str, is_explicit: bool = False) -> str | None:
    """Return a note if the run is on the CPU although this machine has an accelerator.

    Args:
        name: The setting ``device``.
        is_explicit: Whether the user has set it. A user who asks for the CPU gets no note.
    """
    from thinwire.utils import nvidia

    if select_device(name).type != "cpu" or (name == "cpu" and is_explicit):
        return None
    note = "note: this machine computes on its CPU"
    kind = select_device("auto").type
    if kind != "cpu":
        return f"{note}; --device {kind} would use its accelerator"
    reason = nvidia.why_unseen()
    return f"{note}: {reason}" if reason else None


def resolve_precision(device: torch.device, config: Config) -> str:
    """Return the run's ``train.precision``, with ``auto`` decided for ``device``."""
    from thinwire.utils import devices

    if config.train.precision != "auto":
        return config.train.precision
    return "bf16" if config.has_bf16_vocab and devices.has_bf16(device) else "fp32"
