"""A run stays with the commit that its base had on the hub when it began."""

import json
import re
from pathlib import Path

import pytest
from huggingface_hub import constants

from tests import forks, hubs
from tests.models import saved
from thinwire.app.cli.arguments import load_settings
from thinwire.app.config import by_name
from thinwire.app.runs import inference_settings

MODEL = "somebody/model"
FIRST = "c" * 40


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    saved.save(tmp_path / "hub")
    with hubs.of_folder(tmp_path / "hub", tmp_path / "cache", monkeypatch) as served:
        yield served


def test_the_commit_of_a_settings_file_holds_only_for_its_own_model(hub):
    Path("run.toml").write_text(f'[model]\npath = "{MODEL}"\ncommit = "{"a" * 40}"\n')
    assert load_settings("run.toml", {})["model.commit"] == "a" * 40
    other = load_settings("run.toml", {"model.path": "somebody/other@v1"})
    assert by_name.build(other).model.source == f"somebody/other@{FIRST}"


def test_the_commit_of_an_adapter_holds_only_for_its_own_base(hub):
    recorded = "a" * 40
    typed = "b" * 40
    stored = {"peft_type": "LORA", "r": 2, "lora_alpha": 4, "base_model_name_or_path": MODEL}
    Path("adapter").mkdir()
    Path("adapter/adapter_config.json").write_text(json.dumps(stored))
    Path("adapter/README.md").write_text(f'---\nthinwire_base_commit: "{recorded}"\n---\n')
    for given, expected in [
        ({}, recorded),
        ({"model.path": MODEL}, recorded),
        ({"model.path": "somebody/other"}, FIRST),
        ({"model.commit": typed}, typed),
    ]:
        assert load_settings(None, {"lora.adapter": "adapter"} | given)["model.commit"] == expected


@pytest.mark.long
def test_a_run_and_its_adapter_outlast_a_new_commit(hub, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_ENDPOINT", constants.ENDPOINT)
    monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
    saved.chats(tmp_path / "chats.jsonl")
    short = ["--steps=1", "--train.batch=4", "--train.examples=0", "--arrange=none", "--device=cpu"]
    forks.done(
        "finetune", MODEL, "chats.jsonl", "--out=run", "--model.revision=v1", *short, cwd=tmp_path
    )
    adapter = Path("run/adapter/adapter_config.json")
    settings = json.loads(adapter.read_text())
    assert settings["revision"] == FIRST
    # Earlier releases have written the commit to neither of these files.
    adapter.write_text(json.dumps(settings | {"revision": None}))
    stored = Path("run/config.toml")
    stored.write_text(re.sub(r"commit = .*\n", "", stored.read_text()))
    hub.main = "d" * 40
    hub.paths.clear()
    assert load_settings(None, {"lora.adapter": "run/adapter"})["model.commit"] == FIRST
    assert inference_settings.load_to_generate(Path("run"), {}).model.source == f"{MODEL}@{FIRST}"
    typed = [f"--model.path={MODEL}", "--model.revision=v1"]
    forks.done("finetune", "--resume=run", "--steps=2", *typed, cwd=tmp_path)
    forks.done("export", "run", cwd=tmp_path)
    assert not hub.paths
