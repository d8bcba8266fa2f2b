"""What is said of a model that can't be trained as it was asked for: what it is, and the cure."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.config.config import ConfigError, ResolvedConfig
from thinwire.app.jobs.inputs import resolve_plan
from thinwire.app.planning.resolve.consistency import complete_config

LLAMA = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "num_hidden_layers": 2}
VIT = {"model_type": "vit", "architectures": ["ViTForImageClassification"]}
OWN = {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"}


@pytest.mark.long_except("*custom code", "*without its model*", "*it is a vit*")
@pytest.mark.parametrize(
    ("files", "words", "says"),
    [
        ({"config.json": LLAMA, "pytorch_model.bin": 0}, [], "save it again with transformers"),
        ({"config.json": {"model_type": "own", "auto_map": OWN}}, [], "needs custom code"),
        ({"config.json": {"model_type": "own"}}, [], "transformers .* does not know; pip install"),
        ({"adapter_config.json": {}}, [], "is an adapter without its model; train it further"),
        ({"config.json": VIT}, ["--model.kind=causal-lm"], "it is a vit; set .* image-classifier"),
        ({"config.json": VIT}, [], "no images in"),
    ],
)
def test_one_line_says_what_is_wrong_with_a_model(
    files: dict[str, Any],
    words: list[str],
    says: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("model").mkdir()
    saved.tokenizer().save_pretrained("model")
    for name, content in files.items():
        Path("model", name).write_text(json.dumps(content))
    Path("a.txt").write_text("one two three red " * 200)
    config = complete_config(read_arguments(["--model.path=model", "--data.path=a.txt", *words]))
    with pytest.raises(ConfigError, match=says) as caught:
        resolve_plan(ResolvedConfig.freeze(config), tmp_path)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("config", "words", "kind"),
    [
        (LLAMA, [], "causal-lm"),
        (LLAMA, ["--data.label=stars"], "classifier"),
        (VIT, [], "image-classifier"),
        ({"architectures": ["Dinov2Model"], "image_size": 518}, [], "image-classifier"),
        ({"architectures": ["BertForTokenClassification"]}, [], "token-classifier"),
        ({"architectures": ["T5Model"], "is_encoder_decoder": True}, [], "seq2seq"),
    ],
)
def test_the_configuration_tells_a_models_kind(
    config: dict[str, Any], words: list[str], kind: str, tmp_path: Path
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert read_arguments([f"--model.path={tmp_path}", *words]).model.kind == kind
