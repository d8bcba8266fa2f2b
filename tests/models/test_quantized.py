"""Frozen layers as integers, in NF4 and in MXFP4."""

import gguf
import pytest
import torch
from torch import nn

import thinwire as tw
from tests.models import families, saved
from thinwire.models import quantized
from thinwire.native import library


@pytest.mark.long_except("int8*", "int5*", "nf4*")
@pytest.mark.parametrize(
    ("form", "error", "share"),
    [("int8", 0.007, 0.52), ("int6", 0.022, 0.41), ("int5", 0.044, 0.35), ("nf4", 0.09, 0.3)],
)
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


@pytest.mark.parametrize("width", [5, 6])
@pytest.mark.parametrize("is_eager", [False, True])
def test_planes_have_the_layout_of_the_manual(width, is_eager):
    torch.manual_seed(0)
    parts = quantized.empty_parts((64, 32), f"int{width}", "cpu")
    parts["codes"].random_(256)
    parts["scales"].normal_()
    extra, expected = width - 4, torch.empty(64, 32)
    for row, group in enumerate(parts["codes"][:, 0].tolist()):
        for j in range(32):
            high = group[j % 16] >> 4 * (j // 16) & 15
            rest = group[16 + j % (4 * extra)] >> extra * (j // (4 * extra)) & 2**extra - 1
            code = high << 4 | rest << 4 - extra
            expected[row, j] = (code - 256 * (code >= 128)) * parts["scales"][row].item()
    quantized.quantize(layer := nn.Linear(1, 1), expected, f"int{width}", parts=parts)
    with library.forced(library.EAGER if is_eager else library.level()):
        assert torch.equal(layer.weight, expected)


def test_five_bits_are_nearer_than_q5_0_of_the_same_size():
    torch.manual_seed(0)
    weight, kind = torch.randn(256, 256), gguf.GGMLQuantizationType.Q5_0
    theirs = torch.from_numpy(gguf.dequantize(gguf.quantize(weight.numpy(), kind), kind))
    quantized.quantize(layer := nn.Linear(1, 1), weight, "int5")
    assert (layer.weight - weight).norm() < 0.98 * (theirs - weight).norm()


@pytest.mark.parametrize("form", [*quantized.GROUPS, "mxfp4"])
@pytest.mark.parametrize("size", [0.0, -1e-20, 1e20])
def test_a_constant_matrix_of_any_size_stays_nearly_as_it_is(form, size):
    weight = torch.full((3, 40), size)
    quantized.quantize(layer := nn.Linear(1, 1), weight, form)
    torch.testing.assert_close(layer.weight, weight, atol=0, rtol=0.2 if form == "mxfp4" else 0.01)


def test_mxfp4_keeps_the_values_that_gguf_decodes():
    torch.manual_seed(0)
    blocks = torch.randint(256, (64, 20, 17), dtype=torch.uint8)
    blocks[..., 0].random_(100, 140)  # the scales
    for row in range(8):  # These groups do not reach the largest levels.
        blocks[row, :, 1:] &= 0x11 * (8 + row)
    values = gguf.dequantize(blocks.flatten(1).numpy(), gguf.GGMLQuantizationType.MXFP4)
    quantized.quantize(layer := nn.Linear(1, 1), torch.from_numpy(values), "mxfp4")
    assert torch.equal(layer.weight, torch.from_numpy(values))
    assert sum(x.nbytes for x in layer.buffers() if x is not layer.bias) == blocks.nbytes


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
