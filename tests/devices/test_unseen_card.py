"""A card that ``nvidia-smi`` finds and torch does not: the run says why, and what to install."""

import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from tests.app import pooled_runs as runs
from tests.chaos import Cluster
from tests.devices.common import KIND
from tests.forks import done
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve import device
from thinwire.utils import nvidia

pytestmark = pytest.mark.skipif(KIND != "cpu", reason="this machine has an accelerator")

CARD = "NVIDIA GeForce RTX 3060"
FOUND = f"nvidia-smi finds {CARD}"
LISTED = f"GPU 0: {CARD} (UUID: GPU-5f1c0b52-7d0e-4c5a-9a57-0d6f6f1f2b11)"


def answering(version="CUDA Version: 13.0", cards=((CARD, "8.6"),)):
    """Return an nvidia-smi, which is too old to know ``compute_cap`` if a card has None."""
    banner = f"| NVIDIA-SMI 580.88    Driver Version: 580.88    {version} |"
    listed = "\n".join(f"GPU {k}: {name} (UUID: GPU-5f1{k})" for k, (name, _) in enumerate(cards))
    table = "\n".join(f"{name}, {capability}" for name, capability in cards)
    query = "exit 2" if cards[0][1] is None else f"echo '{table}'"
    cases = f"--list-gpus) echo '{listed}';; --query*) {query};; *) echo '{banner}';;"
    return f'case "$1" in {cases} esac'


@pytest.fixture
def nvidia_smi(tmp_path, monkeypatch):
    """A function that puts a shell script on PATH as nvidia-smi. torch is a CPU build."""
    program = tmp_path / "bin/nvidia-smi"
    program.parent.mkdir()
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.version, "cuda", None)

    def install(script):
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)

    nvidia.why_unseen.cache_clear()
    yield install
    nvidia.why_unseen.cache_clear()


def refusal():
    with pytest.raises(ConfigError) as caught:
        device.select_device("cuda")
    return str(caught.value)


def test_a_cpu_build_gets_the_commands_of_the_guide(nvidia_smi):
    nvidia_smi(answering())
    guide = (Path(__file__).parents[2] / "docs/start/install.md").read_text().splitlines()
    uninstall, install = (line for line in guide if line.startswith("pip ") and " torch" in line)
    cause = f"{FOUND}, but torch {torch.__version__} is a build without CUDA"
    for line in (
        device.unused_gpu_note("cpu"),
        device.unused_gpu_note("auto", is_explicit=True),
        refusal(),
    ):
        assert line.endswith(f": {cause}; run {uninstall}, then {install}")


def test_who_asks_for_the_cpu_gets_no_note(nvidia_smi):
    nvidia_smi(answering())
    assert device.unused_gpu_note("cpu", is_explicit=True) is None


@pytest.mark.parametrize(
    ("build", "version", "said"),
    [
        (None, "CUDA Version: 11.8", "install an NVIDIA driver for CUDA 12 or newer, and run pip"),
        (None, "CUDA Version: N/A", "without CUDA; run pip uninstall"),
        ("13.0", "CUDA Version: 12.4", "needs CUDA 13; install a newer NVIDIA driver"),
        ("14.0", "CUDA UMD Version: 13.3", "needs CUDA 14; install a newer NVIDIA driver"),
        ("13.2", "CUDA Version: 13.0", 'torch.cuda.init()" says why'),
    ],
)
def test_a_driver_is_blamed_if_its_major_version_is_older(
    build, version, said, nvidia_smi, monkeypatch
):
    nvidia_smi(answering(version))
    monkeypatch.setattr(torch.version, "cuda", build)
    assert said in device.unused_gpu_note("auto")


PASCAL, BLACKWELL = ("GTX 1080", "6.1"), ("RTX 5090", "12.0")


