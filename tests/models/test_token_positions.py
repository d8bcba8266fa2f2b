"""Where tokens end up when texts are packed and when patches are merged, worked out by hand."""

import torch

import thinwire as tw
from thinwire.models.flattening.texts import FlatTexts
from thinwire.models.packing import run_unpadded

LENGTHS = torch.tensor([[3, 1, 2], [2, 3, 0]])


def test_positions_restart_with_each_text_of_a_row():
    positions, _ = FlatTexts.from_lengths(LENGTHS, 7).label_tokens()
    assert positions.tolist() == [[0, 1, 2, 0, 0, 1, 0], [0, 1, 0, 1, 2, 0, 0]]


def test_a_recurrent_layer_carries_nothing_from_one_text_into_the_next():
    x = torch.tensor([[1, 2, 3, 4, 5, 6, 7], [7, 6, 5, 4, 3, 2, 1]])
    sums = run_unpadded(lambda inputs, _: inputs[0].cumsum(1), [x], LENGTHS, tokens=0)
    assert sums.tolist() == [[1, 3, 6, 4, 5, 11, 0], [7, 13, 5, 9, 12, 0, 0]]


def test_tokens_are_merged_by_their_angle_and_not_by_their_size():
    x = torch.tensor([[[1.0, 0], [9, 9], [0, 5], [0.5, 0], [-1, 0]]])
    assert tw.merge_tokens(x, 1, protected=0).tolist() == [[[0.75, 0], [9, 9], [0, 5], [-1, 0]]]


def test_protected_tokens_are_not_merged_even_if_they_are_equal():
    x = torch.tensor([[[1.0, 0], [1, 0], [1, 0], [1, 4], [0, 2]]])
    assert tw.merge_tokens(x, 1, protected=2).tolist() == [[[1, 0], [1, 0], [1, 0], [0.5, 3]]]


def test_each_patch_gets_an_equal_share_of_the_gradient_of_its_mean():
    x = torch.rand(2, 7, 3, generator=torch.Generator().manual_seed(0)).requires_grad_()
    tw.merge_tokens(x, 6, protected=0).sum().backward()
    torch.testing.assert_close(x.grad, torch.full((2, 7, 3), 1 / 7))
