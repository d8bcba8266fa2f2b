"""An export that is merged into the base as held computes what its run has computed."""

from __future__ import annotations

import gguf
import pytest
import torch
import transformers

from tests.app.export.gguf_runs import Run, save_base, save_mxfp4_base
from thinwire.app.config.config import QUANTIZED, ConfigError
from thinwire.app.export import export
from thinwire.app.export.pretrained import estimate_gguf_sizes
from thinwire.app.tasks.pretrained.model import Pretrained

IDS = torch.arange(5, 45).view(2, 20)
LORA = ("--lora.rank=2", "--lora.targets=all-linear")
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}


def logits_of_run(run):
    model = Pretrained(run.config, 8, ())
    (stage,) = model.build_stages([0])
    with torch.no_grad():
        for name, tensor in model.named_tensors([stage]).items():
            tensor.copy_(run.weights[name])
        return stage.eval()(IDS)


def distance(run, as_held):
    """Return how far transformers' logits of an export are from those of the run's stage."""
    model = transformers.AutoModelForCausalLM.from_pretrained(run.export("hf", as_held=as_held))
    with torch.no_grad():
        return float((model(IDS).logits - logits_of_run(run)).abs().max())


def test_only_the_held_base_gives_the_logits_of_an_nf4_run(tmp_path):
    save_base(tmp_path, intermediate_size=328)  # This has a kept column, and a short group.
    run = Run(tmp_path, *LORA, "--model.dtype=nf4")
    assert distance(run, True) < 1e-4 < 0.1 < distance(run, False)


@pytest.mark.long
@pytest.mark.parametrize("dtype", QUANTIZED)
@pytest.mark.parametrize(
    ("family", "changes", "option"),
    [
        ("llama", {"tie_word_embeddings": True}, "--lora.tokens=5,6"),
        ("llama", {}, "--lora.modules-to-save=lm_head,down_proj"),
        ("gpt2", {}, "--lora.targets=c_attn"),  # Its matrices are transposed.
        ("qwen3_moe", EXPERTS, "--lora.targets=q_proj,experts.down_proj"),
    ],
)
def test_other_runs_have_their_logits_too(dtype, family, changes, option, tmp_path):
    save_base(tmp_path, family, **changes)
    assert distance(Run(tmp_path, *LORA, f"--model.dtype={dtype}", option), True) < 1e-4


@pytest.mark.long
def test_a_gguf_file_has_the_experts_of_gpt_oss_as_held_and_its_announced_size(tmp_path):
    save_mxfp4_base(tmp_path)
    run = Run(tmp_path, *LORA, "--lora.targets=q_proj", "--model.dtype=nf4")
    assert distance(run, True) < 1e-3
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "hf-f32")
    tensors = {x.name: x for x in gguf.GGUFReader(run.export("gguf", "q8_0", True)).tensors}
    down = tensors["blk.0.ffn_down_exps.weight"]
    expected = merged.model.layers[0].mlp.experts.down_proj.detach().mT
    found = torch.tensor(gguf.dequantize(down.data, down.tensor_type))
    assert (found - expected).abs().max() <= expected.abs().max() / 200
    size = sum(x.n_bytes for x in tensors.values())
    assert estimate_gguf_sizes(run.config, run.folder, ["q8_0"]) == [size]


@pytest.mark.long
def test_the_original_base_is_not_rounded_as_a_run_in_bfloat16_held_it(tmp_path):
    save_base(tmp_path)
    run = Run(tmp_path, "--lora.rank=2", "--lora.targets=q_proj", "--model.dtype=bfloat16")
    folders = [run.config.model.source, run.export("hf", as_held=False), run.export("hf")]
    models = [transformers.AutoModelForCausalLM.from_pretrained(folder) for folder in folders]
    base, original, held = (model.model.layers[0].mlp.up_proj.weight for model in models)
    assert torch.equal(original, base)
    assert torch.equal(held, base.bfloat16().float())
    assert not torch.equal(held, base)


def test_an_adapter_has_no_base_to_choose(tmp_path):
    with pytest.raises(ConfigError, match="leave --merge-into out"):
        export.export_run(None, tmp_path, "adapter", tmp_path / "out", merge_into="held")


@pytest.mark.long_except("default")
@pytest.mark.parametrize(
    "option",
    ["--lora.targets=all-linear", "--lora.modules-to-save=lm_head"],
    ids=["default", "head"],
)
def test_the_announced_size_is_that_of_the_gguf_file_of_a_tied_model(option, tmp_path):
    save_base(tmp_path, tie_word_embeddings=True)
    run = Run(tmp_path, "--lora.rank=2", option)
    size = sum(x.n_bytes for x in gguf.GGUFReader(run.export("gguf", "q8_0")).tensors)
    assert estimate_gguf_sizes(run.config, run.folder, ["q8_0"]) == [size]
