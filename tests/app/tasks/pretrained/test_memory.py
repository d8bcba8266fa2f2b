"""The memory estimate, which is made from a model's configuration."""

import json
import re

import pytest
import torch
import transformers

from tests.app import pooled_runs as runs
from tests.app.train_line import read_arguments
from tests.models import saved
from tests.models.test_experts import save
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.estimate import memory
from thinwire.app.planning.resolve import consistency
from thinwire.app.tasks.batches import SampleLengths
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.pipeline.single_process import process_group

CPU = torch.device("cpu")
NF4 = ["--lora.rank=8", "--model.dtype=nf4"]


def settings(folder, *options):
    words = [f"--model.path={folder}", "--model.kind=causal-lm", "--data.path=none.jsonl"]
    return consistency.complete_config(read_arguments([*words, "--nproc=2", *options]))


@pytest.fixture
def eight_billion(tmp_path):
    """The configuration of Qwen3-8B, without weights."""
    sizes = {"hidden_size": 4096, "intermediate_size": 12288, "num_key_value_heads": 8}
    transformers.Qwen3Config(**sizes, num_hidden_layers=36).save_pretrained(tmp_path)
    return tmp_path


@pytest.mark.long_except("nf4")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int8", "nf4"])
def test_the_weights_are_those_of_the_loaded_stage(dtype, tmp_path):
    save(tmp_path, "mixtral", hidden_size=320, intermediate_size=320, head_dim=32)
    config = settings(tmp_path, "--lora.rank=2", f"--model.dtype={dtype}")
    model = Pretrained(config, 8, ())
    need = memory.estimate_need(config, model, 1, CPU, SampleLengths())
    (stage,) = model.build_stages([1])
    held = sum(x.nbytes for x in (*stage.parameters(), *stage.buffers()))
    learned = sum(p.nbytes for p in stage.parameters() if p.requires_grad)
    assert need.weights == pytest.approx(held, rel=0.01)
    assert (need.gradients, need.optimizer) == (learned, 2 * learned)


def test_plain_sgd_needs_no_state(tmp_path):
    config = settings(saved.save(tmp_path), "--train.optimizer=sgd(momentum=0)")
    assert (
        memory.estimate_need(config, Pretrained(config, 8, ()), 0, CPU, SampleLengths(8)).optimizer
        == 0
    )


@pytest.mark.long
def test_a_model_that_cannot_fit_is_refused_without_weights_or_data(eight_billion, monkeypatch):
    monkeypatch.setattr(memory, "physical_memory", lambda: 16 * 10**9)
    with pytest.raises(ConfigError, match=r"weights 32.8 GB, gradients 32.8 GB.*has 16 GB.*--lora"):
        memory.precheck_memory(settings(eight_billion))  # 4 bytes for each of 8.19e9 parameters
    with pytest.raises(ConfigError, match=r"weights 6.4\d GB.*--train.recompute"):
        memory.precheck_memory(settings(eight_billion, *NF4))
    assert "weights 3.2" in memory.precheck_memory(
        settings(eight_billion, *NF4, "--train.recompute")
    )


@pytest.mark.long
def test_activations_that_cannot_fit_name_activation_checkpointing(tmp_path, monkeypatch):
    base = saved.save(tmp_path / "base")
    words = [f"--model.path={base}", f"--data.path={saved.chats(tmp_path / 'chats.jsonl')}"]
    words += ["--link.transport=memory", "--steps=1", "--train.batch=2", "--model.context=32"]
    with process_group():
        runs.run(0, 1, words, str(tmp_path / "run"))
        (facts,) = json.loads((tmp_path / "run/summary.json").read_text())["memory"]
        estimate = facts["estimate"]
        room = sum(estimate.values()) - estimate["runtime"] - estimate["activations"] // 2
        monkeypatch.setattr(memory, "physical_memory", lambda: room)
        refusal = runs.run(0, 1, words, str(tmp_path / "other")).how
    assert re.search(r"does not fit.*--train\.recompute", refusal)


@pytest.mark.long
def test_frozen_blocks_keep_no_activations(eight_billion):
    needs = [
        memory.estimate_need(
            config := settings(eight_billion, *NF4, *more),
            Pretrained(config, 8, ()),
            0,
            CPU,
            SampleLengths(2048),
        )
        for more in ([], ["--train.frozen=18"])
    ]
    assert needs[1].activations < needs[0].activations / 18
