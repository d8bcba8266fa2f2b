"""The ResNet architectures: their blocks, and the cost of each block's forward pass.

They follow He et al. 2016, "Deep Residual Learning for Image Recognition", in the form for small
images (section 4.2). It has a 3x3 stem and no max-pool, and halves the size at the first block of
each layer after the first.
"""

from __future__ import annotations

from typing import NamedTuple

_CHANNELS = 3  # of an image, for the stem's cost, which hardly depends on them


class Block(NamedTuple):
    """Two 3x3 convolutions from ``inputs`` to ``outputs`` channels; ``layer`` counts from 0."""

    name: str
    layer: int
    inputs: int
    outputs: int

    @property
    def stride(self) -> int:
        """The stride of the first convolution."""
        return 1 if self.inputs == self.outputs or self.layer == 0 else 2


def _make_blocks(widths: tuple[int, ...], depth: int) -> tuple[Block, ...]:
    """Return ``depth`` blocks for each layer, with the channels in ``widths``."""
    blocks: list[Block] = []
    for layer, width in enumerate(widths):
        for block in range(depth):
            inputs = blocks[-1].outputs if blocks else width
            blocks.append(Block(f"layer{layer + 1}.{block}", layer, inputs, width))
    return tuple(blocks)


#: The blocks of each kind of model, in order.
BLOCKS = {
    "resnet8": _make_blocks((16, 32, 64), 1),
    "resnet10": _make_blocks((16, 32, 64, 128), 1),
    "resnet20": _make_blocks((16, 32, 64), 3),
    "resnet18": _make_blocks((64, 128, 256, 512), 2),
}


def count_activations(kind: str, height: int, width: int) -> int:
    """Return a lower bound on the values that the forward pass of one image saves.

    It counts the inputs and outputs of both convolutions of each block.
    """
    total = 0
    for block in BLOCKS[kind]:
        height, width = -(-height // block.stride), -(-width // block.stride)
        total += 4 * block.outputs * height * width
    return total


def block_costs(kind: str) -> list[int]:
    """Return the relative number of multiplications in each block; the first includes the stem."""
    blocks = BLOCKS[kind]
    last = blocks[-1].layer
    costs = [(9 * _CHANNELS * blocks[0].inputs) << 2 * last]
    costs += [0] * (len(blocks) - 1)
    for index, block in enumerate(blocks):
        weights = 9 * block.outputs * (block.inputs + block.outputs)
        if block.inputs != block.outputs:
            weights += block.inputs * block.outputs
        # Each layer has a quarter of the pixels of the one before.
        costs[index] += weights << 2 * (last - block.layer)
    return costs
