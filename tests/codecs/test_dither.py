"""``entropy:BITS,dither`` is unbiased, and has the error that the theory of dither gives."""

import math
import struct

import pytest
import torch

import thinwire as tw
from tests.codecs.common import normal
from thinwire.codecs.entropy import read_step_size

CODEC = tw.codec("entropy:3.5,dither")


def trip(x, coder=CODEC, seed=0):
    """Return the decoded tensor, and the step size of its payload."""
    payload = coder.encode(x, seed=seed)
    assert 8 * len(payload) <= coder.bits * x.numel()
    return coder.decode(payload, x.shape, x.dtype), read_step_size(payload)


def correlation(a, b):
    return float(torch.corrcoef(torch.stack([a.flatten(), b.flatten()]))[0, 1])


def test_only_the_dithered_codec_is_stochastic_and_weighs_sinks():
    plain = tw.codec("entropy:3.5")
    assert str(CODEC) == "entropy:3.5,dither"
    assert (CODEC.stochastic, CODEC.weighs_sinks) == (True, True)
    assert (plain.stochastic, plain.weighs_sinks) == (False, False)


def test_the_error_is_uniform_within_a_step_and_near_the_best_for_the_budget():
    x = normal(2, 100, 1024)
    y, step = trip(x)
    assert (y - x).abs().max() < 0.5001 * step
    assert (y - x).square().mean() == pytest.approx(step**2 / 12, rel=0.01)
    best = math.pi * math.e / 6 * 4.0**-3.5  # Gish and Pierce 1968
    assert (y - x).square().mean() < best * 4**0.15


def test_the_errors_of_two_seeds_and_of_equal_tokens_are_uncorrelated():
    x = normal(1, 1, 1024).repeat(1, 100, 1)
    first, second = (trip(x, seed=seed)[0] - x for seed in (0, 1))
    limit = 4 / math.sqrt(x.numel())  # standard deviations
    assert abs(correlation(first, second)) < limit
    assert abs(correlation(first[:, 1:], first[:, :-1])) < limit


@pytest.mark.parametrize("width", [8, 32, 50, 96, 100, 576])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_tokens_of_zeros_decode_to_zeros(width, dtype):
    x = normal(3, 101, width).to(dtype)
    x[:, :7] = 0
    x[:, 50::3] = 0
    y, _ = trip(x)
    assert torch.equal(y.any(2), x.any(2))


def test_tokens_of_zeros_leave_their_bits_to_the_others():
    x = normal(1, 200, 1024)
    x[:, 100:] = 0
    _, step = trip(x, tw.codec("entropy:2,dither"))
    _, alone = trip(x[:, :100], tw.codec("entropy:4,dither"))
    assert step < 1.05 * alone


@pytest.mark.parametrize("scale", [0.001, 0.01, 0.03, 0.1])
def test_small_tokens_lose_no_more_than_by_stochastic_rounding_or_by_full_dither(scale):
    x = normal(1, 800, 1024)
    x[:, 600:] *= scale
    y, step = trip(x)
    fractions = (x[:, 600:] / step).frac().abs()
    variance = min(float((fractions * (1 - fractions)).mean()), 1 / 12) * step**2
    # The smallest scale makes about 1,000 symbols that are not zero, so its error varies by 3 %.
    assert (y - x)[:, 600:].square().mean() < 1.1 * variance


def test_values_between_a_symbol_and_an_escape_are_unbiased():
    x = normal(1, 400, 1024)
    x[0].view(-1)[::101] = torch.linspace(2, 20, 4056)
    y, step = trip(x)
    # Exact escapes would have no error at all.
    assert (y - x).view(-1)[::101].square().mean() == pytest.approx(step**2 / 12, rel=0.1)


def with_sink(gradient, times):
    activations = torch.ones_like(gradient)
    activations[0, 7] = times
    return CODEC.for_shape(gradient.shape).for_activations(activations.flatten())


def test_the_step_of_a_sink_is_as_many_times_finer_as_its_activation_is_larger():
    gradient = normal(1, 100, 512)
    gradient[0, 7] /= 256
    y, step = trip(gradient, with_sink(gradient, 256))
    assert (y - gradient)[0, 7].abs().max() == pytest.approx(step / 256 / 2, rel=0.02)


def test_sinks_with_large_gradients_do_not_take_the_budget_of_the_others():
    gradient = normal(1, 20, 512)
    assert trip(gradient, with_sink(gradient, 10_000))[1] < 1.2 * trip(gradient)[1]


def test_a_sink_beyond_the_last_token_is_refused():
    gradient = normal(1, 100, 512)
    payload = with_sink(gradient, 256).encode(gradient)
    assert bytes(payload[-5:-1].tolist()) == struct.pack("<I", 7)
    payload[-5] = 100
    with pytest.raises(ValueError, match="damaged codes"):
        CODEC.decode(payload, gradient.shape, gradient.dtype)


def test_a_weighted_scheme_refuses_dither():
    with pytest.raises(tw.SpecError, match="without dither"):
        tw.scheme("predicted(entropy:3,dither,by=token,weighted)")
