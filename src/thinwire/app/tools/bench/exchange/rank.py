"""The process of one replica of the benchmark, with a model for each plan."""

from __future__ import annotations

import os
import time
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from thinwire.app.tools.bench.exchange.exchange_command import STOCK, WIDTH
from thinwire.app.tools.bench.hosts import serve
from thinwire.data_parallel import GradientReducer, averages_of
from thinwire.data_parallel.exchanges import Local, exchange

_WARM_UP = 2  # DistributedDataParallel rebuilds its buckets after the first step


class _Matrices(nn.Module):
    """Returns its parameters, so that a backward pass only hands them their gradients."""

    def __init__(self, layers: int) -> None:
        super().__init__()
        self.matrices = nn.ParameterList(torch.zeros(WIDTH, WIDTH) for _ in range(layers))

    def forward(self, _: None) -> list[Tensor]:
        return [matrix.view_as(matrix) for matrix in self.matrices]


class _Replica:
    """A model whose replicas average by ``plan``, once in ``every`` steps."""

    def __init__(self, plan: str, layers: int) -> None:
        self.model: Any = _Matrices(layers)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        spec = None if plan in STOCK else exchange(plan)
        self.every = spec.every if isinstance(spec, Local) else 1
        self.averages = None
        if spec is not None:
            self.averages = averages_of(self.model, spec, optimizer=self.optimizer)
            return
        self.model = DistributedDataParallel(self.model, init_sync=False)
        if "fp16" in plan:
            self.model.register_comm_hook(None, fp16_compress_hook)

    def exchange(self, gradients: list[Tensor]) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.model(None), gradients)
        if isinstance(self.averages, GradientReducer):
            self.averages.reduce()
        self.optimizer.step()
        if self.averages is not None:
            self.averages.end_step(last=self.every > 1)


class Host:
    """One of the two hosts."""

    def __init__(self, rank: int, layers: int) -> None:
        draw = torch.Generator().manual_seed(rank)
        self._gradients = [torch.randn(WIDTH, WIDTH, generator=draw) for _ in range(layers)]
        self._replicas: dict[str, _Replica] = {}

    def do_exchange(self, plan: str) -> dict[str, float]:
        """Time one exchange, and count its bytes on the wire."""
        if plan not in self._replicas:
            self._replicas[plan] = _Replica(plan, len(self._gradients))
            for _ in range(_WARM_UP):
                self._replicas[plan].exchange(self._gradients)
        replica = self._replicas[plan]
        dist.barrier()
        before, began, cpu_began = _sent(), time.perf_counter(), time.process_time()
        replica.exchange(self._gradients)
        ms, cpu_ms = 1e3 * (time.perf_counter() - began), 1e3 * (time.process_time() - cpu_began)
        dist.barrier()
        times = {"exchange_ms": ms, "step_ms": ms / replica.every, "cpu_ms": cpu_ms}
        return times | {"bytes_sent": _sent() - before}


def _sent() -> int:
    """Return the bytes that this host's device has sent, packet headers included."""
    return psutil.net_io_counters(pernic=True)[os.environ["GLOO_SOCKET_IFNAME"]].bytes_sent


if __name__ == "__main__":
    serve(Host)
