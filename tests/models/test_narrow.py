"""The embedding and the head in bfloat16 beside quantized blocks."""

import pytest
import torch
import transformers

import thinwire as tw
from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.planning.precision import prepare_stage
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.quantized import QuantizedLinear

TOKENS = torch.arange(5, 19).view(2, 7)


def loaded(folder, *options):
    words = [f"--model.path={folder}", "--model.kind=causal-lm", "--model.dtype=nf4"]
    config = read_arguments([*words, "--lora.rank=2", "--pipeline.stages=2", *options])
    stages = Pretrained(config, 8, ()).build_stages([0, 1])
    return [prepare_stage(stage, config, torch.device("cpu")) for stage in stages]


def in_bf16(stages):
    return {n for s in stages for n, p in s.named_parameters() if p.dtype == torch.bfloat16}


@pytest.mark.parametrize("tied", [False, True])
def test_a_source_in_bf16_stays_so_and_gives_the_float32_results(tied, tmp_path):
    saved.save(tmp_path, tie_word_embeddings=tied)
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.bfloat16)
    model.save_pretrained(tmp_path)
    stage, model = tw.load(tmp_path, 0, 1, dtype="int8"), model.float()
    model.model.rotary_emb = stage.model.rotary_emb
    for name, layer in stage.named_modules():
        if isinstance(layer, QuantizedLinear):
            model.get_submodule(name).weight.data = layer.weight
    assert stage.lm_head.weight.dtype == torch.float32  # which may be trained here

    def frozen(model):
        return model.requires_grad_(False)

    stage = tw.load(tmp_path, 0, 1, dtype="int8", prepare=frozen)
    assert stage.lm_head.weight.dtype == stage.model.embed_tokens.weight.dtype == torch.bfloat16
    torch.testing.assert_close(stage(TOKENS), model(TOKENS).logits)
    hidden = torch.randn(3, model.config.hidden_size, requires_grad=True)
    found, expected = (
        torch.autograd.grad(m.lm_head(hidden).square().sum(), hidden) for m in (stage, model)
    )
    torch.testing.assert_close(found, expected)


@pytest.mark.long_except("--lora.rank=*")
@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--lora.rank=2", {"model.embed_tokens.weight", "lm_head.weight"}),
        (
            "--lora.modules-to-save=lm_head",
            {"model.embed_tokens.weight"},
        ),
    ],
)
def test_runs_hold_only_the_frozen_embedding_and_head_in_bf16(option, expected, tmp_path):
    assert in_bf16(loaded(saved.save(tmp_path, tie_word_embeddings=False), option)) == expected


@pytest.mark.parametrize(
    ("precision", "dtype"), [("auto", torch.float32), ("bf16", torch.bfloat16)]
)
def test_activations_follow_the_precision_and_cross_in_float32(precision, dtype, tmp_path):
    stages, seen = loaded(saved.save(tmp_path), f"--train.precision={precision}"), set()
    for block in (m for s in stages for m in s.modules() if "DecoderLayer" in type(m).__name__):
        block.register_forward_pre_hook(lambda _, inputs: seen.add(inputs[0].dtype))
    crossing = stages[0](TOKENS)
    assert crossing.dtype == stages[1](crossing).dtype == torch.float32
    assert seen == {dtype}
