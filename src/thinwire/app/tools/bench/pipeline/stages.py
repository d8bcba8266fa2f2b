"""The module of a sleeping stage, with the weights whose gradients leave its host."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from thinwire.app.tools.bench.pipeline.workload import Computing, Workload
from thinwire.data_parallel.averager import BUCKET

EMBEDDING = "embedding"
#: A weight, and the random gradient that it gets in place of a computed one.
Weight = tuple[nn.Parameter, Tensor]


def create_block_weights(workload: Workload) -> list[Weight]:
    """Return the weights of a stage's blocks, which only replicas need."""
    count = workload.stage_weights if workload.replicas > 1 else 0
    sizes = [min(BUCKET, count - start) for start in range(0, count, BUCKET)]
    return [(nn.Parameter(torch.zeros(size)), torch.randn(size)) for size in sizes]


class StageModule(Computing):
    """A sleeping stage. The first one of a tied pipeline also embeds the tokens, its first input.

    The pipelines of a host share its ``blocks``, to save memory.

    Attributes:
        tied: The weight that this stage shares with another one, by its name, for ``Pipeline``.
        trained: The weights whose gradients replicas average.
    """

    def __init__(self, workload: Workload, stage: int, blocks: list[Weight], is_tied: bool) -> None:
        super().__init__(workload)
        self.tied: dict[str, nn.Parameter] = {}
        self.embedding = None
        self._unused = list(blocks)
        # An untied embedding and head are traffic too, but only between replicas.
        has_table = is_tied or (workload.tied and workload.replicas > 1)
        if has_table and stage in (0, workload.stages - 1):
            generator = torch.Generator().manual_seed(0)
            values = torch.randn(workload.vocabulary, workload.features, generator=generator)
            table = nn.Parameter(0.02 * values)  # as GPT-2 is initialized
            if is_tied:
                self.tied[EMBEDDING] = table
            if is_tied and stage == 0:  # It only borrows the rows, so it doesn't train them.
                self.embedding = nn.Embedding(
                    len(table), workload.features, sparse=True, device="meta"
                )
                self.embedding.weight = table
            else:
                self._unused.append((table, torch.randn_like(table)))
        self.unused = nn.ParameterList(weight for weight, _ in self._unused)
        self.trained = [self.bias, *self.unused]
        self.bias.register_post_accumulate_grad_hook(self._fill_gradients)

    def forward(self, *inputs: Tensor) -> Tensor:
        x = inputs[-1]
        if self.embedding is not None:
            x = x + self.embedding(inputs[0])
        return super().forward(x)

    def _fill_gradients(self, bias: Tensor) -> None:
        for weight, gradient in self._unused:
            if weight.grad is None:
                weight.grad = gradient
