"""The speed of ``compress_pipeline`` with messages of 4,096 × 4,096 values in bfloat16.

    python -m benchmarks.pipeline.one_line_speed coding                # a minute
    sudo .venv/bin/python -m benchmarks.pipeline.one_line_speed steps  # a quarter of an hour

``coding`` compares the CPU time of both ends of a link with that of the codec ``entropy`` alone.
``steps`` times two hosts of one core each, on a link that the kernel shapes. Their stages stand for
GPUs: they wait, and return tensors that were made before.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining

import thinwire as tw
from benchmarks.common.runs import document, give_own_cores, guard_shaped_runs, place
from thinwire.app.tools.bench.pipeline.shaped import Port, python, shape, shaped_hosts

RESULTS = Path(__file__).parents[1] / "results"
MODULE = "benchmarks.pipeline.one_line_speed"
MICROBATCHES = 8
#: The time of each forward pass, and of each backward pass.
WAIT_S = 0.05
MBITS = (4000, 2000, 1000, 100)
#: In so many steps, new samples fill the default's cache, whose new pages of memory cost time.
#: These are timed apart, at this bandwidth.
FIRST_STEPS = 8
FIRST_MBIT = 1000
BURST = "128kb"
#: A number is the argument ``ahead``.
SCHEDULES = ("GPipe", "1F1B", "Ahead1F1B 3", "Ahead1F1B 6")
#: The arguments of ``compress_pipeline``. None leaves the links to torch.
CONTENDERS: dict[str, dict[str, Any] | None] = {
    "bf16": None,
    "tile": {"forward": "tile", "backward": "int6"},
    "default": {},
    "bits=3.5": {"bits": 3.5},
}


def draw_values(size: int) -> Tensor:
    """Return a row of ``size`` tokens, whose tokens and channels differ in their magnitudes."""
    scales = torch.randn(size, 1).mul(0.3).exp() * torch.randn(size).mul(0.3).exp()
    return (torch.randn(1, size, size) * scales).bfloat16()


def draw_tokens(rows: int, size: int) -> Tensor:
    """Return tokens whose frequencies are those of Zipf's law."""
    return torch.multinomial(1 / torch.arange(1, 50_000).expand(rows, -1), size, replacement=True)


class Device(torch.autograd.Function):
    """Waits, and returns the ``result``. Its backward pass returns the ``gradient``."""

    @staticmethod
    def forward(ctx: Any, _: Tensor, result: Tensor, gradient: Tensor, seconds: float) -> Tensor:
        ctx.gradient = gradient
        ctx.seconds = seconds
        time.sleep(seconds)
        return result.detach()

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> tuple[Tensor, None, None, None]:
        time.sleep(ctx.seconds)
        return ctx.gradient.detach(), None, None, None


class Stage(nn.Module):
    """Returns ``values`` for tokens, and as the gradient of activations."""

    def __init__(self, values: Tensor, seconds: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))
        self.values = values
        self.seconds = seconds

    def forward(self, x: Tensor) -> Any:
        if x.is_floating_point():
            return Device.apply(x, torch.zeros(1, 1), self.values, self.seconds)
        return Device.apply(self.weight, self.values, torch.ones(1), self.seconds)


def count_cpu_seconds(function: Callable[[], Any]) -> tuple[float, Any]:
    start = time.process_time()
    result = function()
    return time.process_time() - start, result


def measure_coding(size: int, rounds: int) -> Iterator[dict[str, Any]]:
    """Time a first, a second and a third visit in each round, in turns with the codec alone."""
    base, noise, gradient = (draw_values(size) for _ in range(3))
    visits = [base + 0.1 * noise.roll(visit, 1) for visit in range(3)]
    codec = tw.codec("entropy:3.5")
    for name in ("default", "bits=3.5"):
        model = nn.Sequential(Stage(base, 0))
        links = tw.simulate_links(model, [model[0]], **(CONTENDERS[name] or {}))
        seconds: dict[str, list[float]] = {key: [] for key in ("alone", "first", "later", "back")}
        for tokens, visit in itertools.product(draw_tokens(rounds, size)[:, None], range(3)):
            model[0].values = x = visits[visit]
            alone_s, _ = count_cpu_seconds(
                lambda x=x: codec.decode(codec.encode(x), x.shape, x.dtype)
            )
            forward_s, y = count_cpu_seconds(functools.partial(model, tokens))
            backward_s, _ = count_cpu_seconds(functools.partial(y.backward, gradient))
            model.zero_grad()
            seconds["alone"].append(alone_s)
            seconds["later" if visit else "first"].append(forward_s)
            seconds["back"].append(backward_s)
        links.close()
        yield {"how": name} | {f"{key}_s": statistics.median(x) for key, x in seconds.items()}


