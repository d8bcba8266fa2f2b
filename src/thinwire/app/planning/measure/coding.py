"""Measure the coding cost of a plan: bytes and CPU time per message, by training two stages that
compute nothing, in this process."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from thinwire.app.planning.simulation.costs import EdgeCost, MessageCost
from thinwire.network import MemoryTransport
from thinwire.pipeline import Pipeline, PipelineStage, Plan, build_schedule
from thinwire.pipeline.single_process import process_group
from thinwire.utils import devices

#: The visits of each sample before the timed steps, since first visits are coded differently.
_WARMUP_VISITS = 2
_STEPS = 6


@dataclass(frozen=True)
class CodingCost:
    """The messages of an edge under a plan, and the remaining overhead of a rank in seconds per
    step, beside compute, codecs and links."""

    edge: EdgeCost
    overhead: float


class BiasStage(nn.Module):
    """An identity stage with a trainable bias."""

    def __init__(self, features: int) -> None:
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(features))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.bias


def product_loss(output: Tensor, target: Tensor) -> Tensor:
    """A loss whose gradient is ``target``."""
    return (output * target).sum()


def _build_step_kwargs(x: Tensor, context: Iterable[str]) -> dict[str, Any]:
    """Return the other arguments of a training step, including the context for predictors."""
    tokens = {name: torch.zeros(x.shape[:2], dtype=torch.int64) for name in context}
    ids = torch.arange(len(x))
    return {
        "target": x / x.numel(),
        "sample_ids": ids,
        "next_sample_ids": ids,
        "context": tokens or None,
    }


def measure_coding(
    forward: str,
    backward: str,
    shape: Sequence[int],
    microbatches: int,
    group: dist.ProcessGroup | None = None,
) -> CodingCost:
    """Measure how long a plan takes to code activations and their gradients at later visits.

    ``shape`` is that of a micro-batch's float32 activations: [rows, positions, features].
    ``group`` is a process group of this rank alone. If it is None and torch.distributed is not
    initialized, one is created.
    """
    rows = shape[0] * microbatches
    x = torch.randn(rows, *shape[1:], generator=torch.Generator().manual_seed(0))
    with open_bias_pipeline(shape, Plan(forward, backward), microbatches, group=group) as pipeline:
        inputs = _build_step_kwargs(x, pipeline.required_context)
        for _ in range(_WARMUP_VISITS):
            pipeline.step(x, **inputs)
        pipeline.take_timers()
        before = _count_sent_bytes(pipeline)
        start = time.thread_time()
        # The seconds of encoding and of decoding, by direction.
        coding_s = {"forward": [0.0, 0.0], "backward": [0.0, 0.0]}
        for _ in range(_STEPS):
            pipeline.step(x, **inputs)
            for (_, direction), timer in pipeline.take_link_timers().items():
                coding_s[direction][0] += timer["encode_s"]
                coding_s[direction][1] += timer["decode_s"]
        cpu_s = time.thread_time() - start
        after = _count_sent_bytes(pipeline)
        timers = pipeline.take_timers()
    timed_s = sum(timers[name] for name in ("compute_s", "encode_s", "decode_s"))
    messages = _STEPS * microbatches

    def mean_message(direction: str) -> MessageCost:
        nbytes = after[direction] - before[direction]
        encode_s, decode_s = coding_s[direction]
        return MessageCost(nbytes / messages, encode_s / messages, decode_s / messages)

    # This process has done the work of both ranks.
    overhead = max(cpu_s - timed_s, 0.0) / _STEPS / 2
    return CodingCost(EdgeCost(mean_message("forward"), mean_message("backward")), overhead)


@contextlib.contextmanager
def open_bias_pipeline(
    shape: Sequence[int],
    plan: Plan,
    microbatches: int = 1,
    device: torch.device = devices.CPU,
    group: dist.ProcessGroup | None = None,
) -> Iterator[Pipeline]:
    """Provide two ``BiasStage``s in this process, for micro-batches of this ``shape``."""
    has_group = group is not None or dist.is_initialized()
    with contextlib.nullcontext(group) if has_group else process_group() as local_group:
        stages = []
        for index in range(2):
            module = BiasStage(shape[-1]).to(device)
            inputs = torch.empty(*shape, device="meta", requires_grad=index > 0)
            outputs = torch.empty(*shape, device="meta", requires_grad=True)
            stages.append(PipelineStage(module, index, 2, device, inputs, outputs, local_group))
        schedule = build_schedule("LoopedBFS", stages, microbatches, product_loss)
        pipeline = Pipeline(schedule, stages, plan, transport=MemoryTransport(), skip_frozen=False)
        with contextlib.closing(pipeline):
            yield pipeline


def _count_sent_bytes(pipeline: Pipeline) -> dict[str, int]:
    return {
        counters.direction: counters.training.bytes
        for counters in pipeline.link_counters()
        if counters.edge == 0
    }
