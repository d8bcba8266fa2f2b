"""The process of one host of the benchmark: it has a pipeline for each plan, and executes commands
that it reads from stdin as lines of JSON."""

from __future__ import annotations

import time
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.distributed import pipelining

import thinwire as tw
from thinwire.pipeline import OFF
from thinwire.pipeline.engine import SCHEDULES
from thinwire.planning.measure.coding import measure_coding, product_loss
from thinwire.planning.measure.link import measure_link
from thinwire.tools.bench.hosts import serve
from thinwire.tools.bench.pipeline.driver import FSDP, STOCK
from thinwire.tools.bench.pipeline.sharded import sent_by_host, sharded_model
from thinwire.tools.bench.pipeline.workload import Computing, Workload, measured

_BATCHES = 2


class Host:
    """One of the two hosts, with its pipelines by plan and schedule."""

    def __init__(self, rank: int, recorded: str, **workload: Any) -> None:
        self.rank, self.workload = rank, Workload(**workload)
        tensors = load_file(recorded)
        self.batches, self.targets = (
            [self.workload.batch(tensors[name], number) for number in range(_BATCHES)]
            for name in ("activations", "gradients")
        )
        self._own_group = [dist.new_group([member]) for member in range(2)][rank]
        self._emulated: tuple[float, float] | None = None
        self._transport = self.transport()
        self._pipelines: dict[tuple[str, ...], _TimedPipeline] = {}

    def transport(self) -> tw.Transport:
        """Create a new transport over the link; both hosts have to call this."""
        inner = tw.GlooTransport()
        return inner if self._emulated is None else tw.EmulatedTransport(inner, *self._emulated)

    def do_emulate(self, rate: float, latency: float) -> None:
        """Emulate a link of this rate and latency from now on, on top of the real one."""
        self._emulated = rate, latency
        self._transport = self.transport()
        self._pipelines.clear()

    def do_link(self) -> dict[str, Any]:
        """Measure the link."""
        link = measure_link([self._transport], 1 - self.rank)
        return {**vars(link), "ways": link.effective_rates}

    def do_compute(self) -> list[float]:
        """Time a stage while the other host does the same."""
        dist.barrier()
        return list(measured(self.workload))

    def do_coding(self, forward: str, backward: str) -> dict[str, Any]:
        """Measure the coding cost of a plan at both ends of a link."""
        work = self.workload
        costs = measure_coding(forward, backward, work.shape, work.microbatches, self._own_group)
        messages = {"forward": costs.edge.forward, "backward": costs.edge.backward}
        return {
            "overhead": costs.overhead,
            **{direction: vars(message) for direction, message in messages.items() if message},
        }

    def do_steps(self, plan: str, schedule: str, ahead: int | None, steps: int) -> dict[str, Any]:
        """Train ``steps`` steps; returns the seconds of each, and the bytes sent by this host."""
        key = plan, schedule
        if key not in self._pipelines:
            rivals = {FSDP: _Sharded, **dict.fromkeys(STOCK, _TorchPipeline)}
            make = rivals.get(plan, _ThinwirePipeline)
            self._pipelines[key] = make(self, plan, schedule)
            self._pipelines[key].warm_up()
        if ahead is not None:
            self._pipelines[key].schedule.run_ahead(ahead)
        return self._pipelines[key].steps(steps)


class _TimedPipeline:
    """A pipeline to time."""

    schedule: Any

    def __init__(self, host: Host, plan: str, schedule: str) -> None:
        work, rank = host.workload, host.rank
        self.work, self.rank, self.done = work, rank, 0
        self.batches, self.targets = host.batches, host.targets
        self.module: nn.Module = Computing(work)
        self.input_meta = torch.empty(work.shape, device="meta", requires_grad=rank > 0)
        self.output_meta = torch.empty(work.shape, device="meta", requires_grad=True)

    def step(self, x: Tensor, target: Tensor, number: int) -> None:
        """One training step."""
        raise NotImplementedError

    def sent(self) -> int:
        """Return the bytes sent by this host so far."""
        raise NotImplementedError

    def warm_up(self) -> None:
        """Train until all samples have been seen."""
        self.steps(_BATCHES + 1)

    def steps(self, count: int) -> dict[str, Any]:
        """Train ``count`` steps; returns the seconds of each, and the bytes sent."""
        dist.barrier()
        seconds, before = [], self.sent()
        for _ in range(count):
            number = self.done % _BATCHES
            start = time.perf_counter()
            self.step(self.batches[number], self.targets[number], number)
            seconds.append(time.perf_counter() - start)
            self.module.zero_grad()
            self.done += 1
        return {"seconds": seconds, "bytes": self.sent() - before}


