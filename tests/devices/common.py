"""The accelerator of these tests, real or simulated, and the ``thinwire`` command on it."""

import json
import sys

import pytest
import torch

from tests import forks
from thinwire.app.runs.metrics import read_metrics
from thinwire.utils import devices

KIND = devices.kind_of("auto")
DEVICES = [KIND, f"{KIND}:1"] if torch.accelerator.device_count() > 1 else [KIND]
IS_SIMULATED = "fake_gpu" in sys.modules
#: How far a loss may be from the CPU's. A real device rounds otherwise.
CLOSE = 1e-4 if IS_SIMULATED else 3e-2

on_an_accelerator = [
    pytest.mark.gpu,
    pytest.mark.skipif(
        KIND == "cpu", reason="no accelerator; make test-all SUITES=simulated-cuda simulates one"
    ),
]
simulated = pytest.mark.skipif(not IS_SIMULATED, reason="it asks the simulated device")
on_cuda = pytest.mark.skipif(KIND != "cuda", reason="only CUDA has this")


def started(*words, cwd, more=None):
    return forks.thinwire(*map(str, words), cwd=cwd, more=more)


def thinwire(*words, cwd, code=0, more=None):
    """Return what the command writes to stdout and stderr; it must end with ``code``."""
    with started(*words, cwd=cwd, more=more) as process:
        out, err = process.communicate(200)
    assert process.returncode == code, out + err
    return out, err


def document(*words, cwd):
    return json.loads(thinwire(*words, "--json", cwd=cwd)[0])


def losses(folder):
    """Return the loss of each step of a run, and its validation loss."""
    summary = json.loads((folder / "summary.json").read_text())
    return [*(r["loss"] for r in read_metrics(folder) if "loss" in r), summary["val_loss"]]
