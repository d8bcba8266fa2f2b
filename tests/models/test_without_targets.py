"""A micro-batch without targets adds nothing to the loss and the gradients, with any head."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.planning.precision import load_stages
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.narrow import NarrowLinear
from thinwire.models.quantized import quantize
from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.utils.weight_formats import FORMATS

DTYPES = ["float32", "bfloat16", *FORMATS]
PRECISIONS = ["auto", "fp32", "bf16", "fp16"]
#: The methods of the head, as supervised training and DPO call them.
OBJECTIVES = {
    "sft": lambda head, *batch: head.cross_entropy(*batch, IGNORED),
    "dpo": lambda head, *batch: -head.score(*batch, IGNORED, True).log_probs.sum(),
}


class Graphless(nn.Linear):
    """A layer that answers an empty input without a graph."""

    def forward(self, x):
        return super().forward(x) if x.numel() else x.new_empty(0, self.out_features)


def make_empty_batch():
    return torch.randn(2, 3, 4, requires_grad=True), torch.full((2, 3), IGNORED)


@pytest.mark.parametrize("is_trained", [False, True])
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_any_layer_has_the_loss_and_the_gradients_of_torch(objective, is_trained):
    layer = Graphless(4, 5).requires_grad_(is_trained)
    hidden, target = make_empty_batch()
    inputs = [hidden, *layer.parameters()] if is_trained else [hidden]
    found = OBJECTIVES[objective](ChunkedHead(layer, 5), hidden, target)
    expected = functional.cross_entropy(layer(hidden).mT, target, reduction="sum")
    results = ([loss, *torch.autograd.grad(loss, inputs)] for loss in (found, expected))
    torch.testing.assert_close(*results, atol=0, rtol=0)


def test_the_statistics_are_as_many_as_with_targets_and_zero():
    head = ChunkedHead(Graphless(4, 5), 5)
    hidden, target = make_empty_batch()
    usual = head.score(hidden, torch.ones_like(target), IGNORED, True).statistics
    found = head.score(hidden, target, IGNORED, True).statistics
    torch.testing.assert_close(found, [*map(torch.zeros_like, usual)])


@pytest.mark.parametrize("form", ["narrow", *FORMATS])
def test_a_frozen_layer_answers_an_empty_input_as_torch_does(form):
    plain, layer = nn.Linear(64, 5), nn.Linear(64, 5).requires_grad_(False)
    if form == "narrow":
        layer.bfloat16().__class__ = NarrowLinear
    else:
        quantize(layer, layer.weight, form)
    x = torch.empty(2, 0, 64, requires_grad=True)
    results = ([y, *torch.autograd.grad(y.sum(), x)] for y in (layer(x), plain(x)))
    torch.testing.assert_close(*results)


def check_stage_without_targets(folder, dtype, precision, objective, device):
    """Check that a LoRA stage gets a loss of zero, and a gradient of zeros for each adapter."""
    words = [f"--model.path={saved.save(folder)}", "--model.kind=causal-lm", "--lora.rank=2"]
    words += [f"--model.dtype={dtype}", f"--train.precision={precision}", "--pipeline.stages=1"]
    config = read_arguments(words)
    (stage,) = load_stages(Pretrained(config, 8, ()), [0], config, torch.device(device))
    stage.chunk_head()
    tokens = torch.arange(5, 19, device=device).view(2, 7)
    hidden = stage(tokens, hidden=True)
    loss = OBJECTIVES[objective](stage.chunked_head, hidden, torch.full_like(tokens, IGNORED))
    gradients = torch.autograd.grad(loss, [p for p in stage.parameters() if p.requires_grad])
    assert loss.item() == 0
    assert not any(gradient.any() for gradient in gradients)


@pytest.mark.long_except("nf4-auto-*")
@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_a_stage_gets_gradients_of_zero(dtype, precision, objective, tmp_path):
    check_stage_without_targets(tmp_path, dtype, precision, objective, "cpu")
