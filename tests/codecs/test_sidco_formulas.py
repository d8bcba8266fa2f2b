"""The thresholds of ``sidco`` are the quantiles of the fitted laws."""

import math

import pytest
import torch

from tests.codecs.common import normal, round_trip
from thinwire.codecs import codec, tails


def with_zeros():
    """Return 1,013 values of which a third is zero, and the other magnitudes in float64."""
    x = 3.7 * normal(1013)
    x[::3] = 0
    return x, x[x != 0].abs().double()


def test_one_exponential_stage_gives_the_quantile_of_the_values_other_than_zero():
    x, magnitudes = with_zeros()
    share = 0.03 * len(x) / len(magnitudes)
    expected = -float(magnitudes.mean()) * math.log(share)
    assert float(tails.threshold(x, 0.03, "e", 1).above) == pytest.approx(expected, rel=1e-5)


def test_one_pareto_stage_gives_the_quantile_by_the_method_of_moments():
    x, magnitudes = with_zeros()
    share = 0.03 * len(x) / len(magnitudes)
    mean, variance = float(magnitudes.mean()), float(magnitudes.var(correction=0))
    shape = (1 - mean**2 / variance) / 2
    scale = mean * (1 + mean**2 / variance) / 2
    expected = scale / shape * (share**-shape - 1)
    assert float(tails.threshold(x, 0.03, "p", 1).above) == pytest.approx(expected, rel=1e-5)


def test_one_gamma_stage_leaves_the_share_beyond_it_under_the_fitted_law():
    x, magnitudes = with_zeros()
    s = magnitudes.mean().log() - magnitudes.log().mean()
    shape = (3 - s + ((s - 3) ** 2 + 24 * s).sqrt()) / (12 * s)  # Minka 2002
    above = tails.threshold(x, 0.03, "gp", 1).above.double()
    beyond = torch.special.gammaincc(shape, above * shape / magnitudes.mean())
    assert float(beyond) == pytest.approx(0.03 * len(x) / len(magnitudes), rel=1e-4)


def test_the_second_stage_fits_the_excesses_over_the_first_quarter():
    x, magnitudes = with_zeros()
    first = float(magnitudes.mean()) * math.log(4)
    excesses = magnitudes[magnitudes > first] - first
    expected = first + float(excesses.mean()) * math.log(len(excesses) / (0.007 * len(x)))
    assert float(tails.threshold(x, 0.007, "e", 2).above) == pytest.approx(expected, rel=1e-5)


def test_a_short_row_keeps_exactly_its_largest_values():
    x = normal(1013)
    places = x.abs().topk(31).indices  # 0.03 of 1,013, rounded up
    expected = torch.zeros_like(x)
    expected[places] = x[places]
    assert round_trip("sidco:0.03", x).equal(expected)


def test_at_most_three_tenths_more_than_the_share_are_kept():
    assert codec("sidco:0.03").most(1013) == 41  # 1.3 times 31, rounded up
