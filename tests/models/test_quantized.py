"""Frozen layers in int8 and NF4."""

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.models import families, saved
from thinwire.models import quantized
from thinwire.native import library


@pytest.mark.parametrize(("form", "error", "share"), [("int8", 0.007, 0.52), ("nf4", 0.09, 0.3)])
def test_a_layer_is_small_and_computes_with_its_rounded_weight(form, error, share):
    torch.manual_seed(0)
    layer, weight = nn.Linear(639, 7000), torch.randn(7000, 639)  # widened in two parts
    weight[0], weight[1, 9] = 0, 20
    quantized.quantize(layer, weight, form)
    assert (layer.weight - weight).norm() < error * weight.norm()
    assert sum(x.nbytes for x in layer.buffers()) <= share * 2 * weight.numel()
    assert torch.equal(layer.weight[:, 9], weight[:, 9].bfloat16().float())
    with library.forced(library.EAGER):
        twin = layer.weight
    assert torch.equal(twin, layer.weight)
    x = torch.randn(2, 3, 639, dtype=torch.float64, requires_grad=True)
    found, expected = layer(x), x @ layer.weight.double().T + layer.bias
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(
        *(torch.autograd.grad(y.square().sum(), x) for y in (found, expected))
    )


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_gradient_in_half_precision_errs_as_one_product_does(dtype, monkeypatch):
    monkeypatch.setattr(quantized, "_WIDENED", 1024)  # so that there are 32 parts
    torch.manual_seed(0)
    layer, x = nn.Linear(64, 256), torch.randn(8, 64).to(dtype).requires_grad_()
    quantized.quantize(layer, torch.randn(256, 64), "nf4")
    outer, weight = torch.randn(8, 256).to(dtype), layer.weight.to(dtype)
    with torch.autocast("cpu", dtype):
        (found,) = torch.autograd.grad(layer(x), x, outer)
    exact = outer.double() @ weight.double()
    assert (found - exact).norm() <= 1.01 * (exact.to(dtype) - exact).norm()


@pytest.mark.parametrize("name", ["LlamaForCausalLM", "GPT2LMHeadModel"])
def test_quantized_stages_answer_nearly_as_the_model(name, tmp_path):
    folder, ids = saved.save(tmp_path, name), families.tokens(2)
    first, last = tw.load(folder, [0, 1], 2, dtype="int8")
    exact = tw.load(folder, 0, 1)(ids)
    assert 0 < (last(first(ids)) - exact).norm() < 0.01 * exact.norm()
