"""The benchmark's model: two stages that sleep instead of computing, like a CPU that waits for its
GPU, and pass on activations of a given shape."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from thinwire.planning.doctor.coding import Through


@dataclass(frozen=True)
class Workload:
    """Seconds of a stage per micro-batch, and the shape of its activations."""

    forward: float = 0.006
    backward: float = 0.012
    rows: int = 4
    positions: int = 256
    features: int = 128
    microbatches: int = 8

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

    def batch(self, seed: int) -> Tensor:
        """Return random inputs of a whole batch, [rows, positions, features]."""
        generator = torch.Generator().manual_seed(seed)
        return torch.randn(
            self.rows * self.microbatches, self.positions, self.features, generator=generator
        )


class _Compute(torch.autograd.Function):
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


class Computing(Through):
    """A stage that sleeps in its forward and backward."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload.features)
        self.workload = workload

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = _Compute.apply(  # type: ignore[no-untyped-call]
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
