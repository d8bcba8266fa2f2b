"""Adapters train what PEFT trains, and PEFT and transformers read their exports back."""

from __future__ import annotations

import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers

from tests.app.train_line import read_arguments
from tests.models import saved
from tests.models.families import tokens
from thinwire.app.config.config import ConfigError
from thinwire.app.export import pretrained
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.adapters import add_adapters
from thinwire.app.tasks.pretrained.base_model import kept_files
from thinwire.app.tasks.pretrained.model import Pretrained

# PEFT warns when it loads a base whose folder has the adapter too.
pytestmark = pytest.mark.filterwarnings("ignore:Already found a `peft_config`")

CLASSES = ("red", "green", "blue")
SIZES: dict[str, Any] = {
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "initializer_range": 0.2,
}
TEXT = SIZES | {"vocab_size": 128, "num_key_value_heads": 2, "head_dim": 8, "pad_token_id": 0}
EXPERTS = {
    "MixtralForCausalLM": {"num_local_experts": 4},
    "Qwen3MoeForCausalLM": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8},
    "Llama4ForCausalLM": {"num_local_experts": 4, "intermediate_size_mlp": 24},
}


def base(home: Path, name: str = "LlamaForCausalLM", **settings: Any) -> Any:
    kind = getattr(transformers, name)
    torch.manual_seed(0)
    model = kind(kind.config_class(**(SIZES if "Image" in name else TEXT) | settings))
    model.save_pretrained(home / "base", save_original_format=name not in EXPERTS)
    if "Image" not in name:
        saved.tokenizer().save_pretrained(home / "base")
    return model


def configured(home: Path, *words: str) -> Any:
    usual = [f"--model.path={home / 'base'}", "--model.kind=causal-lm", "--lora.rank=2"]
    return read_arguments([*usual, "--pipeline.stages=2", *words])


def as_stored(config: Any, folder: Path) -> Any:
    """Return the settings with the model's files in a run's folder, as commands read them."""
    model = dataclasses.replace(config.model, kept=StoredRun(folder).kept_files)
    return dataclasses.replace(config, model=model)


class Run:
    """A run in two stages whose trained tensors have random values."""

    def __init__(self, home: Path, *words: str, classes: tuple[str, ...] = (), x: Any = None):
        self.home, self.config, self.x = home, configured(home, *words), x
        self.x = tokens(2).clamp(min=1) if x is None else x
        model = Pretrained(self.config, 8, classes)
        stages = model.build_stages([0, 1])
        self.weights = model.named_tensors(stages)
        with torch.no_grad():
            for tensor in self.weights.values():
                tensor.add_(torch.randn_like(tensor), alpha=0.1)
            between = stages[0].float().eval()(self.x)
            between = between if isinstance(between, tuple) else (between,)
            self.logits = stages[1].float().eval()(*between)
        kept_files.save_base_files(self.config, classes, home / "run")
        self.config = as_stored(self.config, home / "run")

    def export(self, form: str) -> str:
        (out := self.home / form).mkdir()
        pretrained.export_run(self.config, self.weights, form, self.home / "run", out)
        return str(out)

    def check(self, model: Any) -> None:
        key = "pixel_values" if self.x.is_floating_point() else "input_ids"
        found = model.eval()(**{key: self.x}).logits
        torch.testing.assert_close(found, self.logits, atol=1e-4, rtol=0)

    def check_both_forms(self) -> None:
        self.check(peft.AutoPeftModelForCausalLM.from_pretrained(self.export("adapter")))
        self.check(transformers.AutoModelForCausalLM.from_pretrained(self.export("hf")))


@pytest.mark.long_except("DebertaV2*")
@pytest.mark.parametrize(
    ("name", "settings", "kind", "reader"),
    [
        (
            "DebertaV2ForMaskedLM",
            {"pooler_hidden_size": 16},
            "classifier",
            "SequenceClassification",
        ),
        ("DistilBertForMaskedLM", {"hidden_dim": 24}, "classifier", "SequenceClassification"),
        (
            "BertForTokenClassification",
            {"num_labels": 5},
            "token-classifier",
            "TokenClassification",
        ),
        ("ViTForImageClassification", {"num_labels": 5, "image_size": 32}, "image-classifier", ""),
    ],
)
def test_a_classifiers_adapter_is_read_without_arguments(tmp_path, name, settings, kind, reader):
    base(tmp_path, name, **settings)
    x = None if reader else torch.randn(2, 3, 32, 32)
    if not reader:
        processor = {"image_processor_type": "ViTImageProcessor", "size": 32}
        (tmp_path / "base/preprocessor_config.json").write_text(json.dumps(processor))
    run = Run(tmp_path, f"--model.kind={kind}", classes=CLASSES, x=x)
    out = run.export("adapter")
    task = {"classifier": "text-classifier"}.get(kind, kind).replace("ifier", "ification")
    for model in (
        getattr(peft, f"AutoPeftModel{reader and 'For'}{reader}").from_pretrained(out),
        transformers.pipeline(task, out).model,
    ):
        run.check(model)
        assert model.config.id2label == dict(enumerate(CLASSES))


