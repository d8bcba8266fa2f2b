"""Traced stages still know their shapes after they have moved to a device."""

import torch
from torch import nn

import thinwire as tw


class Scale(nn.Module):
    """Has a buffer and no weights, as a rotary embedding does."""

    def __init__(self):
        super().__init__()
        self.register_buffer("factors", torch.arange(8.0), persistent=False)

    def forward(self, x):
        return x * self.factors


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = Scale()
        self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(2))

    def forward(self, x):
        x = self.scale(x)
        for block in self.blocks:
            x = block(x)
        return x


def test_a_buffer_outside_the_blocks_may_move_with_its_stage(device):
    first, _ = tw.split(Model(), 2, example=torch.ones(3, 8))
    _, (output,) = first.to(device).arguments(torch.ones(5, 8))
    assert output.shape == (5, 8)
