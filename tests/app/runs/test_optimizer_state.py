"""Weights and optimizer state that are saved by name, beside torch's uninterrupted optimizer."""

import pytest
import torch

from thinwire.app.runs.checkpoint import weights


def parameters(value):
    shapes = {"blocks.1.weight": (3, 5), "blocks.10.weight": (3, 5), "bias": (7,)}
    return {name: torch.full(shape, value, requires_grad=True) for name, shape in shapes.items()}


def adam(tensors):
    return torch.optim.AdamW(tensors, lr=0.1, betas=(0.7, 0.8), amsgrad=True)


def take_step(named, optimizer, seed):
    generator = torch.Generator().manual_seed(seed)
    for parameter in named.values():
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    optimizer.step()


def through_files(entries, folder):
    return weights.read_entries(folder, weights.write_entries(entries, folder), entries)


def through_bytes(entries, folder):
    return {
        name: weights.deserialize_entry(weights.serialize_entry(entry))
        for name, entry in entries.items()
    }


@pytest.mark.parametrize("carry", [through_files, through_bytes])
def test_an_optimizer_with_its_parameters_in_another_order_takes_the_same_step(carry, tmp_path):
    original = parameters(1.0)
    uninterrupted = adam(original.values())
    for seed in range(3):
        take_step(original, uninterrupted, seed)
    restored = parameters(0.0)
    resumed = adam(reversed(restored.values()))
    weights.load_entries(
        carry(weights.collect_entries(original, uninterrupted), tmp_path), restored, resumed
    )

    take_step(original, uninterrupted, seed=3)
    take_step(restored, resumed, seed=3)
    torch.testing.assert_close(restored, original, rtol=0, atol=0)


@pytest.mark.parametrize("carry", [through_files, through_bytes])
def test_state_that_is_a_plain_number_stays_with_its_parameter(carry, tmp_path):
    entries = {
        "first": weights.Entry(torch.ones(2), {"step": 3, "scale": 0.25}),
        "second": weights.Entry(torch.ones(2), {"step": 5}),
    }
    found = carry(entries, tmp_path)
    assert found["first"].state == {"step": 3, "scale": 0.25}
    assert found["second"].state == {"step": 5}


def test_nothing_is_copied_if_the_state_of_a_later_parameter_has_another_shape():
    tensors = {"first": torch.zeros(2), "second": torch.zeros(3)}
    entries = {
        "first": weights.Entry(torch.ones(2), {}),
        "second": weights.Entry(torch.ones(3), {"exp_avg": torch.ones(1)}),
    }
    with pytest.raises(ValueError, match="second/exp_avg"):
        weights.copy_values(entries, tensors)
    assert tensors["first"].tolist() == [0, 0]