def test_a_new_pooler_goes_with_the_adapter_and_is_trained(tmp_path):
    base(tmp_path, "BertForMaskedLM")
    run = Run(tmp_path, "--model.kind=classifier", "--lora.targets=query", classes=CLASSES)
    assert any("pooler.dense.modules_to_save" in name for name in run.weights)
    model = transformers.BertForSequenceClassification.from_pretrained(
        tmp_path / "base", num_labels=3
    )
    run.check(peft.PeftModel.from_pretrained(model, run.export("adapter")))


def test_a_classifiers_adapter_is_exported_when_its_base_is_gone(tmp_path):
    base(tmp_path, "BertForMaskedLM")
    run = Run(tmp_path, "--model.kind=classifier", classes=CLASSES)
    shutil.move(tmp_path / "base", tmp_path / "moved")
    config = transformers.AutoConfig.from_pretrained(out := run.export("adapter"))
    model = transformers.BertForSequenceClassification.from_pretrained(
        tmp_path / "moved", config=config
    )
    run.check(peft.PeftModel.from_pretrained(model, out))


def trained(model: Any) -> set[str]:
    return {name for name, parameter in model.named_parameters() if parameter.requires_grad}


LINEAR = [f"{name}_proj" for name in ("q", "k", "v", "o", "gate", "up", "down")]


@pytest.mark.long_except("all-linear*")
@pytest.mark.parametrize(
    ("targets", "same"),
    [
        (r"model\.layers\.\d{1,2}\.self_attn\.(q|v)_proj", ["q_proj", "v_proj"]),
        ("all-linear, embed_tokens,lm_head", [*LINEAR, "embed_tokens", "lm_head"]),
    ],
)
def test_targets_are_a_regular_expression_or_a_union(tmp_path, targets, same):
    expected = peft.get_peft_model(base(tmp_path), peft.LoraConfig(target_modules=same))
    run = Run(tmp_path, f"--lora.targets={targets}")
    assert {f"base_model.model.{name}" for name in run.weights} == trained(expected)
    run.check_both_forms()


@pytest.mark.long_except("True-embed_tokens,lm_head")
@pytest.mark.parametrize(
    ("tied", "names"),
    [
        (False, "embed_tokens,lm_head,input_layernorm"),
        (True, "embed_tokens,lm_head"),
        (True, "lm_head"),
    ],
)
def test_modules_to_save_are_trained_whole_and_exported(tmp_path, tied, names):
    base(tmp_path, tie_word_embeddings=tied)
    run = Run(tmp_path, f"--lora.modules-to-save={names}")
    assert "model.embed_tokens.modules_to_save.default.weight" in run.weights
    run.check_both_forms()


@pytest.mark.long_except("Qwen3MoeForCausalLM")
@pytest.mark.parametrize("name", EXPERTS)
def test_all_linear_adapts_mixtures_of_experts(tmp_path, name):
    base(tmp_path, name, **EXPERTS[name])
    Run(tmp_path, "--lora.targets=all-linear,lm_head").check_both_forms()


@pytest.mark.long
def test_the_experts_of_frozen_blocks_are_not_trained(tmp_path):
    base(tmp_path, "MixtralForCausalLM", **EXPERTS["MixtralForCausalLM"])
    run = Run(tmp_path, "--lora.targets=w1,w2,w3", "--train.frozen=1")
    assert {name.split(".")[2] for name in run.weights} == {"1"}
    run.check_both_forms()


def test_a_frozen_vision_tower_gets_no_adapters(tmp_path):
    vision = SIZES | {"image_size": 32, "num_hidden_layers": 12}
    config = transformers.Gemma3Config(text_config=TEXT, vision_config=vision)
    model = transformers.Gemma3ForConditionalGeneration(config).requires_grad_(False)
    model.model.language_model.requires_grad_(True)
    whole = add_adapters(model, configured(tmp_path, "--lora.targets=all-linear"))
    assert len(trained(whole)) == 2 * len(LINEAR) * TEXT["num_hidden_layers"]
    whole.active_peft_config.save_pretrained(tmp_path)
    assert (tmp_path / "adapter_config.json").stat().st_size < 3000


@pytest.mark.parametrize(
    ("name", "word", "message"),
    [
        ("LlamaForCausalLM", "targets=(q_proj", "not a valid regular expression"),
        ("LlamaForCausalLM", "targets=q_proj|v_proj", "not found"),
        ("LlamaForCausalLM", "targets=all-linear,lm_haed", "did you mean 'lm_head'"),
        ("LlamaForCausalLM", "modules-to-save=lm_haed", "did you mean 'lm_head'"),
        ("LlamaForCausalLM", "modules-to-save=layers", "No modules were targeted"),
        ("GPT2LMHeadModel", "modules-to-save=lm_head", "can't keep tied"),
        ("Llama4ForCausalLM", "targets=router", "can't adapt the router"),
    ],
)
def test_layers_that_cannot_be_trained_are_refused(tmp_path, name, word, message):
    model = base(tmp_path, name, **EXPERTS.get(name, {}))
    with pytest.raises(ConfigError, match=message):
        add_adapters(model, configured(tmp_path, f"--lora.{word}"))


def test_a_merged_bfloat16_run_loses_nothing_of_its_adapter(tmp_path):
    base(tmp_path).bfloat16().save_pretrained(tmp_path / "base")
    run = Run(tmp_path, "--model.dtype=bfloat16")
    run.check(transformers.AutoModelForCausalLM.from_pretrained(run.export("hf")))
