"""The rival that needs no pipeline: FSDP2 with LoRA, which sends weights instead of activations.

It gets its best case: frozen weights in bfloat16, and half of the batch on each host in one piece,
so that a step gathers each block only twice. Its blocks wait as long in all as the stages do.
"""

from __future__ import annotations

import psutil
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from thinwire.app.tools.bench.pipeline.workload import Delay, Workload

_LORA_RANK, _ADAPTED_LAYERS = 8, 7


class _Block(nn.Module):
    def __init__(self, work: Workload) -> None:
        super().__init__()
        self.frozen = nn.Parameter(torch.zeros(work.block_weights, dtype=torch.bfloat16), False)
        adapted = 2 * _LORA_RANK * _ADAPTED_LAYERS * work.features
        self.adapter = nn.Parameter(torch.zeros(adapted, dtype=torch.bfloat16))
        share = work.microbatches / work.blocks
        self._seconds = share * work.forward, share * work.backward

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = Delay.apply(x + self.adapter.sum(), *self._seconds)  # type: ignore[no-untyped-call]
        return y.clone()  # FSDP2 warns about views


def sharded_model(work: Workload) -> nn.Module:
    """Return the model, sharded over both hosts block by block (collective)."""
    mesh = init_device_mesh("cpu", (2,))
    model = nn.Sequential(*(_Block(work) for _ in range(work.blocks)))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model


def sent_by_host() -> int:
    """Return the bytes that have left this host's network interfaces, with all headers."""
    interfaces = psutil.net_io_counters(pernic=True)
    return sum(counters.bytes_sent for name, counters in interfaces.items() if name != "lo")