def build_step(name: str, how: str, values: Tensor) -> tuple[Callable[[], None], Any]:
    """Return a function that takes a step with new samples, and the links."""
    rank = dist.get_rank()
    size = values.shape[1]
    hidden = values.clone().requires_grad_()
    shapes = [(draw_tokens(1, size), hidden), (hidden, torch.zeros(1, 1, requires_grad=True))]
    module = Stage(values, WAIT_S)
    stage = pipelining.PipelineStage(module, rank, 2, torch.device("cpu"), *shapes[rank])
    name, *ahead = name.split()
    schedule = tw.build_schedule(name, [stage], MICROBATCHES, nn.MSELoss(), *map(int, ahead))
    options = CONTENDERS[how]
    links = None if options is None else tw.compress_pipeline(schedule, **options)
    batches = iter(draw_tokens(32 * MICROBATCHES, size).split(MICROBATCHES))

    def take_step() -> None:
        if rank:
            schedule.step(target=torch.ones(MICROBATCHES, 1))
        else:
            schedule.step(next(batches))

    return take_step, links


def time_step(take_step: Callable[[], None]) -> list[float]:
    """Return the seconds of a step, and the CPU seconds of both training threads and processes."""
    clocks = time.monotonic, time.thread_time, time.process_time
    dist.barrier()
    starts = [clock() for clock in clocks]
    take_step()
    dist.barrier()
    seconds = torch.tensor([clock() - start for clock, start in zip(clocks, starts, strict=True)])
    seconds[0] /= 2
    dist.all_reduce(seconds)
    return seconds.tolist()


def time_rank(port: Port, size: int) -> None:
    dist.init_process_group("gloo")
    values = draw_values(size)
    for name, how in itertools.product(SCHEDULES, CONTENDERS):
        take_step, links = build_step(name, how, values)
        shape(port, FIRST_MBIT * 1e6, BURST)
        take_step()
        # A step that waits for the slowest link always takes the same time.
        rounds = [(mbit, 1 if mbit == min(MBITS) else 3, False) for mbit in MBITS]
        if how in ("default", "bits=3.5"):
            rounds.insert(0, (FIRST_MBIT, FIRST_STEPS - 1, True))
        for mbit, steps, fills_cache in rounds:
            shape(port, mbit * 1e6, BURST)
            times = [time_step(take_step) for _ in range(steps)]
            medians = map(statistics.median, zip(*times, strict=True))
            row = {"schedule": name, "how": how, "mbit": mbit, "fills_cache": fills_cache}
            row |= zip(("step_s", "thread_cpu_s", "cpu_s"), medians, strict=True)
            if dist.get_rank() == 0:
                print(json.dumps(row), flush=True)
        if links is not None:
            links.close()
    dist.barrier()


def measure_steps(size: int) -> Iterator[dict[str, Any]]:
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(shaped_hosts(2, MBITS[0] * 1e6, BURST))
        processes = []
        for rank, host in enumerate(hosts):
            words = [
                "-m",
                MODULE,
                "rank",
                "--size",
                str(size),
                "--port",
                host.namespace,
                host.device,
            ]
            processes.append(stack.enter_context(python(words, host, env=place(rank, hosts))))
        give_own_cores(processes)
        yield from map(json.loads, processes[0].stdout or ())
        for process in processes:
            if code := process.wait():
                sys.exit(code)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("what", choices=["coding", "steps", "rank"], help="steps starts each rank")
    parser.add_argument(
        "--size", type=int, default=4096, help="a message's tokens, and their width"
    )
    parser.add_argument("--json", type=Path, help="default: a file in benchmarks/results")
    parser.add_argument("--port", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    if args.what == "rank":
        time_rank(Port(*args.port), args.size)
        return
    rows = []
    is_shaped = args.what == "steps"
    with guard_shaped_runs(parser) if is_shaped else contextlib.nullcontext():
        for row in measure_steps(args.size) if is_shaped else measure_coding(args.size, rounds=7):
            print(json.dumps(row), flush=True)
            rows.append(row)
    out = args.json or RESULTS / f"one_line_{args.what}.json"
    out.write_text(json.dumps(document("pipeline.one_line_speed", rows), indent=1) + "\n")


if __name__ == "__main__":
    main()
