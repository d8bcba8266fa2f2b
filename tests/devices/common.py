"""The accelerator of these tests, real or simulated, and the ``thinwire`` command on it."""

import functools
import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

from tests import forks
from thinwire import devices
from thinwire.checkpoint.metrics import read_metrics

KIND = devices.kind_of("auto")
DEVICES = [KIND, f"{KIND}:1"] if torch.accelerator.device_count() > 1 else [KIND]
IS_SIMULATED = "fake_gpu" in sys.modules
#: How far a loss may be from the CPU's. A real device rounds otherwise.
CLOSE = 1e-4 if IS_SIMULATED else 3e-2
SIMULATOR = str(Path(__file__).parents[1] / "fake_gpu")

on_an_accelerator = [
    pytest.mark.gpu,
    pytest.mark.skipif(KIND == "cpu", reason="no accelerator; make test-fake-gpu simulates one"),
]
simulated = pytest.mark.skipif(not IS_SIMULATED, reason="it asks the simulated device")
on_cuda = pytest.mark.skipif(KIND != "cuda", reason="only CUDA has this")


def _forking(words):
    """Run the command with forked workers, which spares each the import of torch. The simulated
    device refuses a fork only once it has been used, and the launcher must not use it."""
    if not IS_SIMULATED:
        return forks.command(words)
    with mock.patch(
        "thinwire.launch.processes.can_fork",
        side_effect=lambda: len(list(Path("/proc/self/task").iterdir())) == 1,
    ):
        return forks.command(words)


def started(*words, cwd):
    return forks.Fork(functools.partial(_forking, tuple(map(str, words))), cwd)


def thinwire(*words, cwd, code=0):
    """Return what the command writes to stdout and stderr; it must end with ``code``."""
    with started(*words, cwd=cwd) as process:
        out, err = process.communicate(200)
    assert process.returncode == code, out + err
    return out, err


def document(*words, cwd):
    return json.loads(thinwire(*words, "--json", cwd=cwd)[0])


def losses(folder):
    """Return the loss of each step of a run, and its validation loss."""
    summary = json.loads((folder / "summary.json").read_text())
    return [*(r["loss"] for r in read_metrics(folder) if "loss" in r), summary["val_loss"]]


def machine(kind, memory=16e9):
    """Return the environment of a new process on a machine with this simulated device."""
    changes = {"FAKE_GPU": "" if kind == "cpu" else kind, "FAKE_GPU_BYTES": str(memory)}
    return os.environ | changes | {"PYTHONPATH": SIMULATOR, "OMP_NUM_THREADS": "1"}
