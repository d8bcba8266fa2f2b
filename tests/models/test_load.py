"""A stage is loaded from a pretrained model's files, and no more than it needs of them."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw
from tests import hubs
from tests.models import saved
from tests.models.families import CLASSES, FAMILIES, made, tokens
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.pretrained.tokens import Tokenizer


@pytest.mark.long_except("LlamaForCausalLM", "GPT2LMHeadModel", "BertForSequenceClassification")
@pytest.mark.parametrize("name", FAMILIES)
def test_stages_that_are_loaded_apart_make_up_the_model(name: str, tmp_path: Path) -> None:
    model = made(name).eval()
    model.save_pretrained(tmp_path)
    x = tokens(2)
    with torch.no_grad():
        whole = model(x).logits
        for stage in range(3):
            x = tw.load(tmp_path, stage, 3).eval()(x)
    assert torch.equal(x, whole)


@pytest.fixture
def shards(tmp_path: Path) -> Path:
    """A Llama in many small files."""
    made("LlamaForCausalLM").save_pretrained(tmp_path, max_shard_size="3KB")
    assert len(list(tmp_path.glob("model-*.safetensors"))) > 4
    return tmp_path


def test_only_the_files_of_a_stage_are_fetched_from_the_hub(
    shards: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with hubs.of_folder(shards, shards / "cache", monkeypatch) as hub:
        stage = tw.load("somebody/model", 1, 4)
    index = json.loads((shards / "model.safetensors.index.json").read_text())["weight_map"]
    needed = {index[name] for name in stage.state_dict()}
    assert {name for name, _ in hub.requests} == needed
    assert len(needed) < len(set(index.values()))


def test_a_missing_or_damaged_file_and_a_hostile_index_are_named(shards: Path) -> None:
    index = shards / "model.safetensors.index.json"
    kept = json.loads(index.read_text())
    name = kept["weight_map"]["model.embed_tokens.weight"]
    shutil.move(shards / name, shards / "aside")
    with pytest.raises(ValueError, match=f"{name} is missing"):
        tw.load(shards, 0, 2)
    (shards / name).write_bytes(b"\xff" * 100)
    with pytest.raises(ValueError, match="not a valid safetensors file"):
        tw.load(shards, 0, 2)
    kept["weight_map"]["model.embed_tokens.weight"] = "../secret.safetensors"
    index.write_text(json.dumps(kept))
    with pytest.raises(ValueError, match="which is outside the model"):
        tw.load(shards, 0, 2)
    kept["weight_map"]["model.embed_tokens.weight"] = kept["weight_map"]["lm_head.weight"]
    index.write_text(json.dumps(kept))
    with pytest.raises(ValueError, match="though its index says so"):
        tw.load(shards, 0, 2)
    index.write_text("[]")
    with pytest.raises(ValueError, match="is damaged"):
        tw.load(shards, 0, 2)


def test_weights_of_another_kind_or_shape_are_refused_with_what_to_do(tmp_path: Path) -> None:
    saved.save(tmp_path, "LlamaForCausalLM")
    (tmp_path / "model.safetensors").rename(tmp_path / "pytorch_model.bin")
    with pytest.raises(ValueError, match="save it again with transformers"):
        tw.load(tmp_path, 0, 2)
    (tmp_path / "pytorch_model.bin").rename(tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match=r"embed_tokens.weight has shape .* as its config"):
        tw.load(tmp_path, 0, 2, hidden_size=32)
    with pytest.raises(ValueError, match=r"lacks .* of the model's weights"):
        tw.load(tmp_path, 1, 2, num_hidden_layers=8)


def test_what_is_new_begins_alike_however_a_model_is_cut(tmp_path: Path) -> None:
    import transformers

    model = saved.encoder(tmp_path)
    options: dict[str, Any] = {
        "auto_class": transformers.AutoModelForSequenceClassification,
        "num_labels": CLASSES,
    }
    one, other, seeded = (
        tw.load(model, *place, **options, seed=seed).state_dict()["classifier.weight"]
        for *place, seed in ((0, 1, 0), (3, 4, 0), (3, 4, 1))
    )
    assert torch.equal(one, other)
    assert not torch.equal(one, seeded)
    assert one.std() == pytest.approx(0.02, rel=0.3)


def test_stages_that_are_loaded_together_share_what_is_tied(tmp_path: Path) -> None:
    saved.save(tmp_path, tie_word_embeddings=True)
    first, last = tw.load(tmp_path, [0, 3], 4)
    assert first.tied.keys() == last.tied.keys() == {"model.embed_tokens.weight"}
    (weight,), (other,) = first.tied.values(), last.tied.values()
    assert weight is other


def test_adapters_are_in_fp32_beside_weights_in_half_the_memory(tmp_path: Path) -> None:
    import peft

    saved.save(tmp_path)
    lora = peft.LoraConfig(r=2, target_modules=["q_proj"])
    stage = tw.load(
        tmp_path, 1, 2, dtype=torch.bfloat16, prepare=lambda model: peft.get_peft_model(model, lora)
    )
    learning = {name for name, p in stage.named_parameters() if p.requires_grad}
    assert learning
    assert all("lora_" in name for name in learning)
    types = {name: p.dtype for name, p in stage.named_parameters()}
    assert {types[name] for name in learning} == {torch.float32}
    assert {types[name] for name in types.keys() - learning} == {torch.bfloat16}


def test_a_head_that_peft_keeps_a_copy_of_is_the_trained_one(tmp_path: Path) -> None:
    import peft

    model = made("BertForSequenceClassification").eval()
    model.save_pretrained(tmp_path)
    lora = peft.LoraConfig(r=2, target_modules=["query"], task_type="SEQ_CLS")
    x, hidden = tokens(2), tokens(2)
    with torch.no_grad():
        for stage in tw.load(tmp_path, [0, 1], 2, prepare=lambda m: peft.get_peft_model(m, lora)):
            hidden = stage.eval()(hidden)
        assert torch.equal(hidden, model(x).logits)


def test_adapters_that_begin_from_the_weights_are_refused(tmp_path: Path) -> None:
    import peft

    saved.save(tmp_path)
    dora = peft.LoraConfig(r=2, target_modules=["q_proj"], use_dora=True)
    with pytest.raises(ValueError, match="not plain LoRA"):
        tw.load(tmp_path, 0, 2, prepare=lambda model: peft.get_peft_model(model, dora))


@pytest.mark.parametrize("name", ["LlamaForCausalLM", "GPT2LMHeadModel", "GPTNeoXForCausalLM"])
def test_stages_save_their_parts_of_an_ordinary_folder(name: str, tmp_path: Path) -> None:
    import transformers

    model = made(name).eval()
    for stage in tw.split(model, 3):
        stage.save(tmp_path)
    found = transformers.AutoModelForCausalLM.from_pretrained(tmp_path).eval()
    with torch.no_grad():
        assert torch.equal(found(tokens(2)).logits, model(tokens(2)).logits)
    assert found.config.num_hidden_layers == 4


def test_code_that_a_model_brings_is_neither_run_nor_asked_about(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = {"AutoConfig": "mine.Config", "AutoTokenizer": [None, "mine.Tokenizer"]}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "mine", "auto_map": own}))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"auto_map": own}))
    (tmp_path / "mine.py").write_text("raise SystemExit('it was run')")
    monkeypatch.setattr("builtins.input", lambda *_: pytest.fail("it was asked about"))
    with pytest.raises(ValueError, match="needs custom code, which is not run"):
        tw.load(tmp_path, 0, 2)
    with pytest.raises(ConfigError, match="no tokenizer: it needs custom code"):
        Tokenizer(str(tmp_path))
