"""Switches a process's optional kernels off, and logs which it uses and why it does without one.

A kernel is optional if plain torch can replace it. Each passes a trial before its first use.
"""

from __future__ import annotations

import dataclasses
import importlib
import logging

import torch

from thinwire.utils._torch_internals import turn_off_precompiled_kernels
from thinwire.utils.allocation import SuppressOom, find_oom_error
from thinwire.utils.console.words import describe_error, printable

#: It gets a warning for a kernel that is left out, an info for one in use, and the trials' details.
LOG = logging.getLogger("thinwire.kernels")


@dataclasses.dataclass
class _State:
    """Whether kernels are allowed, the one of the latest trial, and those that have had a line."""

    are_allowed: bool = True
    last_tried: str = "a kernel"
    used: set[tuple[str, torch.device]] = dataclasses.field(default_factory=set)
    faulty: dict[tuple[str, torch.device], str] = dataclasses.field(default_factory=dict)


_STATE = _State()


def turn_off() -> None:
    """Let plain torch replace every optional kernel in this process."""
    _STATE.are_allowed = False
    # torch itself computes some products with Triton, such as those of rotary embeddings.
    python_native = importlib.import_module("torch.backends.python_native")
    for language in python_native.available_dsls:
        getattr(python_native, language).enabled = False
    turn_off_precompiled_kernels()


def are_allowed() -> bool:
    """Return whether optional kernels may be tried and used."""
    return _STATE.are_allowed


def note_trial(kernel: str, device: torch.device, variant: str = "") -> None:
    """Log that a trial begins, since a kernel may end the process without a word."""
    _STATE.last_tried = kernel
    if device.type != "cpu":
        LOG.debug("%s tries %s%s", device, kernel, variant and f" ({variant})")


def note_use(kernel: str, device: torch.device) -> None:
    """Log once that a device uses a kernel, unless it has done without it before."""
    if (kernel, device) not in _STATE.used | _STATE.faulty.keys():
        _STATE.used.add((kernel, device))
        LOG.info("kernels: %s uses %s", device, kernel)


def note_fault(kernel: str, device: torch.device, reason: str) -> None:
    """Log once why a device does without a kernel."""
    if (kernel, device) not in _STATE.faulty:
        _STATE.faulty[kernel, device] = reason
        LOG.warning("note: %s does without %s (%s)", device, kernel, reason)


def list_notes(device: torch.device) -> tuple[list[str], dict[str, str]]:
    """Return the kernels that a device is noted to use, and why it does without each other one."""
    faults = {kernel: reason for (kernel, x), reason in _STATE.faulty.items() if x == device}
    used = [kernel for kernel, x in _STATE.used if x == device and kernel not in faults]
    return sorted(used), faults


def explain_trial_error(error: Exception, device: torch.device) -> str:
    """Return the line for a kernel that has raised an error in its trial, and log the traceback.

    Raises:
        Exception: As ``raise_if_device_fails`` does.
    """
    LOG.debug("the trial on %s has failed", device, exc_info=error)
    line = describe_error(error)
    if line.endswith(":"):  # Triton's compiler begins with a place, and ends with the cause.
        line += " " + printable(str(error).strip().rpartition("\n")[2])
    try:
        raise_if_device_fails(error, device)
    except RuntimeError as fatal:
        if fatal is not error:
            note_fault(_STATE.last_tried, device, f"its trial has left the device unusable: {line}")
        raise
    return line


def raise_if_device_fails(error: Exception, device: torch.device) -> None:
    """Raise an error if this process can't go on with plain torch after the ``error`` of a trial.

    A lack of memory says nothing about what was tried.
    """
    if find_oom_error(error) is not None:
        raise error
    check_context(device)


def check_context(device: torch.device) -> None:
    """Raise the device's error if a kernel has left it unusable for this process.

    After an illegal address, all further calls of CUDA fail.
    """
    if device.type not in ("cpu", "meta"):
        with SuppressOom():
            torch.empty(1, device=device).zero_().cpu()
