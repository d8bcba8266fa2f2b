"""Random crops and flips that depend only on the seed, the sample and its variant."""

from __future__ import annotations

import struct

import torch
import xxhash
from torch import Tensor
from torch.nn import functional

from thinwire.native.noise import uniform
from thinwire.store.reference import to_signed

_PAD = 4


def crop_flip(pixels: Tensor, seed: int, indices: Tensor, variants: Tensor) -> Tensor:
    """Pad images with 4 black pixels a side, crop them at random, and flip half of them.

    ``pixels`` is uint8 ``[rows, C, H, W]``. The result depends only on ``seed`` and on ``indices``
    and ``variants``, which are int64 ``[rows]``.
    """
    rows, _, height, width = pixels.shape
    pairs = zip(indices.tolist(), variants.tolist(), strict=True)
    seeds = [to_signed(xxhash.xxh3_64_intdigest(struct.pack("<3q", seed, *pair))) for pair in pairs]
    drawn = uniform(torch.tensor(seeds, dtype=torch.int64), 3)
    top, left = (drawn[:, :2] * (2 * _PAD + 1)).long().unbind(1)
    y = top[:, None] + torch.arange(height)
    across = torch.arange(width).expand(rows, width)
    x = left[:, None] + torch.where(drawn[:, 2:] < 0.5, across.flip(1), across)
    padded = functional.pad(pixels, [_PAD] * 4)
    row = torch.arange(rows)[:, None, None]
    # indexed dimensions apart from each other come first
    return padded[row, :, y[:, :, None], x[:, None, :]].movedim(-1, 1).contiguous()
