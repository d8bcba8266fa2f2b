"""Half precision is multiplied in float32, and stays half precision."""

import copy

import pytest
import torch
from torch import nn

from thinwire.app.planning.widening import UpcastMode


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_gradients_are_near_those_of_float32_and_no_wide_weight_is_kept(dtype) -> None:
    torch.manual_seed(0)
    block = nn.TransformerEncoderLayer(16, 2, 32, 0.0, "gelu", batch_first=True, norm_first=True)
    half = nn.Sequential(nn.Conv1d(5, 5, 1), block).to(dtype)
    whole, x, kept = copy.deepcopy(half).float(), torch.randn(3, 5, 16).to(dtype), []
    keeping = torch.autograd.graph.saved_tensors_hooks(lambda t: kept.append(t) or t, lambda t: t)
    with UpcastMode(), keeping:
        half(x).square().sum().backward()
        assert torch.equal(x[0] @ x[1].T, (x[0].float() @ x[1].float().T).to(dtype))
    whole(x.float()).square().sum().backward()
    assert {t.dtype for t in kept if t.dim() == 2} == {dtype}
    for ours, exact in zip(half.parameters(), whole.parameters(), strict=True):
        assert (ours.grad - exact.grad).norm() < 0.05 * exact.grad.norm()
