"""Bound layers and fused norms give the results of PEFT's and transformers' own layers."""

import copy
import importlib

import peft
import pytest
import torch
from torch import nn

from thinwire.models import fused_norms, lora, narrow, quantized
from thinwire.models.bound_layers import BoundLayers
from thinwire.models.kernel_choice import generating
from thinwire.models.shells import extend_class
from thinwire.models.substitution import _SubstitutedLinear

WIDTH = 128
#: The module and the class of a norm, and whether it is an RMS norm.
NORMS = {
    "llama": ("LlamaRMSNorm", True),
    "qwen3_5": ("Qwen3_5RMSNorm", True),
    "gemma4": ("Gemma4RMSNorm", True),
    "cohere": ("CohereLayerNorm", False),
}


@torch.no_grad()
def run_bound(layer, x):
    """Return the output of a layer's second call, for which it is bound already."""
    layers = BoundLayers(layer.eval(), x.device)
    with layers.use(), generating():
        layer(torch.ones_like(x))
        return layer(x), any(layers.forwards.values())


def draw_input(dtype=torch.float32):
    return torch.randn(2, 1, WIDTH, generator=torch.Generator().manual_seed(0)).to(dtype)


def build_adapted(form, has_bias):
    """Return a layer with an adapter, and PEFT's layer with the same values."""
    torch.manual_seed(0)
    config = peft.LoraConfig(r=4, lora_alpha=6, target_modules=["0"], init_lora_weights=False)
    expected = peft.inject_adapter_in_model(config, nn.Sequential(nn.Linear(WIDTH, 24, has_bias)))
    model = copy.deepcopy(expected)
    lora.cast_small_matrices(model)
    base = model[0].base_layer
    if form != "float32":
        quantized.quantize(base, base.weight.detach(), form)
        expected[0].base_layer.weight.data = base.weight
    return model, expected


@pytest.mark.parametrize("has_bias", [False, True])
@pytest.mark.parametrize("form", ["float32", *quantized.GROUPS])
def test_a_bound_adapter_is_that_of_peft(form, has_bias):
    model, expected = build_adapted(form, has_bias)
    x = draw_input()
    torch.testing.assert_close(run_bound(model, x)[0], expected(x))
    base = model[0].base_layer
    torch.testing.assert_close(run_bound(base, x)[0], expected[0].base_layer(x))
    with torch.autocast("cpu", torch.bfloat16):
        found, _ = run_bound(model, x)
    torch.testing.assert_close(found.float(), expected(x), atol=0.03, rtol=0)


def test_a_bound_head_in_bfloat16_computes_in_float32():
    head = nn.Linear(WIDTH, 30).bfloat16().requires_grad_(False)
    expected = copy.deepcopy(head).float()(draw_input())
    narrow.narrow(head)
    torch.testing.assert_close(run_bound(head, draw_input())[0], expected)


@pytest.mark.parametrize("change", ["hook", "substitute"])
def test_a_base_that_computes_something_else_is_not_bypassed(change):
    model, expected = build_adapted("int8", has_bias=False)
    base = model[0].base_layer
    if change == "hook":
        base.register_forward_hook(lambda layer, inputs, output: 0 * output)
    else:
        extend_class(base, _SubstitutedLinear)
        base.substitute = lambda: torch.zeros(24, WIDTH)
    expected[0].base_layer.weight.data.zero_()
    torch.testing.assert_close(run_bound(model, draw_input())[0], expected(draw_input()))


@pytest.mark.parametrize("dtypes", ["float32 float32", "bfloat16 bfloat16", "bfloat16 float32"])
@pytest.mark.parametrize("family", NORMS)
def test_only_an_rms_norm_is_fused(family, dtypes):
    name, is_rms = NORMS[family]
    kind = getattr(importlib.import_module(f"transformers.models.{family}.modeling_{family}"), name)
    input_dtype, weight_dtype = (getattr(torch, dtype) for dtype in dtypes.split())
    norm = kind(WIDTH).to(weight_dtype)
    norm.weight.data.normal_(generator=torch.Generator().manual_seed(0))
    assert fused_norms.may_be_rms_norm(norm)
    x = draw_input(input_dtype)
    found, is_fused = run_bound(norm, x)
    assert (is_fused, type(norm)) == (is_rms, kind)
    tolerance = 3 * torch.finfo(input_dtype).eps
    torch.testing.assert_close(found, norm(x), atol=tolerance, rtol=tolerance)
