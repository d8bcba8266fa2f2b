"""The arithmetic of the codec ``tokenwise``: the torch twin of ``csrc/tokenwise.h``.

A token is cut into blocks by the binary expansion of its width. Each block is rotated twice, by
random signs and a Hadamard transform, which makes its values z nearly normal whatever they were.
They are rounded to the uniform levels q that suit a normal distribution best, and the block's scale
is ``|z|² / <z, q>``. After a uniformly random rotation, that scale is unbiased (EDEN, Vargaftik et
al. 2022, arXiv 2108.08842).

With b bits, code c stands for the level ``2**b - 1 - 2 c``. Each group of 32 codes is stored as b
words of 32 bits, of which word k has bit k of each code.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.native import hadamard, noise
from thinwire.native.tokens import GROUP, lane_sum, store

#: By bits, the distance of the levels in standard deviations (Max 1960, table II).
_STEPS = torch.tensor([0, 1.596, 0.9957, 0.586, 0.3352, 0.1881, 0.1041, 0.0569, 0.0308])
_PLANES = torch.arange(8, dtype=torch.uint8)


def blocks(width: int) -> list[int]:
    """Return the sizes of a token's blocks."""
    return [1 << k for k in reversed(range(width.bit_length())) if width >> k & 1]


def _signs(seed: int, tokens: Tensor, turn: int, width: int) -> Tensor:
    """Return the signs of the first or second rotation of ``tokens``, float32 [tokens, width]."""
    keys = noise.mix(noise.mix((2 * tokens + turn).int()) ^ (seed + 2**31) % 2**32 - 2**31)
    words = noise.mix(keys[:, None] + torch.arange(width // GROUP, dtype=torch.int32))
    return 1.0 - 2.0 * (words[..., None] >> torch.arange(GROUP, dtype=torch.int32) & 1).flatten(1)


def _is_sent(bits: Tensor, width: int) -> Tensor:
    """Return which planes of each group exist, bool [tokens, groups, 8]."""
    return (bits[:, None] > _PLANES)[:, None].expand(-1, width // GROUP, -1)


def encode(
    x: Tensor, factors: NDArray[np.float32], bits: NDArray[np.uint8], seed: int
) -> tuple[NDArray[np.float32], NDArray[np.uint8]]:
    """Code each token of ``x``, times its factor, with its ``bits``; 0 leaves it out.

    Returns:
        The scales [tokens that are sent, blocks], and the bytes of the codes.
    """
    tokens, width = torch.from_numpy(bits.nonzero()[0]), x.shape[1]
    kept = torch.from_numpy(bits)[tokens].long()
    z = x[tokens].float() * torch.from_numpy(factors)[tokens, None]
    for turn in range(2):
        z = hadamard.transform(z * _signs(seed, tokens, turn, width), 0)
    middle = (1 << kept[:, None] - 1).float()
    top, codes, scales = 2 * middle - 1, [], []
    for block in z.split(blocks(width), 1):
        energy = lane_sum(block * block)
        deviation = np.sqrt((energy / block.shape[1]).clamp(min=2.0**-100).numpy())
        gain = 1 / (torch.from_numpy(deviation) * _STEPS[kept])
        codes.append(torch.minimum((middle - block * gain[:, None]).clamp(min=0), top).floor())
        inner = lane_sum(block * (top - 2 * codes[-1]))
        scales.append(torch.where(inner > 0, energy / inner, 0))
    groups = torch.cat(codes, 1).byte().unflatten(1, (-1, 1, GROUP))
    planes = (groups >> _PLANES[:, None] & 1)[_is_sent(kept, width)]
    return torch.stack(scales, 1).numpy(), np.packbits(planes.numpy(), bitorder="little")


def decode(
    planes: NDArray[np.uint8],
    scales: NDArray[np.float32],
    bits: NDArray[np.uint8],
    seed: int,
    y: Tensor,
) -> None:
    """Decode the results of ``encode`` into the tokens ``y``."""
    tokens, width = torch.from_numpy(bits.nonzero()[0]), y.shape[1]
    kept = torch.from_numpy(bits)[tokens].long()
    is_sent = _is_sent(kept, width)
    groups = torch.zeros(*is_sent.shape, GROUP, dtype=torch.uint8)
    groups[is_sent] = torch.from_numpy(np.unpackbits(planes, bitorder="little")).view(-1, GROUP)
    codes = (groups << _PLANES[:, None]).sum(2).flatten(1)
    z = ((1 << kept[:, None]) - 1 - 2 * codes).float()
    for turn in (1, 0):
        z = hadamard.transform(z, 0) * _signs(seed, tokens, turn, width)
    values = torch.zeros(y.shape, dtype=torch.float32)
    values[tokens] = z * torch.from_numpy(scales.repeat(blocks(width), 1))
    store(values, y)