class _ThinwirePipeline(_TimedPipeline):
    """thinwire's pipeline."""

    def __init__(self, host: Host, plan: str, schedule: str) -> None:
        super().__init__(host, plan, schedule)
        forward, backward = plan.split(" / ")
        stage = tw.PipelineStage(
            self.module,
            self.rank,
            2,
            input_args=(self.input_meta,),
            output_args=(self.output_meta,),
        )
        self.schedule = tw.build_schedule(schedule, [stage], self.work.microbatches, product_loss)
        self.pipeline = tw.Pipeline(
            self.schedule, [stage], tw.Plan(forward, backward), transport=host.transport()
        )

    def step(self, x: Tensor, target: Tensor, number: int) -> None:
        ids, following = (
            n % _BATCHES * len(x) + torch.arange(len(x)) for n in (number, number + 1)
        )
        inputs = (x,) if self.rank == 0 else ()
        context = {
            name: torch.zeros(x.shape[:2], dtype=torch.int64) for name in self.pipeline.takes
        }
        self.pipeline.step(
            *inputs,
            target=target,
            sample_ids=ids,
            next_sample_ids=following,
            context=context or None,
        )

    def sent(self) -> int:
        if self.pipeline.plan.forward == OFF:  # torch sends, as in its own stage
            return self.done * self.work.microbatches * self.work.nbytes
        return sum(c.training.bytes for c in self.pipeline.link_counters() if c.edge >= 0)


class _TorchPipeline(_TimedPipeline):
    """torch's pipeline, as the baseline."""

    def __init__(self, host: Host, plan: str, schedule: str) -> None:
        super().__init__(host, plan, schedule)
        module: nn.Module = self.module
        ends = [self.input_meta, self.output_meta]
        self.nbytes = int(STOCK[plan] * self.work.nbytes)
        if plan == "stock bf16":
            module = _Cast(module, is_first=self.rank == 0)
            ends[1 - self.rank] = ends[1 - self.rank].bfloat16()
        stage = pipelining.PipelineStage(
            module, self.rank, 2, torch.device("cpu"), input_args=ends[0], output_args=ends[1]
        )
        stages: Any = stage if schedule in ("GPipe", "1F1B") else [stage]
        self.schedule = SCHEDULES[schedule](stages, self.work.microbatches, loss_fn=product_loss)

    def step(self, x: Tensor, target: Tensor, number: int) -> None:
        if self.rank == 0:
            self.schedule.step(x, return_outputs=False)
        else:
            self.schedule.step(target=target, return_outputs=False)

    def sent(self) -> int:
        return self.done * self.work.microbatches * self.nbytes


class _Sharded(_TimedPipeline):
    """FSDP2 with LoRA, in place of a pipeline."""

    def __init__(self, host: Host, plan: str, schedule: str) -> None:
        super().__init__(host, plan, schedule)
        self.module = sharded_model(self.work)

    def warm_up(self) -> None:
        """Do nothing, since the first step of each round is not counted."""

    def step(self, x: Tensor, target: Tensor, number: int) -> None:
        self.module(torch.zeros(1, requires_grad=True)).sum().backward()

    def sent(self) -> int:
        return sent_by_host()


class _Cast(nn.Module):
    """A stage with the two casts that halve a link's bytes."""

    def __init__(self, stage: nn.Module, is_first: bool) -> None:
        super().__init__()
        self.stage, self.is_first = stage, is_first

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.stage(x.float())
        return y.bfloat16() if self.is_first else y


if __name__ == "__main__":
    serve(Host)
