"""Fused experts in int8 and NF4, beside transformers and PEFT on the dequantized weights."""

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

import thinwire as tw
from tests.app import pooled_runs as runs
from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.export.export import export_run
from thinwire.app.runs.inference_settings import load_to_evaluate
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.experts import QuantizedExperts
from thinwire.models.quantized import QuantizedLinear, count_parameters
from thinwire.models.stored_weights import plain_name
from thinwire.pipeline.single_process import process_group

SIZES = {"vocab_size": 128, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 8}
SIZES |= {"num_experts_per_tok": 2, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
FAMILIES = {
    "mixtral": {"num_local_experts": 4},
    "qwen3_moe": {"num_experts": 32, "moe_intermediate_size": 8},  # Some get no token.
    "gpt_oss": {"num_local_experts": 4},  # transposed, interleaved and with biases
    "llama4_text": {"num_local_experts": 4, "intermediate_size_mlp": 24},
    "nemotron_h": {  # ungated
        "layers_block_type": ["attention", "moe"],
        "n_routed_experts": 4,
        "moe_intermediate_size": 8,
        "moe_shared_expert_intermediate_size": 8,
    },
}
TOKENS = torch.arange(5, 19).view(2, 7)


def save(folder, family, **changes):
    config = transformers.AutoConfig.for_model(family, **SIZES | FAMILIES.get(family, {}) | changes)
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    with torch.no_grad():  # Biases that begin as 0 would hide a mistake.
        for parameter in model.parameters():
            parameter.normal_(std=0.3)
    model.save_pretrained(folder)
    return model.eval()


def with_lora(model):
    names = {n.rpartition(".")[2] for n, p in model.named_parameters() if p.dim() == 3}
    targets = [f"experts.{name}" for name in sorted(names)]
    config = peft.LoraConfig(r=2, lora_alpha=6, target_modules=[], target_parameters=targets)
    return peft.get_peft_model(model, config)


def modules_of(stages, kind):
    return {n: m for stage in stages for n, m in stage.named_modules() if isinstance(m, kind)}


@torch.no_grad()
def dequantize_into(model, stages):
    """Give a model of transformers the rounded weights of the stages."""
    layers = modules_of(stages, QuantizedLinear)
    values = {plain_name(f"{name}.weight"): layer.weight for name, layer in layers.items()}
    for name, experts in modules_of(stages, QuantizedExperts).items():
        stacked = torch.stack([layer.weight for layer in experts])
        values[plain_name(name)] = stacked.mT if experts.is_transposed else stacked
    for name, parameter in model.named_parameters():
        rounded = values.get(name, parameter)
        assert (rounded - parameter).norm() <= 0.12 * parameter.norm()
        parameter.copy_(rounded)


def logits_of(stages, tokens=TOKENS):
    outputs = (tokens,)
    for stage in stages:
        outputs = stage(*outputs)
        outputs = outputs if isinstance(outputs, tuple) else (outputs,)
    return outputs[0]


@pytest.mark.long_except("qwen3_moe")
@pytest.mark.parametrize("family", FAMILIES)
def test_lora_has_the_logits_and_gradients_of_peft_on_the_rounded_weights(family, tmp_path):
    model = save(tmp_path, family)
    stages = tw.load(tmp_path, [0, 1], 2, dtype="nf4", prepare=with_lora)
    found = {name: p for stage in stages for name, p in stage.named_parameters()}
    assert all(p.dim() < 3 for p in found.values())
    dequantize_into(model, stages)
    with_lora(model)
    expected = {name: p for name, p in model.named_parameters() if p.requires_grad}
    with torch.no_grad():
        for name, parameter in expected.items():
            found[name].copy_(parameter.normal_(std=0.2))
    logits = logits_of(stages), model(TOKENS).logits
    torch.testing.assert_close(*logits, atol=1e-4, rtol=0)
    for x in logits:
        x.square().sum().backward()
    for name, parameter in expected.items():
        assert (found[name].grad - parameter.grad).norm() < 1e-4 * parameter.grad.norm(), name


@pytest.mark.long
def test_a_token_that_continues_a_text_has_the_logits_of_the_whole_text(tmp_path):
    model = save(tmp_path, "qwen3_moe")
    stage = tw.load(tmp_path, 0, 1, dtype="int8")
    dequantize_into(model, [stage])
    with torch.inference_mode():
        stage(TOKENS[:1, :-1], cache=(cache := stage.new_cache()))
        found, expected = stage(TOKENS[:1, -1:], cache=cache), model(TOKENS[:1]).logits[:, -1:]
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(("form", "share"), [("int8", 0.53), ("nf4", 0.3)])
def test_experts_take_a_share_of_the_memory_of_bfloat16(form, share):
    weight = torch.randn(2, 2048, 768)  # as the down projection of Qwen3-30B-A3B
    experts = QuantizedExperts(weight, False, form, "cpu")
    assert sum(x.nbytes for x in experts.buffers()) <= share * 2 * weight.numel()
    assert count_parameters(experts) == weight.numel()


def test_nothing_as_large_as_an_expert_is_kept_for_the_backward_pass(tmp_path):
    save(tmp_path, "mixtral", hidden_size=128, intermediate_size=128)
    stage, sizes = tw.load(tmp_path, 0, 2, dtype="int8", prepare=with_lora), []
    with torch.autograd.graph.saved_tensors_hooks(
        lambda x: sizes.append(x.untyped_storage().nbytes()), lambda _: None
    ):
        logits_of([stage], TOKENS[:1])
    assert 0 < max(sizes) < 128 * 128 * 4


@pytest.mark.long
def test_bfloat16_activations_give_nearly_the_result_of_float32(tmp_path):
    save(tmp_path, "gpt_oss")
    stage = tw.load(tmp_path, 0, 1, dtype="int8", prepare=with_lora)
    route = torch.tensor([[0, 3], [3, 1]]), torch.tensor([[0.3, 0.7], [0.5, 0.5]])
    experts, x = stage.model.layers[0].mlp.experts, torch.randn(2, 16).bfloat16()
    found, expected = experts(x, *route), experts(x.float(), *route)
    found.sum().backward()
    assert found.dtype == torch.bfloat16
    assert (found - expected).norm() < 0.03 * expected.norm()


def test_experts_of_an_unknown_layout_stay_wide_and_are_named(tmp_path, caplog):
    save(tmp_path, "jetmoe", num_local_experts=4, kv_channels=8)
    tw.load(tmp_path, 0, 1, dtype="int8")
    assert "not quantized to int8: model.layers.*.mlp.input_linear.weight, " in caplog.text


def test_a_run_quantizes_its_experts(tmp_path):
    save(tmp_path, "mixtral")
    words = [f"--model.path={tmp_path}", "--model.kind=causal-lm", "--model.dtype=nf4"]
    words += ["--lora.rank=2", "--pipeline.stages=1"]
    stages = Pretrained(read_arguments(words), 8, ()).build_stages([0])
    assert len(modules_of(stages, QuantizedExperts)) == 4


def trained(base, *options):
    """Take two steps with all-linear LoRA; return the losses and the exported adapter."""
    saved.tokenizer().save_pretrained(base)
    words = [f"--model.path={base}", f"--data.path={saved.chats(base / 'chats.jsonl')}"]
    words += ["--lora.rank=2", "--lora.targets=all-linear", "--train.router-loss=0.1", "--steps=2"]
    words += ["--link.transport=memory", "--link.rate=none", "--forward=raw", "--backward=raw"]
    words += ["--train.optimizer=sgd", "--train.lr=0.1", "--model.context=32", "--train.batch=2"]
    run, out = base / "run", base / "adapter"
    with process_group():
        words += ["--pipeline.microbatches=1", *options]
        assert runs.run(0, 1, words, str(run)).how == "complete"
    assert export_run(load_to_evaluate(run, {}), run, "adapter", out) == 0
    losses = [[r["loss"], r["aux_loss"]] for r in read_metrics(run) if "loss" in r]
    return losses, load_file(out / "adapter_model.safetensors")


@pytest.mark.long
def test_a_run_in_two_stages_equals_one_on_the_rounded_weights(tmp_path):
    model = save(tmp_path / "base", "mixtral")
    dequantize_into(model, [tw.load(tmp_path / "base", 0, 1, dtype="nf4")])
    for layer in (model.model.embed_tokens, model.lm_head):
        layer.bfloat16().float()
    model.save_pretrained(tmp_path / "rounded")
    options = "--model.dtype=nf4", "--train.recompute", "--pipeline.stages=2"
    found = trained(tmp_path / "base", *options)
    expected = trained(tmp_path / "rounded", "--pipeline.stages=1")
    assert any("experts.lora_B" in name and x.any() for name, x in found[1].items())
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)
