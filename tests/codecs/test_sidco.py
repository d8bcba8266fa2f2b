"""A threshold that is fitted, not sorted for: how much it keeps, and what where no fit holds."""

import math

import numpy as np
import pytest
import torch

from tests.codecs.common import normal, round_trip
from thinwire.codecs import codec, tails
from thinwire.codecs.sidco import Sidco
from thinwire.native import library
from thinwire.utils.errors import SpecError

COUNT = 500_000
LAWS = {
    "laplace": lambda draw: draw.laplace(size=COUNT),
    "gauss": lambda draw: draw.standard_normal(COUNT),
    "student": lambda draw: draw.standard_t(3, COUNT),
    "gamma": lambda draw: draw.gamma(0.3, size=COUNT) * draw.choice([-1, 1], COUNT),
    "lognormal": lambda draw: draw.laplace(size=COUNT) * draw.lognormal(size=COUNT),
    "half zeros": lambda draw: draw.laplace(size=COUNT) * draw.integers(0, 2, COUNT),
}


def passed(x: torch.Tensor, share: float, fit: tails.Fit = "p", stages: int = 3) -> float:
    """How many times as many values exceed the threshold as were asked for."""
    above = tails.threshold(x, share, fit, stages).above
    return int(tails.count_above(x, above)) / (share * x.numel())


@pytest.mark.parametrize("law", LAWS)
def test_about_as_many_values_pass_as_were_asked_for(law):
    x = torch.from_numpy(LAWS[law](np.random.default_rng(0))).float()
    for share in (0.5, 0.1, 0.01, 0.001):
        assert 0.86 <= passed(x, share) <= 1.12
        assert 0.82 <= passed(x, share, "gp") <= 1.12


@pytest.mark.parametrize("stages", [1, 2, 4])
def test_on_its_own_law_the_exponential_fit_errs_by_chance_alone(stages):
    x = torch.from_numpy(LAWS["laplace"](np.random.default_rng(1))).float()
    for share in (0.1, 0.001):
        error = 3 * math.sqrt((1 - share) / (share * COUNT))
        assert abs(passed(x, share, "e", stages) - 1) <= error


@pytest.mark.parametrize("fit", ["e", "p", "gp"])
def test_a_threshold_never_waits_for_the_device(fit):
    x = torch.empty(1 << 19, device="meta")  # which has no values to wait for
    assert tails.threshold(x, 0.01, fit, 3).above.is_meta


@pytest.mark.parametrize("fit", ["e", "p", "gp"])
def test_where_no_law_fits_the_largest_are_kept(fit):
    def kept(x: torch.Tensor) -> int:
        y = round_trip(f"sidco:0.01,fit={fit}", x)
        chosen = y != 0
        assert y[chosen].equal(x[chosen])
        return int(chosen.sum())

    n = 20_000
    assert 200 <= kept(torch.full((n,), -0.3)) <= 260
    assert kept(torch.tensor([7.0])) == 1
    assert kept(torch.zeros(n)) == 0
    assert kept(torch.zeros(n).index_fill_(0, torch.tensor(5), 1e-30)) == 1
    few = torch.zeros(n)
    few[::200] = normal(100)
    assert kept(few) == 100  # fewer than asked for are there
    heavy = normal(n)
    heavy[3] = 1e30
    assert 1 <= kept(heavy) <= 260


def test_codes_of_zeros_are_small():
    assert codec("sidco:0.1").encode(torch.zeros(100_000)).numel() < 50


@pytest.mark.parametrize("spec", ["sidco:0.1", "sidco:0.01", "sidco:0.01,fit=e,stages=1"])
def test_a_threshold_that_is_off_is_corrected(spec):
    rows = normal(1000, 300) * torch.exp(3 * normal(1000, 1, seed=1))  # as of an embedding
    for x in (rows.flatten(), normal(300_000), normal(300_000) / normal(300_000, seed=1)):
        y = round_trip(spec, x)
        assert 0.86 <= int((y != 0).sum()) / Sidco(spec[6:].partition(",")[0]).kept(300_000) <= 1.12
        assert y[y != 0].abs().min() >= x[y == 0].abs().max()


def test_beyond_the_limit_of_a_message_the_largest_go():
    x = normal(20_000).sign() * torch.arange(20_000).div(4000, rounding_mode="floor")
    y = round_trip("sidco:0.1", x)  # 4000 values are alike
    assert 2000 <= int((y != 0).sum()) <= 2600
    assert bool((y[y != 0].abs() == 4).all())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_without_the_kernels_the_bytes_are_the_same(dtype):
    x = normal(2, 30_000).to(dtype)
    expected = codec("sidco:0.01").encode(x)
    with library.forced("eager"):
        assert codec("sidco:0.01").encode(x).equal(expected)


@pytest.mark.parametrize(
    "spec", ["sidco:2", "sidco:0", "sidco:0.1,fit=x", "sidco:0.1,stages=0", "sidco:0.1/topk"]
)
def test_what_makes_no_sense_gets_one_line(spec):
    with pytest.raises(SpecError, match=r"^[^\n]*sidco[^\n]*$"):
        codec(spec)


@pytest.mark.parametrize("ratio", [1e3, 1e4, 1e30])
def test_a_small_layer_of_far_larger_values_is_kept_whole(ratio):
    x = torch.randn(90_600, generator=torch.Generator().manual_seed(0))
    x[-600:] *= ratio
    y = round_trip("sidco:0.01", x)
    assert 906 / 2 <= y.count_nonzero() <= 1.3 * 906 + 1
    assert (x - y).abs().max() < 0.05 * ratio