@pytest.mark.parametrize(
    ("build", "driver", "cards", "ending"),
    [
        (None, "13.0", [PASCAL], "/cu126"),
        (None, "13.0", [("GTX 970", "5.2")], "/cu126"),
        (None, "13.0", [("V100", "7.0")], "/cu126"),
        (None, "13.0", [("T4", "7.5")], "/cu130"),
        (None, "12.4", [("T4", "7.5")], "/cu126"),
        (None, "12.8", [BLACKWELL], "/cu130"),
        (None, "13.0", [(CARD, "8.6"), PASCAL], "/cu126"),
        (None, "13.0", [PASCAL, BLACKWELL], "/cu130 (that build can't use GTX 1080)"),
        (None, "11.4", [("K80", "3.7")], "runs so old a card"),
        (None, "11.4", [("GTX 1080", None)], "/cu126"),
        (None, "13.0", [("GTX 1080", None)], "cu126 for a card older than the GTX 16 series)"),
        ("13.0", "12.2", [PASCAL], "/cu126"),
    ],
)
def test_the_advised_build_has_kernels_for_the_cards(
    build, driver, cards, ending, nvidia_smi, monkeypatch
):
    nvidia_smi(answering(f"CUDA Version: {driver}", cards))
    monkeypatch.setattr(torch.version, "cuda", build)
    assert refusal().endswith(ending)
    assert "newer NVIDIA driver" not in refusal()


@pytest.mark.parametrize(
    ("compiled", "cards", "ending"),
    [
        ("sm_75 sm_120 compute_120", [PASCAL], "/cu126"),
        ("sm_75 sm_120", [PASCAL, BLACKWELL], "both it and the other cards of this machine"),
        ("sm_60 sm_90 compute_90", [BLACKWELL, PASCAL], "/cu130 (that build can't use GTX 1080)"),
        ("sm_75 sm_120", [("Future", "14.0")], "get-started/locally/ lists"),
        ("sm_60 sm_90", [PASCAL], ""),
        ("gfx1100", [("Radeon", "11.0")], ""),
    ],
)
def test_a_card_without_kernels_is_told_its_build(compiled, cards, ending, nvidia_smi, monkeypatch):
    nvidia_smi(answering())

    def get_properties(index):
        major, minor = map(int, cards[index][1].split("."))
        return SimpleNamespace(name=cards[index][0], major=major, minor=minor)

    monkeypatch.setattr(torch.cuda, "get_arch_list", compiled.split)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(cards))
    monkeypatch.setattr(torch.cuda, "get_device_properties", get_properties)
    line = nvidia.why_unsupported(0)
    assert line.endswith(ending)
    assert bool(line) == bool(ending)


@pytest.mark.parametrize("visible", ["", "-1", "1", "none,0"])
def test_hidden_cards_are_no_reason_to_install(visible, nvidia_smi, monkeypatch):
    nvidia_smi(answering())
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    for line in (device.unused_gpu_note("auto"), refusal()):
        assert line.endswith(f"{FOUND}, but CUDA_VISIBLE_DEVICES='{visible}' hides it")


@pytest.mark.parametrize("visible", ["0", "0,-1", "GPU-5f1c"])
def test_a_chosen_card_is_not_hidden(visible, nvidia_smi, monkeypatch):
    nvidia_smi(answering())
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert "pip install torch" in refusal()


@pytest.mark.parametrize(
    "script",
    [f"echo '{LISTED}'; exit 9", "exec sleep 60", "echo No devices found.", r"printf '\377\376'"],
)
def test_a_failing_or_hanging_nvidia_smi_changes_nothing(script, nvidia_smi, monkeypatch):
    nvidia_smi(script)
    monkeypatch.setattr(nvidia, "_TIMEOUT_S", 0.5)
    began = time.monotonic()
    assert device.unused_gpu_note("auto") is None
    assert refusal().endswith("finds no CUDA device; use --device cpu")
    assert time.monotonic() - began < 30


@pytest.mark.long
@pytest.mark.parametrize(("option", "code"), [("--device=auto", 0), ("--device=cuda", 2)])
def test_a_run_says_it_once(option, code, nvidia_smi, tmp_path):
    nvidia_smi(answering())
    words = [*runs.TINY, f"--data.path={runs.text_in(tmp_path)}", "--train.steps=1"]
    assert done("train", *words, option, cwd=tmp_path, code=code).stderr.count(FOUND) == 1


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--device=auto"]])
def test_the_starter_and_a_joiner_say_it_once_each(options, nvidia_smi, tmp_path):
    nvidia_smi(answering())
    with Cluster(tmp_path) as cluster:
        machines = cluster.train("--steps=1", *options), cluster.join("second", *options)
        cluster.completes(*machines)
        assert [machine.err.read_text().count(FOUND) for machine in machines] == [1, 1]
