"""The NF4 kernel of bitsandbytes on our codes, and the fallback where it does not work."""

import sys
import types

import pytest
import torch
from torch import nn

from thinwire.models import kernel_choice, quantized, widening
from thinwire.models.widening import nf4_levels

CPU = torch.device("cpu")


@pytest.mark.long
def test_bitsandbytes_passes_the_trial_in_bfloat16_and_gives_the_weight():
    pytest.importorskip("bitsandbytes")
    assert kernel_choice.compare_kernels(CPU, "nf4", torch.bfloat16)["bitsandbytes"].agrees
    torch.manual_seed(0)
    layer = nn.Linear(650, 70)
    quantized.quantize(layer, torch.randn(70, 650), "nf4")
    found = widening.widen_by_bnb(layer._get_parts(), torch.bfloat16)
    assert torch.equal(found[:, :650], layer.weight.bfloat16())


def fake_bitsandbytes(levels):
    """Return a module like ``bitsandbytes.functional``, which counts its calls."""

    def dequantize_4bit(codes, state):
        module.calls += 1
        nibbles = torch.cat([codes >> 4, codes & 15], 1).long()
        values = levels.to(codes.device)[nibbles].view(state.shape)
        return (values * state.absmax[:, None]).to(state.dtype)

    module = types.SimpleNamespace(
        QuantState=types.SimpleNamespace, dequantize_4bit=dequantize_4bit, calls=0
    )
    return module


def test_a_cpu_does_not_ask_bitsandbytes(monkeypatch, caplog):
    module = fake_bitsandbytes(nf4_levels())
    monkeypatch.setitem(sys.modules, "bitsandbytes.functional", module)
    layer = nn.Linear(64, 8)
    quantized.quantize(layer, torch.randn(8, 64), "nf4")
    layer(torch.randn(2, 64, requires_grad=True)).sum().backward()
    assert (module.calls, caplog.text) == (0, "")
