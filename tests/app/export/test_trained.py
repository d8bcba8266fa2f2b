"""An export that is written block by block is what PEFT and transformers write at once."""

from __future__ import annotations

from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.app.tasks.pretrained.test_adapters import EXPERTS, Run, base
from thinwire.app.config.config import ConfigError
from thinwire.app.export import pretrained
from thinwire.models.stored_weights import StoredWeights

MIXTURE = "Qwen3MoeForCausalLM"


@pytest.mark.long_except("Llama*")
@pytest.mark.parametrize(
    ("name", "settings", "option", "dtype"),
    [
        (MIXTURE, EXPERTS[MIXTURE], "--lora.targets=all-linear", None),
        ("LlamaForCausalLM", {}, "--lora.modules-to-save=lm_head", torch.bfloat16),
        ("LlamaForCausalLM", {"tie_word_embeddings": True}, "--lora.targets=q_proj", None),
    ],
)
def test_a_merge_has_the_tensors_of_merge_and_unload(name, settings, option, dtype, tmp_path):
    model = base(tmp_path, name, **settings)
    run = Run(tmp_path, option)
    merged = peft.PeftModel.from_pretrained(model, run.export("adapter")).merge_and_unload()
    merged.to(dtype).save_pretrained(tmp_path / "expected")
    (tmp_path / "found").mkdir()
    pretrained.export_run(
        run.config, run.weights, "hf", tmp_path / "run", tmp_path / "found", dtype
    )
    found, expected = (load_file(tmp_path / n / "model.safetensors") for n in ("found", "expected"))
    torch.testing.assert_close(found, expected, atol=0, rtol=0)
    assert transformers.AutoConfig.from_pretrained(tmp_path / "found").dtype == merged.dtype


def test_a_large_model_is_written_in_shards(tmp_path, monkeypatch):
    monkeypatch.setattr(pretrained, "_SHARD_BYTES", 10_000)
    base(tmp_path)
    out = Path((run := Run(tmp_path)).export("hf"))
    assert len([*out.glob("model-*-of-*.safetensors")]) > 1
    run.check(transformers.AutoModelForCausalLM.from_pretrained(out))


def test_an_adapter_is_written_without_reading_the_base(tmp_path, monkeypatch):
    model = base(tmp_path)
    run = Run(tmp_path)
    monkeypatch.delattr(StoredWeights, "read")
    run.check(peft.PeftModel.from_pretrained(model, run.export("adapter")))


def test_a_base_that_has_lost_a_tensor_is_refused(tmp_path):
    base(tmp_path)
    run, path = Run(tmp_path), tmp_path / "base" / "model.safetensors"
    save_file({n: x.clone() for n, x in load_file(path).items() if n != "model.norm.weight"}, path)
    with pytest.raises(ConfigError, match=r"lacks .* model\.norm\.weight"):
        run.export("hf")
