"""Quantized checkpoints have the weights that their own library dequantizes them to."""

import json
import re

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, BitsAndBytesConfig
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

import thinwire as tw
from tests.app.tasks.pretrained.test_adapters import CLASSES, EXPERTS, Run, base, configured
from tests.models import saved
from tests.models.families import tokens
from tests.models.test_checkpoints import rewrite
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models import dequantizing, quantized, weight_encoding


def set_method(folder, **settings):
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"quantization_config": settings}))


def in_bitsandbytes(home, name="LlamaForCausalLM", dtype=torch.float32, **settings):
    """Write ``home / "base"`` with bitsandbytes, and return the model that it dequantizes."""
    pytest.importorskip("bitsandbytes")
    base(home / "plain", name)
    config = BitsAndBytesConfig(**({"load_in_4bit": "load_in_8bit" not in settings} | settings))
    model = AutoModelForCausalLM.from_pretrained(
        home / "plain" / "base", quantization_config=config, dtype=dtype, device_map="cpu"
    )
    model.save_pretrained(home / "base", max_shard_size="3KB")
    saved.tokenizer().save_pretrained(home / "base")
    return model.dequantize(dtype=dtype).float()


def in_fp8(home, block, name="LlamaForCausalLM"):
    """Write a checkpoint with random values and scales in the projections of its blocks."""
    base(home, name, **EXPERTS.get(name, {})).save_pretrained(folder := home / "base")

    def change(weights):
        for key in [key for key in weights if key.endswith("_proj.weight")]:
            shape = weights[key].shape
            grid = [-(-size // step) for size, step in zip(shape, block or (), strict=False)]
            weights[key] = (64 * torch.randn(shape)).to(torch.float8_e4m3fn)
            weights[f"{key}_scale_inv"] = (1 + torch.rand(grid)) / 512

    rewrite(folder, change)
    set_method(folder, quant_method="fp8", weight_block_size=block)
    return folder


def in_mxfp4(home):
    sizes = {"hidden_size": 64, "intermediate_size": 32}
    base(home, "GptOssForCausalLM", **sizes, num_local_experts=4, num_experts_per_tok=2)

    def change(weights):
        for key in [key for key in weights if key.endswith("_proj")]:
            experts, inputs, outputs = weights.pop(key).shape
            grid = (experts, outputs, inputs // 32)
            weights[f"{key}_blocks"] = torch.randint(256, (*grid, 16), dtype=torch.uint8)
            weights[f"{key}_scales"] = torch.randint(120, 124, grid, dtype=torch.uint8)

    rewrite(home / "base", change)
    set_method(home / "base", quant_method="mxfp4")
    return home / "base"


def logits(folder, dtype=torch.float32):
    x = tokens(2)
    with torch.no_grad():
        for stage in tw.load(folder, [0, 1], 2, dtype=dtype):
            x = stage.eval()(x)
    return x


def assert_same_logits(folder, model, atol=0.0):
    with torch.no_grad():
        expected = model.eval()(tokens(2)).logits
    torch.testing.assert_close(logits(folder, model.dtype), expected, rtol=0, atol=atol)


@pytest.mark.parametrize(
    "settings",
    [
        {"bnb_4bit_quant_type": "nf4"},
        {"bnb_4bit_quant_type": "fp4", "bnb_4bit_quant_storage": torch.bfloat16},
        {"bnb_4bit_quant_type": "fp4", "bnb_4bit_use_double_quant": True},
        {
            "bnb_4bit_quant_type": "nf4",
            "bnb_4bit_use_double_quant": True,
            "llm_int8_skip_modules": ["lm_head", "model.layers.1.mlp"],
            "dtype": torch.bfloat16,
        },
        {"bnb_4bit_quant_type": "nf4", "name": "GPT2LMHeadModel"},
        {"load_in_8bit": True},
    ],
)
def test_bitsandbytes_gives_the_logits_of_its_dequantized_model(settings, tmp_path):
    assert_same_logits(tmp_path / "base", in_bitsandbytes(tmp_path, **settings))


@pytest.mark.parametrize(
    ("name", "block"),
    [("LlamaForCausalLM", None), ("LlamaForCausalLM", [4, 8]), ("Qwen3MoeForCausalLM", [4, 8])],
)
def test_fp8_gives_the_logits_of_transformers(name, block, tmp_path):
    folder = in_fp8(tmp_path, block, name)
    config = transformers.FineGrainedFP8Config(dequantize=True)
    assert_same_logits(
        folder, AutoModelForCausalLM.from_pretrained(folder, quantization_config=config)
    )


def test_the_last_blocks_of_fp8_may_be_cut_off(tmp_path):
    folder, name = in_fp8(tmp_path, [16, 12]), "model.layers.0.mlp.up_proj.weight"
    stored = load_file(folder / "model.safetensors")
    scales = torch.kron(stored[f"{name}_scale_inv"], torch.ones(16, 12))[:24, :16]
    assert torch.equal(tw.load(folder, 0, 2).named_tensors()[name], stored[name].float() * scales)


@pytest.mark.long_except("dtype0")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mxfp4_gives_the_logits_of_transformers(dtype, tmp_path):
    folder, config = in_mxfp4(tmp_path), transformers.Mxfp4Config(dequantize=True)
    model = AutoModelForCausalLM.from_pretrained(folder, quantization_config=config, dtype=dtype)
    assert_same_logits(folder, model)


def held_experts(stage):
    """Return the first block's down projections as [experts, inputs, outputs]."""
    (experts,) = (x for name, x in stage.named_modules() if re.search(r"\.0\..*down_proj$", name))
    return torch.stack([layer.weight.T for layer in experts])


@pytest.mark.long_except("True-*")
@pytest.mark.parametrize(("is_run", "form"), [(True, "int6"), (False, "nf4")])
def test_published_mxfp4_keeps_its_values_and_its_size(is_run, form, tmp_path):
    folder = in_mxfp4(tmp_path)
    name = "model.layers.0.mlp.experts.down_proj"
    stored = load_file(folder / "model.safetensors")
    expected = convert_moe_packed_tensors(
        stored[f"{name}_blocks"], stored[f"{name}_scales"]
    ).float()
    if not is_run:
        stage = tw.load(folder, 0, 2, dtype=form)
    else:
        words = f"--model.dtype={form}", "--lora.rank=2"
        model = Pretrained(
            configured(tmp_path, *words, "--lora.targets=q_proj,experts.down_proj"), 8, ()
        )
        estimate, _ = model.estimate_weight_size([0])
        (stage,) = model.build_stages([0])
        codes = [x for name, x in stage.named_buffers() if "rotary" not in name]
        assert estimate == sum(x.nbytes for x in (*stage.parameters(), *codes))
    assert torch.equal(held_experts(stage), expected)


def test_published_mxfp4_is_loaded_without_decoding_or_encoding(tmp_path, monkeypatch):
    folder = in_mxfp4(tmp_path)
    monkeypatch.delattr(dequantizing, "_decode_mxfp4")
    monkeypatch.delattr(weight_encoding, "mxfp4_levels")
    assert held_experts(tw.load(folder, 0, 2, dtype="int8")).any()


def test_mxfp4_of_any_scale_has_the_values_that_quantizing_it_again_would_give(tmp_path):
    name = "model.layers.0.mlp.experts.down_proj"
    blocks = torch.randint(256, (4, 64, 1, 16), dtype=torch.uint8)
    scales = torch.arange(256).clamp(max=254).to(torch.uint8).view(4, 64, 1)
    blocks[scales > 252] &= 0xBB  # Larger levels would overflow.
    blocks[0, 0] = 0x80  # zeros of both signs
    blocks[3, 0] = 0x08
    folder = in_mxfp4(tmp_path)
    rewrite(folder, lambda w: w.update({f"{name}_blocks": blocks, f"{name}_scales": scales}))
    found = held_experts(tw.load(folder, 0, 2, dtype="int8"))
    for held, matrix in zip(found, convert_moe_packed_tensors(blocks, scales), strict=True):
        quantized.quantize(layer := torch.nn.Linear(1, 1), matrix.T.float(), "mxfp4")
        assert torch.equal(held, layer.weight.T)


@pytest.mark.parametrize(
    ("scales", "says"),
    [
        (torch.full((4, 64, 1), 255, dtype=torch.uint8), "not finite"),
        (torch.ones(4, 64, 2, dtype=torch.uint8), "cannot be dequantized from mxfp4.*scales"),
    ],
)
def test_mxfp4_with_invalid_scales_is_refused(scales, says, tmp_path):
    folder = in_mxfp4(tmp_path)
    rewrite(folder, lambda w: w.update({"model.layers.0.mlp.experts.down_proj_scales": scales}))
    with pytest.raises(ValueError, match=says):
        tw.load(folder, 0, 2, dtype="int8")


def test_experts_that_an_mxfp4_checkpoint_has_unpacked_get_the_type_of_the_run(tmp_path):
    base(tmp_path, "GptOssForCausalLM", num_local_experts=4, num_experts_per_tok=2)
    expected = held_experts(tw.load(tmp_path / "base", 0, 2, dtype="int8"))
    set_method(tmp_path / "base", quant_method="mxfp4")
    assert torch.equal(held_experts(tw.load(tmp_path / "base", 0, 2, dtype="int8")), expected)


def test_a_quantized_source_is_quantized_anew_as_its_dequantized_model(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(folder := in_fp8(tmp_path, [4, 8]))
    plain = transformers.LlamaForCausalLM(base(tmp_path / "other").config)
    plain.load_state_dict(model.state_dict())
    plain.save_pretrained(tmp_path / "plain")
    assert torch.equal(logits(folder, "nf4"), logits(tmp_path / "plain", "nf4"))


@pytest.mark.parametrize("method", ["gptq", "awq", "compressed-tensors"])
def test_other_methods_are_refused_by_name(method, tmp_path):
    base(tmp_path)
    set_method(tmp_path / "base", quant_method=method)
    with pytest.raises(ValueError, match=f"quantized with the method '{method}'"):
        tw.load(tmp_path / "base", 0, 2)


@pytest.mark.parametrize("scales", [None, torch.ones(5, 3)])
def test_values_without_fitting_scales_are_refused(scales, tmp_path):
    name = "model.layers.0.mlp.up_proj.weight_scale_inv"
    folder = in_fp8(tmp_path, [4, 8])
    rewrite(folder, lambda w: w.pop(name) if scales is None else w.update({name: scales}))
    with pytest.raises(ValueError, match=r"up_proj.weight cannot be dequantized from fp8.*scales"):
        tw.load(folder, 0, 2)


@pytest.mark.parametrize(
    "scales", ["weight_scale_inv", "weight_scale", "SCB", "scale", "scale_weight", None]
)
def test_without_a_method_only_weights_that_have_no_scales_are_read(scales, tmp_path):
    layer = "model.layers.0.mlp.up_proj"
    values = base(tmp_path).get_submodule(layer).weight.detach().to(torch.float8_e4m3fn)
    tensors = {f"{layer}.weight": values} | ({f"{layer}.{scales}": torch.ones(1)} if scales else {})
    rewrite(tmp_path / "base", lambda weights: weights.update(tensors))
    if scales is None:
        loaded = tw.load(tmp_path / "base", 0, 2).named_tensors()
        assert torch.equal(loaded[f"{layer}.weight"], values.float())
    else:
        with pytest.raises(ValueError, match=f"{layer}.{scales} shows.*no quantization_config"):
            tw.load(tmp_path / "base", 0, 2)


def test_a_merged_export_is_unquantized(tmp_path):
    in_mxfp4(tmp_path)
    run = Run(tmp_path)
    run.check(AutoModelForCausalLM.from_pretrained(run.export("hf")))
    assert "quantization_config" not in (tmp_path / "hf" / "config.json").read_text()


def test_an_adapter_names_its_quantized_base(tmp_path):
    folder, run = in_fp8(tmp_path, [4, 8]), Run(tmp_path)
    out = run.export("adapter")
    assert peft.PeftConfig.from_pretrained(out).base_model_name_or_path == str(folder)
    run.check(peft.AutoPeftModelForCausalLM.from_pretrained(out))


def test_the_base_beside_a_classifiers_adapter_stays_quantized(tmp_path):
    in_bitsandbytes(tmp_path)
    out = Run(tmp_path, "--model.kind=classifier", classes=CLASSES).export("adapter")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(out, device_map="cpu")
    original = AutoModelForCausalLM.from_pretrained(tmp_path / "base", device_map="cpu")
    assert torch.equal(*(m.model.layers[0].mlp.up_proj.weight for m in (model, original)))
