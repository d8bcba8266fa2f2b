"""Quantized layers on an accelerator: their values, and their budgets of launches and bytes."""

import contextlib

import peft
import pytest
import torch
import transformers
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import thinwire as tw
from tests.devices.common import KIND, on_an_accelerator, on_cuda, simulated
from thinwire.models import initial_weights, kernel_choice, loading, lora, narrow, quantized
from thinwire.models.counting.blocks import BlockCounter, Computation

pytestmark = on_an_accelerator
DTYPES = [torch.bfloat16, torch.float16, torch.float32]


@pytest.fixture(autouse=True)
def without_kernels(monkeypatch):
    monkeypatch.setattr(kernel_choice, "choose_way", lambda *_: kernel_choice.Way())


class Kernels(TorchDispatchMode):
    """Counts launches, the arithmetic of products, and the bytes that other operators move."""

    launches = nbytes = misaligned = multiplications = 0

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        result = op(*args, **(kwargs or {}))
        name = op.overloadpacket.__name__
        read = [x for x in tree_leaves(args) if torch.is_tensor(x)]
        written = [x for x in tree_leaves(result) if torch.is_tensor(x) and not x.is_cpu]
        if op.is_view or "empty" in name or name == "_unsafe_view" or not written:
            return result
        self.launches += 1
        if name.rstrip("_").endswith("mm"):
            left, right = read[-2:]
            self.multiplications += left.numel() * right.shape[-1]
            if any(n * left.itemsize % 16 for n in (*left.shape[-2:], right.shape[-1])):
                self.misaligned += 1
        elif name == "index_copy_":  # It touches only the places that it is given.
            self.nbytes += read[1].nbytes + 2 * read[2].nbytes
        else:
            self.nbytes += sum(x.nbytes for x in (*read, *written))
        return result


def computing_in(dtype):
    return contextlib.nullcontext() if dtype == torch.float32 else torch.autocast(KIND, dtype)


def one_block(family, **sizes):
    """Return a model with one block on the meta device."""
    config = transformers.AutoConfig.for_model(family, vocab_size=64, num_hidden_layers=1, **sizes)
    return loading.build_skeleton("", transformers.AutoModelForCausalLM, config, torch.float32)


def with_weights(model, form, **settings):
    """Return the model as a quantized stage with LoRA on the device."""
    config = peft.LoraConfig(**{"r": 16, "target_modules": "all-linear"} | settings)
    with initial_weights.parameters_on_meta():
        adapted = peft.get_peft_model(model, config)
    (stage,) = tw.split(adapted, 1)
    return loading.improvise(stage, model, torch.device(KIND), form, True, False).train()


def kernels_of(stage, tokens, dtype=torch.bfloat16):
    """Count a forward and a backward pass."""
    stage.enable_input_require_grads()
    ids = torch.randint(64, (1, tokens)).to(KIND)
    with Kernels() as kernels:
        with computing_in(dtype):
            logits = stage(ids)
        logits.float().sum().backward()
    return kernels


def quantized_layer(inputs, outputs, form):
    torch.manual_seed(0)
    layer = nn.Linear(inputs, outputs).requires_grad_(False)
    # The rows' sizes vary, so that the scales have many exponents.
    quantized.quantize(layer, torch.randn(outputs, inputs) * torch.rand(outputs, 1).add(0.01), form)
    return layer


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("inputs", [7, 640, 1001])
@pytest.mark.parametrize("form", [*quantized.GROUPS, "mxfp4"])
def test_widened_values_are_those_of_the_cpu_rounded_once(form, inputs, dtype):
    layer = quantized_layer(inputs, 90, form)
    expected = layer.weight.to(dtype)
    subnormal = 2**-24 if (form, dtype) == ("nf4", torch.float16) else 0
    found = layer.to(KIND)._widen(dtype).cpu()
    torch.testing.assert_close(found, expected, atol=subnormal, rtol=0)


