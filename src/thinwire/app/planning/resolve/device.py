"""The setting ``device`` on this machine: whether it exists and works, and what ``auto`` means.

torch is imported when a function needs it.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from thinwire.app.config.config import ConfigError
from thinwire.utils.console.errors import blame
from thinwire.utils.spec import nearest

if TYPE_CHECKING:
    import torch

_ACCELERATORS = ("cuda", "mps", "xpu", "hpu", "mtia")
# The trial skips Python's shutdown, in which the thread of a backward pass may abort the process.
_TRIAL = """
import os, sys
from thinwire.utils import devices
fault = devices.find_fault(sys.argv[1]) or ""
print(fault, file=sys.stderr, flush=True)
if not fault:
    print(devices.describe_card(devices.choose(sys.argv[1])), flush=True)
os._exit(bool(fault))
"""
_TRIAL_S = 180
#: The cards that have passed. They are not tried again, since other programs may fill them later.
_working: dict[torch.device, str] = {}


class Description(NamedTuple):
    """The type of a machine's devices, and a text that is the same for machines that are alike."""

    kind: str
    text: str


def check_device_name(name: str) -> None:
    """Raise ConfigError if ``name`` is no device on any machine."""
    if not re.fullmatch(rf"cpu|auto|({'|'.join(_ACCELERATORS)})(:[0-9]{{1,3}})?", name):
        hint = nearest(name.lower().replace("gpu", "auto"), ("cpu", "auto", *_ACCELERATORS))
        raise ConfigError(f"--device: unknown device '{name}'{hint}")


def select_device(name: str, local_rank: int = 0) -> torch.device:
    """Return the device of a process; raises ConfigError if this machine has no such device."""
    from thinwire.utils import devices

    check_device_name(name)
    with blame(f"--device {name}", ValueError):
        return devices.choose(name, local_rank)


def device_or_auto(name: str) -> str:
    """Return ``name`` if this machine has such a device, else ``auto``."""
    try:
        select_device(name)
    except ConfigError:
        return "auto"
    return name


def probe_device(name: str) -> list[str]:
    """Leave out each device of this name that does not compute as the CPU does, and return notes.

    With ``auto``, the CPU remains if no other device does.

    Raises:
        ConfigError: Another name has no device that works.
    """
    from thinwire.utils import devices

    if select_device(name).type == "cpu":
        return []
    offered = devices.choose_all(name)
    untried = [device for device in offered if device not in _working]
    faults = _try_devices(untried)
    if len(faults) == len(offered) and name != "auto":
        causes = "; ".join(dict.fromkeys(faults.values()))
        raise ConfigError(f"--device {name} does not work here, unlike --device cpu: {causes}")
    for device in faults:
        devices.leave_out(device)
    return [
        f"note: {device} is left out, since it fails its trial: {fault}"
        for device, fault in faults.items()
    ]


def describe_devices(name: str) -> Description:
    """Describe the devices of this name, once ``probe_device`` has tried them."""
    from thinwire.utils import devices

    kind = select_device(name).type
    if kind == "cpu":
        return Description(kind, "the CPU")
    cards = ", ".join(_working.get(device, "untried") for device in devices.choose_all(name))
    return Description(kind, f"{kind} ({cards})")


def _try_devices(untried: Sequence[torch.device]) -> dict[torch.device, str]:
    """Try the devices at once, note those that work, and return what is wrong with the others.

    Each has a process of its own, which it may crash. This process would also hold some of a GPU's
    memory for the whole run.
    """
    faults = {}
    with contextlib.ExitStack() as cleanup:
        trials = {}
        for device in untried:
            command = [sys.executable, "-P", "-c", _TRIAL, str(device)]
            trials[device] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
            cleanup.callback(trials[device].kill)
        for device, trial in trials.items():
            try:
                card, output = trial.communicate(timeout=_TRIAL_S)
            except subprocess.TimeoutExpired:
                faults[device] = f"it gives no answer within {_TRIAL_S} s"
                continue
            if trial.returncode:
                lines = output.decode(errors="replace").strip().splitlines()
                faults[device] = lines[-1] if lines else f"the exit code is {trial.returncode}"
            else:  # A library may have printed before it.
                _working[device] = card.decode(errors="replace").strip().rpartition("\n")[2]
    return faults


def unused_gpu_note(name: str, is_explicit: bool = False) -> str | None:
    """Return a note if the run is on the CPU although this machine has an accelerator.

    Args:
        name: The setting ``device``.
        is_explicit: Whether the user has set it. A user who asks for the CPU gets no note.
    """
    from thinwire.utils import devices, nvidia

    if select_device(name).type != "cpu" or (name == "cpu" and is_explicit):
        return None
    note = "note: this machine computes on its CPU"
    kind = select_device("auto").type
    if kind != "cpu":
        return f"{note}; --device {kind} would use its accelerator"
    if devices.list_left_out():  # Their notes have said why.
        return note
    reason = nvidia.why_unseen()
    return f"{note}: {reason}" if reason else None
