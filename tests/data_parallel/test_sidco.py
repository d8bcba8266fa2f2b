"""The exchange of ``sidco``: one threshold for all tensors, and the states of releases."""

import pytest
import torch

import thinwire as tw
from thinwire.app.tools.check.ranks import together
from thinwire.exchange import exchange

#: The shapes of the gradients, and their standard deviations.
LAYERS = {"large": ((200, 100), 1.0), "small": ((300, 100), 0.05), "bias": ((90,), 4.0)}


def make_reducer(spec, transport):
    named = [(name, torch.nn.Parameter(torch.zeros(shape))) for name, (shape, _) in LAYERS.items()]
    return tw.GradientReducer(named, None, spec, transport=transport, deadline=20), dict(named)


def take_step(reducer, parameters, seed):
    """Return the gradient of a step and its mean, each as one vector."""
    draw = torch.Generator().manual_seed(seed)
    for name, (shape, deviation) in LAYERS.items():
        parameters[name].grad = deviation * torch.randn(shape, generator=draw)
    gradient = torch.cat([p.grad.flatten() for p in parameters.values()])
    reducer.reduce()
    return gradient, torch.cat([p.grad.flatten() for p in parameters.values()])


def test_it_sends_the_largest_values_of_all_tensors():
    def work(rank, transport):
        return take_step(*make_reducer("sidco:0.01", transport), seed=0)

    (gradient, mean), _ = together(work, 2)
    count = int(mean.count_nonzero())
    assert count == pytest.approx(0.01 * len(gradient), rel=0.11)
    largest = gradient.abs().topk(count).indices
    assert torch.equal(mean[largest], gradient[largest])


@pytest.mark.parametrize("spec", ["sidco:0.05", "lgreco(sidco:0.05)"])
def test_a_state_with_the_stages_that_releases_have_stored_is_loaded(spec):
    def work(rank, transport):
        reducer, parameters = make_reducer(spec, transport)
        take_step(reducer, parameters, seed=rank)
        stages = torch.tensor([3, 1, 1e9, 1.1, 1], dtype=torch.float64)
        state = reducer.collect_state() | {f"adaption.{name}": stages for name in LAYERS}
        _, expected = take_step(reducer, parameters, seed=2)
        reducer.load_state_dict(state)
        assert torch.equal(take_step(reducer, parameters, seed=2)[1], expected)
        with pytest.raises(ValueError, match=r"adaption\.other"):
            reducer.load_state_dict(state | {"adaption.other": stages})

    together(work, 2)


def test_it_always_keeps_what_is_left() -> None:
    assert str(exchange("sidco:0.001")) == "ef(sidco:0.001)"
    assert str(exchange("ef(sidco:0.001,residual=bf16)")) == "ef(sidco:0.001,residual=bf16)"
