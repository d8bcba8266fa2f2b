"""What the commands do and say while they migrate real runs of 126108d."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tests import forks, released
from tests.released import record_results

pytestmark = pytest.mark.long


@pytest.fixture
def home(tmp_path):
    shutil.unpack_archive(Path(released.__file__).with_name("126108d-models.txz"), tmp_path)
    return tmp_path


def refuse(home, *words):
    return " ".join(forks.done(*words, cwd=home, code=2).stderr.split())


def test_the_best_model_is_scored_again_on_today_s_samples(home):
    """Its chats are longer than the context, and that release has kept one token more of them."""
    scored = forks.done("eval", "qwen3.5-lora", *record_results.SCORE, cwd=home)
    expected = record_results.read_score(scored.stdout)  # The codec adds 0.002 to it.
    done = forks.done("train", "--resume=qwen3.5-lora", cwd=home)
    match = re.search(r"scored again: its validation loss is (\S+), and was (\S+)", done.stdout)
    assert float(match[1]) == pytest.approx(expected, abs=0.01)
    assert float(match[2]) != pytest.approx(expected, abs=0.1)
    assert done.stderr.count("resume: migrated from format 2") == 1
    assert not (home / "qwen3.5-lora/.before-migration").exists()


def test_a_run_asks_whether_a_newer_file_is_its_own(home):
    os.utime(home / "chats.jsonl")
    refusal = refuse(home, "train", "--resume=qwen3.5-lora")
    assert "confirm that with --data.path chats.jsonl" in refusal
    assert "has changed" not in refusal
    assert (home / "qwen3.5-lora/.before-migration/config.toml").exists()
    done = forks.done("train", "--resume=qwen3.5-lora", "--data.path=chats.jsonl", cwd=home)
    assert "resume: the samples have changed" in done.stdout


@pytest.mark.parametrize("command", ["eval {}", "export {}", "generate {} hello"])
def test_a_stored_tensor_that_the_model_lacks_is_refused(command, home):
    settings = home / "older-layout/config.toml"
    settings.write_text(settings.read_text().replace("[lora]\n", '[lora]\ntargets = "q_proj"\n'))
    refusal = refuse(home, *command.format("older-layout").split())
    assert "for which the run's model has no place, such as model.layers.0.self_attn.v" in refusal


def test_a_resume_gives_the_run_the_files_of_its_base(home):
    base = (home / "older-files/tokenizer_config.json").read_bytes()
    kept = home / "older-layout/model/tokenizer_config.json"
    assert kept.read_bytes() != base
    forks.done("export", "older-layout", "--out=before", cwd=home)
    assert (home / "before/tokenizer_config.json").read_bytes() == base
    forks.done("train", "--resume=older-layout", cwd=home)
    assert kept.read_bytes() == base
