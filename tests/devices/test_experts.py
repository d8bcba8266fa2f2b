"""Quantized experts on an accelerator."""

import sys

import pytest
import torch

import thinwire as tw
from tests.devices.common import CLOSE, KIND, on_an_accelerator, on_cuda, simulated
from tests.devices.test_quantized import Kernels, computing_in, kernels_of, one_block, with_weights
from tests.models.test_experts import FAMILIES, TOKENS, save, with_lora
from thinwire.models import batched_experts
from thinwire.models.experts import QuantizedExperts

pytestmark = on_an_accelerator
COUNTS = {
    "even": [40] * 32,
    "skewed": [1000 // (1 + 7 * k % 32) ** 2 for k in range(32)],
    "one busy": [1] * 31 + [1000],
    "one token": [0] * 9 + [1] + [0] * 22,
}


def output_and_gradients(experts, inputs):
    output = experts(*inputs)
    trained = [p for p in experts.parameters() if p.requires_grad]
    return output, *torch.autograd.grad(output.square().sum(), [inputs[0], *trained])


@simulated
def test_quantized_experts_with_lora_wait_once_and_have_the_results_of_the_cpu(tmp_path):
    save(tmp_path, "gpt_oss")
    stages = [tw.load(tmp_path, 0, 1, d, dtype="nf4", prepare=with_lora) for d in ("cpu", KIND)]
    on_host, on_device = (stage.model.layers[0].mlp.experts for stage in stages)
    weights, indices = torch.rand(6, 4).topk(2)
    inputs = torch.randn(6, 16, requires_grad=True), indices, weights
    moved = [x.to(KIND) for x in inputs]
    output_and_gradients(on_device, moved)  # The first call copies the NF4 table to the device.
    with sys.modules["fake_gpu"].counted() as counts:
        found = output_and_gradients(on_device, moved)
    assert counts.calls["sync"] + counts.calls["event"] == 1
    expected = output_and_gradients(on_host, inputs)
    torch.testing.assert_close(found, expected, atol=CLOSE, rtol=CLOSE, check_device=False)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_layout_has_the_logits_and_gradients_of_the_cpu(family, tmp_path):
    def prepare(model):
        model.gradient_checkpointing_enable()
        return with_lora(model)

    save(tmp_path, family)
    results = []
    for device in ("cpu", KIND):
        stage = tw.load(tmp_path, 0, 1, dtype="int8", prepare=prepare).train()
        trained = [p for p in stage.parameters() if p.requires_grad]
        torch.manual_seed(0)
        for parameter in trained:
            parameter.detach().normal_(std=0.2)
        logits = stage.to(device)(TOKENS.to(device))
        results.append([logits, *torch.autograd.grad(logits.square().mean(), trained)])
    torch.testing.assert_close(*results, atol=CLOSE, rtol=CLOSE, check_device=False)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize(
    ("form", "adapters"),
    [
        ("int8", 0),
        ("nf4", 2),
        *(pytest.param(x, 1, marks=pytest.mark.long) for x in ("int6", "mxfp4")),
    ],
)
@pytest.mark.parametrize("routing", COUNTS)
def test_any_routing_gives_each_token_its_own_expert(routing, form, adapters, dtype, monkeypatch):
    monkeypatch.setattr(batched_experts, "_VALUES_AT_ONCE", 100_000)  # 5 or 6 experts
    torch.manual_seed(0)
    counts = COUNTS[routing]
    experts = QuantizedExperts(torch.randn(32, 24, 650), False, form, "cpu")
    weights = [layer.weight for layer in experts]
    shapes = [(sum(counts), 650), *[(32, 650, 2), (32, 2, 24)] * adapters]
    leaves = [torch.randn(shape, requires_grad=True) for shape in shapes]
    outer = torch.randn(sum(counts), 24)
    x, *factors = leaves
    for a, b in zip(factors[::2], factors[1::2], strict=True):
        weights = [weight + change.T for weight, change in zip(weights, a @ b, strict=True)]
    expected = torch.cat([own @ w.T for own, w in zip(x.split(counts), weights, strict=True)])
    x, *factors = (leaf.to(KIND) for leaf in leaves)
    experts.to(KIND).adapters = list(zip(factors[::2], factors[1::2], [1] * adapters, strict=True))
    with computing_in(dtype):
        found = experts(x.split(counts)).cpu()
    assert found.dtype == dtype
    results = ([y, *torch.autograd.grad(y, leaves, outer)] for y in (found.float(), expected))
    for ours, exact in zip(*results, strict=True):
        assert (ours - exact).norm() < max(2 * torch.finfo(dtype).eps, CLOSE) * exact.norm()


@on_cuda
def test_a_small_change_of_an_adapter_is_not_rounded_away():
    experts = QuantizedExperts(torch.randn(2, 64, 64) / 16, False, "nf4", KIND)
    inputs = torch.rand(1024, 64).bfloat16().to(KIND).chunk(2)
    before = experts(inputs).float()
    change = 1e-4  # a tenth of the spacing of the results
    factors = torch.full((2, 64, 1), 1 / 32), torch.full((2, 1, 64), change)
    experts.adapters = [(*(factor.to(KIND) for factor in factors), 1)]
    assert float((experts(inputs) - before).mean()) == pytest.approx(change, rel=0.15)


@pytest.mark.parametrize("routing", COUNTS)
def test_skewed_routing_adds_little_arithmetic_and_few_launches(routing):
    counts = COUNTS[routing]
    experts = QuantizedExperts(torch.randn(32, 64, 64), False, "int8", KIND)
    inputs = torch.randn(sum(counts), 64).bfloat16().to(KIND).split(counts)
    with Kernels() as kernels:
        experts(inputs)
    busy = len(counts) - counts.count(0)
    assert kernels.multiplications <= (1.25 * sum(counts) + 16 * busy) * 64 * 64
    assert kernels.launches <= 25
    assert kernels.misaligned == 0


@simulated
@pytest.mark.parametrize("adapted", [[], ["experts.gate_up_proj", "experts.down_proj"]])
@pytest.mark.parametrize("form", ["int8", "nf4"])
def test_128_experts_take_at_most_twice_the_launches_of_8(form, adapted):
    sizes = {"hidden_size": 320, "moe_intermediate_size": 320, "num_experts_per_tok": 8}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2}
    launches = []
    for count in (8, 128):
        model = one_block("qwen3_moe", **sizes, num_experts=count)
        stage = with_weights(model, form, target_parameters=adapted)
        launches.append(kernels_of(stage, 256).launches)
    assert launches[1] <= 2 * launches[0]


def test_moved_experts_hold_their_codes_once():
    experts = QuantizedExperts(torch.randn(4, 64, 640), False, "nf4", "cpu").to(KIND)
    held = [*experts.buffers(), *experts._stacks.values()]
    storages = {x.untyped_storage().data_ptr(): x.untyped_storage().nbytes() for x in held}
    assert {x.device.type for x in held} == {KIND}
    assert sum(storages.values()) == sum(x.nbytes for x in experts.buffers())
