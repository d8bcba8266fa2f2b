"""The kernels that quantize weights against their torch twins, bit for bit, on every level."""

from __future__ import annotations

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import Tensor

from tests.native.kernel_cases import DTYPES, LEVELS, needs_library, normal
from thinwire.models import weight_encoding
from thinwire.models.widening import nf4_levels
from thinwire.native import library
from thinwire.utils.weight_formats import FORMATS

pytestmark = needs_library
LAYOUTS = {
    "rows": lambda x: x,
    "transposed": lambda x: x.T.contiguous().T,
    "rows with gaps": lambda x: torch.cat([x, x], 1)[:, 1 : x.shape[1] + 1],
    "columns with gaps": lambda x: torch.cat([x.T, x.T], 1)[:, 1 : len(x) + 1].T,
    "no contiguous axis": lambda x: torch.stack([x, x], -1)[..., 0],
    "one repeated row": lambda x: x[:1].expand_as(x),
}


def draw_weight(kind: str, outputs: int, inputs: int, dtype: torch.dtype, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    x = normal(outputs, inputs, seed)
    if kind == "sparse":  # It has whole groups of zeros, of both signs.
        x *= torch.rand(x.shape, generator=generator) < 0.03
    elif kind == "ties":  # With a peak of 127 or 32, many values lie between two codes.
        peak = 127 if seed % 2 else 32
        x = (x * peak).round().div(2).clamp(-peak, peak)
    elif kind == "borders":
        borders = torch.cat([(nf4_levels()[1:] + nf4_levels()[:-1]) / 2, torch.ones(5)])
        x = borders[torch.randint(len(borders), x.shape, generator=generator)]
    elif kind == "any rows":  # from subnormal values to those that overflow in bfloat16
        x = x.double() * 2.0 ** torch.randint(-150, 130, (outputs, 1), generator=generator).double()
    elif kind == "any columns":  # Most of their importances underflow.
        x = x.double() * 2.0 ** torch.randint(-90, 10, (inputs,), generator=generator).double()
    elif kind == "tiny":
        x *= 2.0 ** -(90 + seed % 60)
    elif kind == "largest":
        x *= torch.finfo(dtype).max
    return x.clamp(torch.finfo(dtype).min, torch.finfo(dtype).max).to(dtype)


def assert_levels_match_twin(weight: Tensor, form: str) -> None:
    with library.forced(library.EAGER):
        expected = weight_encoding.encode(weight, form)
    for level in LEVELS:
        with library.forced(level):
            found = weight_encoding.encode(weight, form)
        for name, part in expected.items():
            both = (x.flatten().view(torch.uint8) for x in (found[name], part))
            assert torch.equal(*both), (level, name)


@pytest.mark.parametrize("form", FORMATS)
@settings(max_examples=80, deadline=None, derandomize=True)
@given(
    kind=st.sampled_from(
        ["normal", "sparse", "ties", "borders", "any rows", "any columns", "tiny", "largest"]
    ),
    outputs=st.integers(1, 70),
    inputs=st.sampled_from([1, 7, 31, 32, 33, 64, 100, 320, 333, 640, 1000]),
    dtype=st.sampled_from(DTYPES),
    layout=st.sampled_from([*LAYOUTS]),
    seed=st.integers(0, 2**31),
)
@example(kind="tiny", outputs=3, inputs=640, dtype=torch.float16, layout="rows", seed=0)  # zeros
def test_every_level_gives_the_bytes_of_torch(form, kind, outputs, inputs, dtype, layout, seed):
    weight = LAYOUTS[layout](draw_weight(kind, outputs, inputs, dtype, seed))
    assert_levels_match_twin(weight, form)


@pytest.mark.parametrize("layout", ["rows", "transposed"])
def test_several_threads_give_the_bytes_of_torch(layout, monkeypatch):
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    assert_levels_match_twin(LAYOUTS[layout](normal(197, 4201).bfloat16()), "int6")


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
def test_a_value_that_is_not_finite_is_refused_wherever_it_is(level, value):
    for dtype in DTYPES:
        for place in [(0, 0), (17, 20), (34, 36)]:
            weight = normal(35, 37).to(dtype)
            weight[place] = value
            for matrix in (weight, weight.T):
                with library.forced(level), pytest.raises(ValueError, match="not finite"):
                    weight_encoding.encode(matrix, "int8")
