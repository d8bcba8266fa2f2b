"""Quantized experts on an accelerator."""

import sys

import torch

import thinwire as tw
from tests.devices.common import CLOSE, KIND, on_an_accelerator, simulated
from tests.models.test_experts import save, with_lora

pytestmark = on_an_accelerator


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
