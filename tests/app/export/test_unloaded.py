"""A merged export has the tensors of its base that the model's class does not load."""

import json
import shutil

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.app.export.gguf_runs import Run, save_base
from tests.models import todays
from thinwire.app.export import pretrained

LORA = ("--lora.rank=2", "--lora.targets=q_proj")
MTP = {"mtp.fc.weight": torch.arange(8.0).view(2, 4) / 3}


def extend_base(home, tensors, **settings):
    path = home / "base" / "model.safetensors"
    stored = load_file(path) | tensors
    save_file({name: x.clone() for name, x in stored.items()}, path, {"format": "pt"})
    path = path.with_name("config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))
    return stored


def read_export(out):
    return load_file(out / "model.safetensors"), json.loads((out / "config.json").read_text())


@pytest.mark.long
def test_the_block_behind_the_last_one_keeps_its_names_and_values(tmp_path):
    todays.save("glm", tmp_path / "base")
    stored = load_file(tmp_path / "base" / "model.safetensors")
    count = todays.config_of("glm").num_hidden_layers
    last = f"layers.{count - 1}."
    block = {n.replace(last, f"layers.{count}."): x for n, x in stored.items() if last in n}
    stored = extend_base(tmp_path, block, num_nextn_predict_layers=1)
    found, settings = read_export(
        Run(tmp_path, "--lora.rank=2", "--lora.targets=o_proj").export("hf")
    )
    assert found.keys() == stored.keys()
    torch.testing.assert_close({name: found[name] for name in block}, block, atol=0, rtol=0)
    assert settings["num_nextn_predict_layers"] == 1


def test_they_get_the_type_of_the_export_and_a_tied_head_is_not_among_them(tmp_path):
    model = save_base(tmp_path, tie_word_embeddings=True)
    constants = {"masked_bias": torch.tensor(-1e9), "mask": torch.ones(2, dtype=torch.bool)}
    extend_base(tmp_path, MTP | constants | {"lm_head.weight": model.lm_head.weight.detach()})
    run = Run(tmp_path)
    pretrained.export_run(
        run.config, run.weights, "hf", run.folder, tmp_path / "out", torch.float16
    )
    found, _ = read_export(tmp_path / "out")
    assert "lm_head.weight" not in found
    expected = constants | {name: x.half() for name, x in MTP.items()}
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=0, rtol=0)


@pytest.mark.long
def test_quantized_ones_are_dequantized(tmp_path):
    save_base(tmp_path)
    values = torch.arange(8.0).view(2, 4)
    parts = {"weight": values.to(torch.float8_e4m3fn), "weight_scale_inv": torch.tensor([[0.5]])}
    parts["input_scale"] = torch.ones(1)
    tensors = {f"mtp.fc.{name}": x for name, x in parts.items()}
    extend_base(tmp_path, tensors, quantization_config={"quant_method": "fp8"})
    found, _ = read_export(Run(tmp_path, *LORA).export("hf"))
    assert [name for name in found if "mtp" in name] == ["mtp.fc.weight"]
    torch.testing.assert_close(found["mtp.fc.weight"], values / 2)


def test_without_the_base_the_configuration_names_no_missing_layer(tmp_path, capsys):
    save_base(tmp_path)
    extend_base(tmp_path, MTP, mtp_num_hidden_layers=1)
    run = Run(tmp_path)
    shutil.rmtree(tmp_path / "base")
    _, settings = read_export(run.export("hf"))
    assert settings["mtp_num_hidden_layers"] == 0
    assert "no layers for multi-token prediction" in capsys.readouterr().err


@pytest.mark.long
def test_a_classifier_has_no_head_of_its_base(tmp_path):
    save_base(tmp_path, pad_token_id=0)
    extend_base(tmp_path, MTP, mtp_num_hidden_layers=1)
    out = Run(tmp_path, "--model.kind=classifier").export("hf")
    auto_class = transformers.AutoModelForSequenceClassification
    model, report = auto_class.from_pretrained(out, output_loading_info=True)
    assert not any(report.values())
    assert model.config.mtp_num_hidden_layers == 0
