"""The kernel of attention has the outputs and gradients of torch, within bfloat16's rounding."""

import random

import pytest
import torch
from torch.nn import functional

from thinwire.native import attention, library

pytestmark = pytest.mark.skipif(not attention.is_available(), reason="needs AVX-512")


def draw_case(seed):
    """Return queries, keys, values, a mask, and whether attention is causal."""
    draw = random.Random(seed)
    torch.manual_seed(seed)
    rows = draw.randint(1, 2)
    key_heads = draw.randint(1, 2)
    heads = key_heads * draw.randint(1, 3)
    positions = draw.choice([1, 31, 32, 64, 65, draw.randint(2, 200)])
    features = draw.choice([16, 64, 80, 144])
    tensors = [
        torch.randn(rows, positions, count, features).mul(1.5).bfloat16().transpose(1, 2)
        for count in (heads, key_heads, key_heads)
    ]
    if seed % 3 == 0:
        return *tensors, None, seed % 2 == 0
    # Texts follow each other, and a few queries see nothing.
    texts = torch.randint(0, 3, (draw.choice([1, rows]), draw.choice([1, heads]), positions))
    texts = texts.sort().values
    mask = (texts[..., None] == texts[..., None, :]).tril()
    return *tensors, mask & (torch.rand(positions, 1) < 0.9), False


def compute_all(attend, tensors):
    leaves = [x.detach().requires_grad_() for x in tensors]
    output = attend(*leaves)
    direction = torch.randn(output.shape, generator=torch.Generator().manual_seed(0)).bfloat16()
    return [output.detach(), *torch.autograd.grad(output, leaves, direction.to(output.dtype))]


@pytest.mark.parametrize("seed", range(30))
def test_each_position_has_the_results_of_torch(seed):
    *tensors, mask, is_causal = draw_case(seed)
    assert attention.can_attend(*tensors, mask)
    found = compute_all(lambda *x: attention.attend(*x, mask, is_causal, 0.1), tensors)
    options = {"attn_mask": mask, "is_causal": is_causal, "scale": 0.1, "enable_gqa": True}
    wide = [x.double() for x in tensors]
    expected = compute_all(lambda *x: functional.scaled_dot_product_attention(*x, **options), wide)
    for ours, exact in zip(found, expected, strict=True):
        # A gradient that cancels to zero still has the error of its terms.
        bound = 0.01 * exact.norm(dim=-1).max() + 1e-4
        assert ((ours - exact).norm(dim=-1) <= bound).all()


def test_the_results_do_not_depend_on_the_threads(monkeypatch):
    *tensors, mask, _ = draw_case(1)
    results = []
    for threads in (1, 3):
        monkeypatch.setattr(torch, "get_num_threads", lambda threads=threads: threads)
        results.append(compute_all(lambda *x: attention.attend(*x, mask, False, 0.1), tensors))
    assert all(map(torch.equal, *results))


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("place", range(3))
def test_a_value_that_is_not_finite_reaches_the_output(place, value):
    tensors = [torch.ones(1, 1, 40, 16, dtype=torch.bfloat16) for _ in range(3)]
    tensors[place][0, 0, 35, 3] = value
    assert not attention.attend(*tensors, None, True, 0.25)[0, 0, 35].isfinite().all()


def test_arguments_that_would_be_misread_are_refused():
    x = torch.ones(2, 4, 20, 32, dtype=torch.bfloat16)
    mask = torch.ones(1, 1, 20, 20, dtype=torch.bool)
    assert attention.can_attend(x, x[:, :2], x[:, :2], mask)
    for other in (x.float(), x[:1], x[:, :3], x[:, :, :9], x[..., :16], x[0], x.to("meta")):
        assert not attention.can_attend(x, other, other, None)
    for other in (x[..., ::2], x[..., :8], x[:, :, :0]):
        assert not attention.can_attend(other, other, other, None)
    for other in (mask.float(), mask.mT, mask[0], mask[:, :, :1], mask.expand(3, 1, -1, -1)):
        assert not attention.can_attend(x, x, x, other)
    with library.forced("baseline"):
        assert not attention.is_available()
