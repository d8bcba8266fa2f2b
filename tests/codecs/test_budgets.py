"""The codecs ``entropy`` and ``tokenwise`` keep their budgets, and lose what theory says."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import thinwire as tw
from tests.codecs.common import normal
from thinwire.native import library

#: Specs with a place for the budget.
SPECS = ["entropy:{}", "entropy:{},dither", "tokenwise:{}"]


def uneven(*shape, seed=0):
    """Return tokens of unequal norms, with a few channels that are far larger than the others."""
    x = normal(*shape, seed=seed) * normal(*shape[:-1], 1, seed=seed + 1).exp()
    x[..., 3::97] *= 30
    return x


def trip(spec, x, **options):
    codec = tw.codec(spec)
    payload = codec.encode(x, **options)
    return codec.decode(payload, x.shape, x.dtype), 8 * len(payload) / x.numel()


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("bits", [1, 1.3, 2.5, 4, 6])
@pytest.mark.parametrize("shape", [(2, 50, 576), (1, 300, 896), (4, 64, 96)])
def test_a_message_uses_nearly_all_of_its_budget_and_no_more(spec, bits, shape):
    for x in (normal(*shape), uneven(*shape)):
        assert 0.95 * bits < trip(spec.format(bits), x)[1] <= bits


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("bits", ["0.9", "6.1", "nan", "-2"])
def test_a_budget_is_from_1_to_6_bits(spec, bits):
    with pytest.raises(tw.SpecError):
        tw.codec(spec.format(bits))


@pytest.mark.parametrize("bits", [2, 3, 5])
def test_entropy_is_near_the_best_scalar_quantizer(bits):
    x = normal(2, 200, 1024)
    y, _ = trip(f"entropy:{bits}", x)
    best = math.pi * math.e / 6 * 4.0**-bits  # Gish and Pierce 1968
    assert best * 0.95 < (y - x).square().mean() < best * 4**0.15


def test_a_sink_neither_sets_the_step_nor_is_clipped():
    x = normal(1, 200, 576)
    usual = (trip("entropy:3", x)[0] - x).abs().max()
    x[0, 0, :4] = 30_000.0
    assert (trip("entropy:3", x)[0] - x).abs().max() < 1.1 * usual


SPIKES = torch.zeros(1, 12, 576).index_fill(2, torch.tensor([5]), 1.0)
SPIKES[..., 70] = 0.3


@pytest.mark.long
@pytest.mark.parametrize("bits", [1, 2.5])
@pytest.mark.parametrize("x", [uneven(2, 12, 576), uneven(1, 20, 100).abs(), SPIKES])
@pytest.mark.parametrize("spec", SPECS[1:])
def test_the_mean_of_1000_stochastic_codings_converges_on_the_input(spec, bits, x):
    total, variance = torch.zeros_like(x, dtype=torch.float64), 0.0
    for seed in range(1000):
        y, _ = trip(spec.format(bits), x, seed=seed)
        total += y
        variance += float((y - x).square().sum()) / 1000
    # Without any bias, the squared error of the mean is expected to be the variance over 1,000.
    assert (total / 1000 - x).square().sum() < 1.5 * variance / 1000


def test_tokenwise_spends_its_bits_where_the_energy_is():
    x = normal(1, 200, 512)
    even = (trip("tokenwise:1.5", x)[0] - x).norm() / x.norm()
    x[:, 20:] *= 0.01
    assert (trip("tokenwise:1.5", x)[0] - x).norm() / x.norm() < even / 10


def test_tokenwise_gives_the_tiny_gradient_of_a_sink_its_bits():
    activations, gradient = normal(1, 100, 512, seed=1), normal(1, 100, 512)
    activations[0, 7] *= 200
    gradient[0, 7] /= 200
    codec = tw.codec("tokenwise:2").for_shape(gradient.shape)
    errors = []
    for coder in (codec, codec.for_activations(activations.flatten())):
        y = codec.decode(coder.encode(gradient), gradient.shape, gradient.dtype)
        errors.append((y - gradient)[0, 7].norm() / gradient[0, 7].norm())
    assert errors[0] >= 1 > 0.9 > errors[1]


@st.composite
def messages(draw):
    rows, tokens = draw(st.integers(1, 3)), draw(st.sampled_from([1, 2, 7, 19]))
    width = draw(st.sampled_from([1, 24, 64, 65, 100, 576]))
    generator = torch.Generator().manual_seed(draw(st.integers(0, 2**31)))
    x = torch.randn(rows, tokens, width, generator=generator) ** draw(st.sampled_from([1, 7]))
    spread = draw(st.sampled_from([0, 2, 30]))
    x *= (torch.randn(rows, tokens, 1, generator=generator) * spread).exp2()
    x *= 2.0 ** draw(st.sampled_from([0, 0, -145, -70, 60, 126]))
    x *= torch.rand(x.shape, generator=generator) >= draw(st.sampled_from([0, 0.9, 1]))
    dtype = draw(st.sampled_from([torch.float32, torch.bfloat16, torch.float16]))
    ragged = st.lists(st.integers(0, tokens * width), min_size=rows, max_size=rows)
    return x.to(dtype).nan_to_num(), draw(st.none() | ragged)


def outcome(codec, payload, x, lengths):
    try:
        return codec.decode(payload, x.shape, x.dtype, lengths=lengths).view(torch.uint8).tolist()
    except ValueError:
        return None


@pytest.mark.long_except("entropy:{}")
@pytest.mark.parametrize("spec", SPECS)
@settings(max_examples=40, deadline=None, derandomize=True)
@given(messages(), st.sampled_from([1, 2.5, 6]), st.integers(0, 2**20))
def test_all_kernels_agree_with_the_twin_also_on_damaged_payloads(spec, message, bits, seed):
    codec, (x, lengths) = tw.codec(spec.format(bits)), message
    if x.numel() and lengths is None:  # The message serves as its own activations.
        codec = codec.for_shape(x.shape).for_activations(x.flatten())
    found = []
    for level in [library.EAGER, *library.levels()]:
        with library.forced(level):
            payload = codec.encode(x, lengths=lengths, seed=seed)
            assert codec.decode(payload, x.shape, x.dtype, lengths=lengths).isfinite().all()
            damaged = payload.clone()
            damaged[seed % max(len(payload), 1) :][:1] ^= 1 << seed % 8
            decoded = [outcome(codec, one, x, lengths) for one in (payload, damaged)]
            found.append((payload.tolist(), decoded))
    assert all(one == found[0] for one in found)


@pytest.mark.long
@pytest.mark.parametrize("spec", SPECS)
def test_the_twin_agrees_on_a_message_of_several_blocks(spec):
    codec, x = tw.codec(spec.format(2)), uneven(1, 150, 1088)
    payload = codec.encode(x)
    y = codec.decode(payload, x.shape, x.dtype)
    with library.forced(library.EAGER):
        assert torch.equal(codec.encode(x), payload)
        assert torch.equal(codec.decode(payload, x.shape, x.dtype), y)
