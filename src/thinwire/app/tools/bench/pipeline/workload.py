"""The benchmark's model: stages that sleep instead of computing, like a CPU that waits for its
GPU, and pass on activations of a given shape."""

from __future__ import annotations

import dataclasses
import math
import time
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from thinwire.app.planning.measure.coding import BiasStage

#: It gives about 6,000 distinct tokens in 32,768, of GPT-2's vocabulary. Novels have 4,000.
_ZIPF_EXPONENT = 1.15


@dataclass(frozen=True)
class Workload:
    """Seconds of a stage per micro-batch, and the shape of its activations.

    ``model`` is the folder of the model whose activations are sent, or None for the built-in GPT.
    ``blocks`` and ``weights`` are the size of the model that FSDP2 shards; with no ``weights``, a
    block has 12 times the square of ``features``. If the model is ``tied``, its first and last
    stage share an embedding of ``vocabulary`` rows. All sizes are the real ones, which ``shrink``
    divides by ``scale``.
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
    stages: int = 2
    replicas: int = 1
    tied: bool = False
    vocabulary: int = 50257  # of GPT-2
    scale: int = 1

    def shrink(self) -> Workload:
        """Return the workload that is run, in which all that is sent is ``scale`` times smaller."""
        return dataclasses.replace(
            self,
            positions=self.positions // self.scale,
            weights=self.blocks * math.ceil(self.block_weights / self.shrinkage),
            vocabulary=math.ceil(self.vocabulary / round(self.shrinkage)),
            scale=1,
        )

    @property
    def shrinkage(self) -> float:
        """The factor by which bytes really shrink: ``scale``, raised to leave whole positions."""
        return self.positions / (self.positions // self.scale)

    @property
    def hosts(self) -> int:
        """Number of hosts, each of which has one stage of one replica."""
        return self.stages * self.replicas

    @property
    def stage_weights(self) -> int:
        """Number of weights in the blocks of a stage."""
        return self.blocks * self.block_weights // self.stages

    @property
    def shape(self) -> tuple[int, int, int]:
        """Shape of a micro-batch's activation."""
        return self.rows, self.positions, self.features

    @property
    def tokens(self) -> int:
        """Number of tokens in a step of one replica."""
        return self.rows * self.positions * self.microbatches

    @property
    def nbytes(self) -> int:
        """Bytes of a micro-batch's activation in float32."""
        return 4 * math.prod(self.shape)

    @property
    def block_weights(self) -> int:
        """Number of weights in a block of the model."""
        return self.weights // self.blocks or 12 * self.features**2

    def batch(self, recorded: Tensor) -> Tensor:
        """Return a whole batch, [rows, positions, features], which repeats ``recorded`` values."""
        values = recorded.flatten()
        count = self.tokens * self.features
        return values.repeat(-(-count // len(values)))[:count].view(-1, *self.shape[1:])

    def draw_tokens(self, seed: int) -> Tensor:
        """Return the token ids of a batch of the shrunk workload, [rows, positions].

        A batch of the real size is drawn by Zipf's law. Each micro-batch then keeps the ids that
        are multiples of ``scale``, and repeats them. So the number of distinct tokens shrinks as
        all other traffic does, both in a micro-batch and in a step.
        """
        generator = torch.Generator().manual_seed(seed)
        frequencies = torch.arange(1, self.vocabulary + 1, dtype=torch.float64) ** -_ZIPF_EXPONENT
        drawn = torch.multinomial(frequencies, self.tokens, True, generator=generator)
        ids = torch.randperm(self.vocabulary, generator=generator)[drawn]
        if self.scale == 1:
            return ids.view(-1, self.positions)
        positions = self.positions // self.scale
        stride = round(self.shrinkage)
        microbatches = []
        for real in ids.view(self.microbatches, -1):
            kept = real[real % stride == 0].unique() // stride
            if not len(kept):
                kept = real[:1] // stride
            microbatches.append(kept[torch.arange(self.rows * positions) % len(kept)])
        return torch.cat(microbatches).view(-1, positions)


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
    """A stage that sleeps in its forward and backward, ``slowdown`` times as long as is assumed."""

    slowdown = 1.0

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload.features)
        self.workload = workload

    def forward(self, x: Tensor) -> Tensor:
        seconds = self.slowdown * self.workload.forward, self.slowdown * self.workload.backward
        y: Tensor = Delay.apply(super().forward(x), *seconds)  # type: ignore[no-untyped-call]
        return y


def time_stage(workload: Workload) -> tuple[float, float]:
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
