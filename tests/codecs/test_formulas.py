"""The less used codecs equal their definitions, at sizes that do not divide evenly."""

import math

import pytest
import torch

from tests.codecs.common import normal, round_trip
from thinwire.codecs import codec


@pytest.mark.parametrize(
    ("share", "n", "kept"), [("0.3", 11, 4), ("0.07", 101, 8), ("0.9", 13, 12)]
)
def test_unbiased_randk_scales_by_the_length_over_the_number_kept(share, n, kept):
    x = normal(3, n)
    y = round_trip(f"randk:{share},unbiased", x, seed=torch.arange(3))
    chosen = y != 0
    assert chosen.sum(1).tolist() == [kept] * 3
    torch.testing.assert_close(y[chosen], x[chosen] * n / kept)


def test_unbiased_randk_scales_each_row_by_its_own_length():
    y = round_trip("randk:0.3,unbiased", torch.ones(2, 17), lengths=[11, 17])
    assert y[0][y[0] != 0].tolist() == pytest.approx([11 / 4] * 4)
    assert y[1][y[1] != 0].tolist() == pytest.approx([17 / 6] * 6)


def test_unbiased_randk_scales_values_after_their_codec_has_rounded_them():
    x = normal(2, 11)
    y = round_trip("randk:0.3/bf16,unbiased", x)
    chosen = y != 0
    assert int(chosen.sum()) == 2 * 4
    torch.testing.assert_close(y[chosen], x.bfloat16().float()[chosen] * 11 / 4)


def test_unbiased_randk_saturates_instead_of_overflowing():
    x = torch.full((1, 11), -60_000.0, dtype=torch.float16)
    y = round_trip("randk:0.3,unbiased", x)
    assert y[y != 0].tolist() == [-65_504.0] * 4


@pytest.mark.parametrize("factor", [0.7, 1.25, 2.3])
def test_threshold_is_a_multiple_of_the_root_mean_square_around_zero(factor):
    x = normal(40, 13) + 0.6  # In short rows, a divisor of n - 1 would move the limit.
    x[:, 5] = -7.0  # Every row has a value beyond the limit.
    limit = factor * x.square().mean(1, keepdim=True).sqrt()
    expected = torch.where(x.abs() > limit, x, 0.0)
    assert round_trip(f"threshold:{factor}", x).equal(expected)


def test_threshold_drops_values_that_equal_the_limit():
    x = torch.tensor([[4.0, 2.0, -2.0, 2.0, 0.0, 0.0, 0.0]])  # The root mean square is 2.
    assert round_trip("threshold:1", x).tolist() == [[4.0, 0, 0, 0, 0, 0, 0]]


def test_threshold_keeps_the_largest_value_if_none_is_beyond_the_limit():
    x = torch.tensor([[1.0, 1.1, -1.3, 0.9, 1.2]])
    assert round_trip("threshold:1.5", x).equal(torch.tensor([[0, 0, -1.3, 0, 0]]))


def test_threshold_has_room_for_as_many_values_as_can_be_beyond_the_limit():
    x = torch.zeros(1, 23)
    x[0, 3:13] = 1.0  # 23 / 1.5² is 10.2
    assert round_trip("threshold:1.5", x).equal(x)


@pytest.mark.parametrize("n", [7, 257, 256 + 256 + 37])
def test_sign2_sends_the_means_below_and_above_the_mean_of_each_group(n):
    x = normal(2, n) * torch.linspace(1, 9, n)
    expected = torch.empty_like(x)
    for row in range(2):
        for start in range(0, n, 256):
            group = x[row, start : start + 256]
            magnitudes = group.abs()
            is_large = magnitudes > magnitudes.mean()
            levels = torch.where(
                is_large, magnitudes[is_large].mean(), magnitudes[~is_large].mean()
            )
            expected[row, start : start + 256] = group.sign() * levels.bfloat16().float()
    assert round_trip("sign2", x).equal(expected)


def test_sign2_counts_a_magnitude_that_equals_the_mean_as_small():
    x = torch.tensor([[1.0, -2.0, 3.0]])
    assert round_trip("sign2", x).tolist() == [[1.5, -1.5, 3.0]]


def test_fp8_maps_the_largest_magnitude_of_a_row_to_448():
    x = normal(3, 37) * torch.tensor([[0.003], [1.7], [900.0]])
    x[1, 4] = -11.3
    scale = x.abs().amax(1, keepdim=True) / 448
    expected = (x / scale).to(torch.float8_e4m3fn).float() * scale
    assert round_trip("fp8", x).equal(expected)


@pytest.mark.parametrize(("options", "limit"), [("0.03", 0.03 * 9.5), ("0.07,absolute", 0.07)])
def test_bound_rounds_to_a_step_just_below_twice_the_limit(options, limit):
    x = torch.linspace(3.2, 12.7, 7 * 143).view(7, 143)  # The range is not the largest magnitude.
    gaps = round_trip(f"bound:{options}", x).unique().diff()
    assert float(gaps.min()) > 0.995 * 2 * limit
    assert float(gaps.max()) < 2 * limit


def test_bound_over_parts_uses_their_common_range_times_the_factor():
    narrow = torch.linspace(0.4, 2.7, 301)  # from one step to six
    others = torch.tensor([-4.1, math.inf, 6.2])
    coder = codec("bound:0.013").over([narrow, others], factor=5 / 3)
    y = coder.decode(coder.encode(narrow), narrow.shape, narrow.dtype)
    step = 2 * 0.013 * (5 / 3) * (6.2 + 4.1)
    assert y.unique().diff().tolist() == pytest.approx([step] * 5, rel=0.005)


def test_entropy_rounds_every_value_to_the_nearest_multiple_of_one_step():
    x = normal(1, 19, 100) * torch.linspace(0.5, 2, 19)[:, None]
    y = round_trip("entropy:3.3", x)
    step = y[y != 0].abs().min()
    torch.testing.assert_close(y, (x / step).round() * step)


@pytest.mark.parametrize("bits", [1.3, 3.7])
def test_tokenwise_preserves_the_projection_of_each_token_on_itself(bits):
    x = normal(1, 7, 576) * torch.linspace(0.9, 1.1, 7)[:, None]  # All tokens are sent.
    y = round_trip(f"tokenwise:{bits}", x)
    projections = (x * y).sum(-1) / x.square().sum(-1)
    assert projections.flatten().tolist() == pytest.approx([1.0] * 7, abs=2**-8)


def test_tokenwise_divides_small_tokens_by_their_probability():
    x = normal(1, 301, 576)
    x[:, 150:] *= 0.1
    y = round_trip("tokenwise:1.1", x)
    small, decoded = x[0, 150:], y[0, 150:]
    sent = int(decoded.any(1).sum())
    assert 10 < sent < 75
    # The number of tokens that are sent is within one of its expected value.
    projection = float((small * decoded).sum() / small.square().sum())
    assert projection == pytest.approx(1, abs=1.5 / sent)


@pytest.mark.parametrize(("times", "is_sink"), [(4.9, False), (5.1, True)])
def test_tokenwise_takes_a_token_beyond_five_times_the_median_for_a_sink(times, is_sink):
    activations, gradient = torch.ones(1, 7, 576), normal(1, 7, 576)
    activations[0, 1] = 0.2
    activations[0, 4] = times
    coder = codec("tokenwise:2.3").for_shape(gradient.shape)
    weighted = coder.for_activations(activations.flatten())
    is_unchanged = weighted.encode(gradient).equal(coder.encode(gradient))
    assert is_unchanged != is_sink
