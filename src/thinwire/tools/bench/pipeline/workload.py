"""The benchmark's model: two stages that sleep instead of computing, like a CPU that waits for its
GPU, and pass on activations of a given shape."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from thinwire.planning.measure.coding import BiasStage


@dataclass(frozen=True)
class Workload:
    """Seconds of a stage per micro-batch, and the shape of its activations.

    ``model`` is the folder of the model whose activations are sent, or None for the built-in GPT.
    ``blocks`` and ``weights`` are the size of the model that FSDP2 shards; with no ``weights``, a
    block has 12 times the square of ``features``.
    """

    forward: float = 0.006
    backward: float = 0.012
    rows: int = 4
    positions: int = 256
    features: int = 128
    microbatches: int = 8
    model: str | None = None
    blocks: int = 24
    weights: int = 0

    @property
    def shape(self) -> tuple[int, int, int]:
        """Shape of a micro-batch's activation."""
        return self.rows, self.positions, self.features

    @property
    def tokens(self) -> int:
        """Number of tokens in a step."""
        return self.rows * self.positions * self.microbatches

    @property
    def nbytes(self) -> int:
        """Bytes of a micro-batch's activation in float32."""
        return 4 * math.prod(self.shape)

    @property
    def block_weights(self) -> int:
        """Number of weights in a block of the model."""
        return self.weights // self.blocks or 12 * self.features**2

    def batch(self, recorded: Tensor, number: int) -> Tensor:
        """Return a whole batch, [rows, positions, features], which repeats ``recorded`` values."""
        values = recorded.roll(number, 0).flatten()
        count = self.tokens * self.features
        return values.repeat(-(-count // len(values)))[:count].view(-1, *self.shape[1:])


class Delay(torch.autograd.Function):
    """The identity, after a delay."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, forward: float, backward: float) -> Tensor:
        time.sleep(forward)
        ctx.backward_s = backward
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        time.sleep(ctx.backward_s)
        return gradients[0], None, None


class Computing(BiasStage):
    """A stage that sleeps in its forward and backward."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload.features)
        self.workload = workload

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = Delay.apply(  # type: ignore[no-untyped-call]
            super().forward(x), self.workload.forward, self.workload.backward
        )
        return y


def measured(workload: Workload) -> tuple[float, float]:
    """Measure the seconds that a stage really takes, forward and backward."""
    stage, x = Computing(workload), torch.zeros(workload.shape)
    seconds = []
    for _ in range(6):
        start = time.perf_counter()
        y = stage(x)
        half = time.perf_counter()
        y.backward(y.detach())
        seconds.append((half - start, time.perf_counter() - half))
    forwards, backwards = (sorted(times) for times in zip(*seconds[1:], strict=True))
    return forwards[2], backwards[2]