@simulated
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("form", ["int8", "nf4", "narrow"])
def test_both_passes_err_as_one_product_does(form, dtype, monkeypatch):
    monkeypatch.setattr(narrow, "VALUES_PER_SLICE", 1)
    if form == "narrow":
        layer = nn.Linear(330, 1000).bfloat16().requires_grad_(False)
        narrow.narrow(layer)
    else:
        layer = quantized_layer(330, 1000, form)
    weight = layer.weight.to(dtype).double()
    x, outer = torch.randn(2, 8, 330).to(dtype), torch.randn(2, 8, 1000).to(dtype)
    moved = x.float().to(KIND).requires_grad_()
    with computing_in(dtype):
        y = layer.to(KIND)(moved)
    assert y.dtype == dtype
    expected = x.double() @ weight.T + layer.bias.cpu()
    assert (y.cpu() - expected).norm() < max(torch.finfo(dtype).eps, 1e-6) * expected.norm()
    (found,) = torch.autograd.grad(y, moved, outer.to(KIND))
    exact = outer.double() @ weight
    rounding = (exact.to(dtype) - exact).norm()
    assert (found.cpu() - exact).norm() <= 1.01 * rounding + 1e-6 * exact.norm()


@on_cuda
@pytest.mark.parametrize("is_first", [False, True])
def test_rounding_once_has_the_results_of_peft_and_no_more_launches(is_first, monkeypatch):
    model = nn.Sequential(nn.Linear(64, 96))
    settings = peft.LoraConfig(r=8, lora_alpha=16, target_modules=["0"], init_lora_weights=False)
    peft.inject_adapter_in_model(settings, model)
    quantized.quantize(model[0].base_layer, model[0].base_layer.weight, "int8")
    x = torch.randn(2, 16, 64).to(KIND).requires_grad_(not is_first)
    leaves = [p for p in (x, *model.to(KIND).parameters()) if p.requires_grad]
    y = model(x)
    expected = y, *torch.autograd.grad(y.square().sum(), leaves)
    lora.cast_small_matrices(model)
    launches = []
    for can_round_once in (lambda layer, x: False, lora._can_round_once):
        monkeypatch.setattr(lora, "_can_round_once", can_round_once)
        with Kernels() as kernels:
            with computing_in(torch.bfloat16):
                y = model(x)
            found = y, *torch.autograd.grad(y.float().square().sum(), leaves)
        launches.append(kernels.launches)
    assert launches[1] <= launches[0]
    for ours, exact in zip(found, expected, strict=True):
        assert (ours - exact).norm() < 0.02 * exact.norm()


@simulated
@pytest.mark.parametrize(
    ("form", "nbytes"), [("int8", 4), pytest.param("int6", 15, marks=pytest.mark.long), ("nf4", 13)]
)
def test_a_block_of_qwen3_8b_takes_few_launches_and_bytes_and_aligned_products(form, nbytes):
    sizes = {"hidden_size": 4096, "intermediate_size": 12288, "head_dim": 128}
    model = one_block("qwen3", **sizes, num_attention_heads=32, num_key_value_heads=8)
    kernels = kernels_of(with_weights(model, form), 16)
    weights = 4096 * (3 * 12288 + 2 * 128 * (32 + 8))
    assert kernels.launches <= (490 if form == "int6" else 450)
    assert kernels.nbytes <= 2 * nbytes * weights
    assert kernels.misaligned == 0


@simulated
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize("form", ["int8", pytest.param("int5", marks=pytest.mark.long), "nf4"])
@pytest.mark.parametrize("family", ["qwen3", "qwen3_moe"])
def test_widening_takes_the_estimated_memory_and_keeps_none(family, form, dtype):
    sizes = {"hidden_size": 640, "intermediate_size": 8192, "moe_intermediate_size": 640}
    sizes |= {"num_experts": 8, "num_experts_per_tok": 8, "head_dim": 64}
    model = one_block(family, **sizes, num_attention_heads=2, num_key_value_heads=2)
    counter = BlockCounter(model, ["model.layers.0"], (), form, with_experts=True, narrows=False)
    how = Computation(None if dtype == torch.float32 else dtype)
    estimate = counter.count([torch.zeros(1, 2, dtype=torch.int64)], how)["model.layers.0"][0].peak
    stage = with_weights(model, form, target_modules=["q_proj"])
    ids = torch.zeros(1, 2, dtype=torch.int64, device=KIND)
    before = torch.accelerator.memory_allocated()
    torch.accelerator.reset_peak_memory_stats()
    with computing_in(dtype):
        logits = stage(ids)
    assert torch.accelerator.memory_allocated() - before < 0.15 * estimate
    logits.sum().backward()
    assert torch.accelerator.max_memory_allocated() - before == pytest.approx(estimate, rel=0.15)
