"""All commands that train turn their request into a job in the same way."""

from functools import partial

import pytest

from tests import forks
from thinwire.app.cli import main
from thinwire.app.config.config import ConfigError
from thinwire.app.launch import prepare


def plant_fault(request, folder):
    raise ConfigError(f"{request.command} resumes {folder}")


@pytest.mark.parametrize("command", ["finetune", "train", "start"])
def test_one_function_resumes_for_every_command(command, monkeypatch, capsys):
    monkeypatch.setattr(prepare, "_resume_run", plant_fault)
    assert main([command, "--resume=run"]) == 2
    assert capsys.readouterr().err == f"thinwire: error: {command} resumes run\n"


def resume_with_fault(command):
    prepare._resume_run = plant_fault
    return forks.command([command, "--resume=run"])


@pytest.mark.parametrize("command", ["finetune", "train"])
def test_the_same_function_resumes_under_torchrun(command, tmp_path):
    place = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    with forks.Fork(partial(resume_with_fault, command), tmp_path, place) as rank:
        _, errors = rank.communicate(60)
    assert (rank.returncode, errors) == (2, f"thinwire: error: {command} resumes run\n")
