"""The cells of the notebook for Colab and Kaggle, on the simulated GPU with a tiny model.

pip only records its arguments. The commands of thinwire are forks, which spares them the imports.
"""

import io
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import forks
from tests.blocks import ROOT
from tests.devices.common import on_an_accelerator, on_cuda, simulated
from tests.models import saved

pytestmark = [*on_an_accelerator, on_cuda, simulated]
NOTEBOOK = json.loads((ROOT / "examples/free_gpu.ipynb").read_text())
CODE = {x["id"]: "".join(x["source"]) for x in NOTEBOOK["cells"] if x["cell_type"] == "code"}
T4 = "Tesla T4, 15360 MiB, 7.5, 580.82.07"
P100 = "Tesla P100-PCIE-16GB, 16384 MiB, 6.0, 580.82.07"
#: These options shorten a command.
SHORT = {
    "finetune": "--steps=2 --train.examples=0",
    "benchmarks.finetune.against_trl": "--quick --turns=1 --chats=32 --lengths 8 16 --trl-rows=8",
}


def run_module(name, *words):
    """Do ``python -m`` on a T4, without the slow checks that ``test_selftest.py`` covers."""
    import fake_gpu

    from thinwire.app.tools.selftest import device_checks

    for check in ("_runs", "_codec_times", "_default_link", "_block"):
        setattr(device_checks, check, lambda device: ())
    fake_gpu.set_card("Tesla T4", "7.5")
    os.dup2(1, 2)
    sys.argv = [name, *words]
    for command in SHORT.keys() & sys.argv:
        sys.argv += SHORT[command].split()
    runpy.run_module(name, run_name="__main__")


class Session:
    """A notebook's kernel in the current folder, with these cards and an uploaded archive."""

    def __init__(self, cards, **settings):
        self.cards = cards
        self.installs = []
        Path("nvidia-smi").write_text("\n".join(["#!/bin/sh", *(f"echo '{x}'" for x in cards)]))
        Path("nvidia-smi").chmod(0o755)
        shutil.copytree(ROOT / "examples", "clone/examples")
        shutil.copy(ROOT / "pyproject.toml", "clone")
        shutil.make_archive("thinwire", "zip", "clone")
        self.names = {}
        exec(CODE["settings"], self.names)
        self.names |= {"MODEL": saved.save(Path("model").absolute()), **settings}
        exec(CODE["steps"], self.names)
        self.names["subprocess"] = SimpleNamespace(**vars(subprocess) | {"Popen": self.start})

    def start(self, command, cwd, **options):
        if command[1:3] == ["-m", "pip"]:
            self.installs.append(" ".join(command[command.index("install") :]))
            return subprocess.Popen(["true"], **options)
        if command[0] != str(self.names["PYTHON"]):
            return subprocess.Popen(command, cwd=cwd, env=os.environ | {"FAKE_GPU": ""}, **options)
        if command[1] != "-m":
            return self.start([sys.executable, *command[1:]], cwd, **options)
        more = {"HF_HUB_OFFLINE": "1"}  # TRL would download kernels.
        with forks.Fork(partial(run_module, *command[2:]), cwd, more) as fork:
            out, _ = fork.communicate(400)
        return nullcontext(SimpleNamespace(stdout=io.StringIO(out), returncode=fork.returncode))

    def run(self, capsys, without=()):
        """Execute the further cells, and return the sections of the block that the last prints."""
        for name, code in CODE.items():
            if name not in ("settings", "steps", *without):
                capsys.readouterr()
                exec(code, self.names)
        _, *parts = re.split(r"^\[(\w+)\]$", capsys.readouterr().out, flags=re.M)
        return {name: text.strip() for name, text in zip(parts[::2], parts[1::2], strict=True)}

    def read_summary(self):
        (path,) = self.names["WORK"].glob("run-*/summary.json")
        return json.loads(path.read_text())


@pytest.fixture(autouse=True)
def in_session_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


def test_the_notebook_has_no_outputs():
    assert not any(x.get("outputs") or x.get("execution_count") for x in NOTEBOOK["cells"])


@pytest.mark.timeout(600)
def test_two_cards_train_two_stages_and_are_compared_with_trl(capsys):
    session = Session([T4, T4])
    block = session.run(capsys)
    assert session.names["passed"] == set(block), "\n".join(block.values())
    assert session.installs == ["install -q .[models] trl>=1.0"]
    assert "All checks have passed on cuda." in block["selftest"]
    assert re.search(r"^weights +int5 in float16: takes torch; triton: ", block["selftest"], re.M)
    summary = session.read_summary()
    assert [rank["device"] for rank in summary["memory"]] == ["cuda:0", "cuda:1"]
    assert f"val_loss: {summary['val_loss']}" in block["finetune"]
    assert block["finetune"].count('"dtype": "float16"') == 2
    assert set(re.findall(r"'(\w+\d\d)'", block["trl"])) == {"fp16", "fp32"}
    assert re.search(r"^one .* times TRL", block["trl"], re.M)


def test_one_old_card_gets_its_torch_and_trains_the_whole_model(capsys):
    session = Session([P100], SOURCE="clone")
    block = session.run(capsys, without=["selftest", "trl"])
    assert "finetune" in session.names["passed"], block["finetune"]
    assert session.installs[0].endswith("/cu126")
    assert [rank["device"] for rank in session.read_summary()["memory"]] == ["cuda:0"]
    assert block["trl"] == "not run"


def test_a_command_that_fails_is_reported_beside_the_other_steps(capsys):
    block = Session([T4, T4], DATA="absent.jsonl").run(capsys, without=["selftest", "trl"])
    assert re.match(r"FAILED: .*exit code 2\n.*absent\.jsonl", block["finetune"], re.S)
    assert block["cards"] == f"{T4}\n{T4}"


def test_a_missing_source_is_reported_and_the_later_steps_are_skipped(capsys):
    block = Session([T4], SOURCE="absent.zip").run(capsys)
    assert re.match(r"FAILED: .*absent\.zip does not exist", block["install"])
    assert all(block[name].startswith("skipped") for name in ("selftest", "finetune", "trl"))
