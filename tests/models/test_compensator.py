"""The compensator's identities, and what it wins back."""

import pytest
import torch
from torch import nn

import thinwire as tw
from benchmarks.papers.compensator_mlp import accuracies, images

X = torch.arange(8 * 50.0).sin().view(8, 2, 5, 5)


def fitted(steps=20):
    torch.manual_seed(0)
    convolution = nn.Conv2d(2, 4, 3, groups=2, bias=False)
    model = nn.Sequential(convolution, nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(36, 3))
    compensator = tw.Compensator(model, [1.0, 0.5, 0.1])
    compensator.fit(lambda x, share: model(x * share), [X], steps)
    assert model.training
    assert all(parameter.grad is None for parameter in model.parameters())
    return model.eval(), compensator


def test_equal_degrees_change_nothing():
    model, compensator = fitted()
    compensator.set(0.5, 0.5)
    assert torch.equal(model(X), fitted(0)[0](X))


def test_merging_changes_nothing_and_the_inverse_gate_cancels_it():
    model, compensator = fitted()
    bare = model(X)
    compensator.set(1.0, 0.1)
    corrected = model(X)
    assert not torch.allclose(corrected, bare, atol=1e-3)
    compensator.merge()
    assert torch.equal(model(X), corrected)
    for pair in ((0.1, 0.5), (0.5, 1.0)):
        compensator.set(*pair)
        compensator.merge()
    torch.testing.assert_close(model(X), bare)


def test_its_state_serves_another_copy_of_the_model():
    (model, compensator), (other, loaded) = fitted(), fitted(0)
    loaded.load_state_dict(compensator.state_dict())
    compensator.set(0.1, 1.0)
    loaded.set(0.1, 1.0)
    assert torch.equal(model(X), other(X))


def test_a_tied_layer_is_left_out_and_refused_by_name():
    model = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4), nn.Linear(4, 5))
    model[2].weight = model[0].weight
    assert list(tw.Compensator(model, [8, 4]).layers) == ["1"]
    with pytest.raises(ValueError, match="'2' names no plain"):
        tw.Compensator(model, [8, 4], "2")


@pytest.mark.long
def test_three_quarters_of_what_dropping_topk_loses_are_won_back():
    right = accuracies(*images(), seed=0)
    lost = right["as trained"] - right["bare"]
    assert right["compensated"] - right["bare"] >= 0.75 * lost >= 1.5
