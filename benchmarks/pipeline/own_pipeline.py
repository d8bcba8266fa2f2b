"""The loss, the bytes and the speed of ``compress_pipeline``, on the small GPT.

    python -m benchmarks.pipeline.own_pipeline loss                  # a quarter of an hour
    sudo .venv/bin/python -m benchmarks.pipeline.own_pipeline speed  # two minutes

``loss`` trains with and without ``simulate_links``, whose values are those of real links.
``speed`` times two hosts of one core each, on a link that the kernel shapes to 40 Mbit/s.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining

import thinwire as tw
from benchmarks.common.runs import document, give_own_cores, guard_shaped_runs, place
from thinwire.app.config.config import DataConfig, ModelConfig
from thinwire.app.tasks.gpt.model import build_stage
from thinwire.app.tasks.gpt.text import VOCABULARY, load_text
from thinwire.app.tools.bench.pipeline.shaped import python, shaped_hosts
from thinwire.pipeline.drop_in.budget import choose_specs

RESULTS = Path(__file__).parents[1] / "results"
MODULE = "benchmarks.pipeline.own_pipeline"
STEPS = 300
BATCH = 16
MICROBATCHES = 4
MBIT = 40
PLANS = {"default": choose_specs(1), "delta(int4)/int8": ("delta(int4)", "int8")}


def load_rows(context: int) -> tuple[Tensor, Tensor]:
    """Return the built-in text as rows for training and for validation, each with one more byte."""
    text = load_text(DataConfig(), context)
    assert isinstance(text.train, bytes)
    splits = (torch.tensor(list(data)) for data in (text.train, text.validation))
    train, validation = (tokens.unfold(0, context + 1, context) for tokens in splits)
    return train, validation


def compute_loss(logits: Tensor, target: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def train(
    config: ModelConfig,
    steps: int,
    stages: int,
    epochs: int,
    seed: int,
    plan: tuple[str, str] | None,
) -> dict[str, Any]:
    """Return the validation loss without links, and each epoch's share of float32's bytes."""
    rows, validation = load_rows(config.context)
    order = torch.Generator().manual_seed(seed)
    rows = rows[torch.randperm(len(rows), generator=order)[: steps * BATCH // epochs]]
    torch.manual_seed(seed)
    model = nn.Sequential(*[build_stage(config, index, stages, seed) for index in range(stages)])
    links = tw.simulate_links(model, list(model)[:-1] if plan else [], *(plan or ()))
    # This is about the recipe of ``thinwire train``. At twice the rate, bf16 alone moves the loss
    # by 0.01, up or down.
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
    decay = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, 1e-3, steps, pct_start=0.1, cycle_momentum=False
    )
    reports = [links.report()]
    for _ in range(epochs):
        for batch in rows[torch.randperm(len(rows), generator=order)].split(BATCH):
            for part in batch.chunk(MICROBATCHES):
                (compute_loss(model(part[:, :-1]), part[:, 1:]) / MICROBATCHES).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            decay.step()
        reports.append(links.report())
    links.close()
    with torch.no_grad():
        loss = compute_loss(model.eval()(validation[:, :-1]), validation[:, 1:]).item()
    if plan is None:
        return {"loss": loss}
    sent = [{key: b[key] - a[key] for key in a} for a, b in itertools.pairwise(reports)]
    return {
        "loss": loss,
        "share_of_bytes": [one["sent_bytes"] / one["uncompressed_bytes"] for one in sent],
        "forward_bits": [64 * one["forward_bytes"] / one["uncompressed_bytes"] for one in sent],
    }


def measure_losses(steps: int) -> list[dict[str, Any]]:
    config = ModelConfig(context=64)
    rows = []
    for epochs, seed in itertools.product((1, 4), range(3)):
        exact = train(config, steps, 1, epochs, seed, None)["loss"]
        for stages in (2, 4):
            row = {"stages": stages, "epochs": epochs, "seed": seed, "uncompressed_loss": exact}
            rows.append(row | train(config, steps, stages, epochs, seed, PLANS["default"]))
            print(json.dumps(rows[-1]), flush=True)
    return rows


class Cast(nn.Module):
    """Sends a stage's activations, and so their gradients, in bfloat16."""

    def __init__(self, stage: nn.Module, is_first: bool) -> None:
        super().__init__()
        self.stage = stage
        self.is_first = is_first

    def forward(self, x: Tensor) -> Tensor:
        return self.stage(x).bfloat16() if self.is_first else self.stage(x.float())


def build_step(how: str, name: str, plan: tuple[str, str]) -> Callable[[], None]:
    """Return a function that takes a step on the same rows, so all but the first are revisits."""
    rank = dist.get_rank()
    config = ModelConfig(dim=256, layers=4, context=128)
    batch = load_rows(config.context)[0][: 2 * BATCH]
    module: nn.Module = build_stage(config, rank, 2, seed=0)
    if how == "tw.Pipeline":
        hidden = torch.empty(4, config.context, config.dim, requires_grad=True)
        logits = torch.empty(4, config.context, VOCABULARY, requires_grad=True)
        shapes = [(batch[:4, 1:], hidden), (hidden, logits)][rank]
        stage: Any = tw.PipelineStage(module, rank, 2, "cpu", *shapes)
    else:
        module = Cast(module, rank == 0) if how == "torch in bf16" else module
        stage = pipelining.PipelineStage(module, rank, 2, torch.device("cpu"))
    schedule = tw.build_schedule(name, [stage], 8, compute_loss)
    options: dict[str, Any] = {"return_outputs": False}
    runner = schedule
    if how == "tw.Pipeline":
        runner = tw.Pipeline(schedule, [stage], tw.Plan(*plan))
        options = dict.fromkeys(["sample_ids", "next_sample_ids"], torch.arange(len(batch)))
    elif how == "compress_pipeline":
        tw.compress_pipeline(schedule, *plan)
    optimizer = torch.optim.AdamW(module.parameters(), 1e-3)
    inputs = [] if rank else [batch[:, :-1]]

    def take_step() -> None:
        runner.step(*inputs, target=batch[:, 1:] if rank else None, **options)
        optimizer.step()
        optimizer.zero_grad()

    return take_step


def time_rank() -> None:
    """Time all contenders in turns. The first two rounds have the first and second visits."""
    dist.init_process_group("gloo")
    rows = []
    for name in ("GPipe", "1F1B", "Ahead1F1B"):
        cases = [("torch in bf16", "default")]
        cases += itertools.product(("tw.Pipeline", "compress_pipeline"), PLANS)
        steps = {(how, plan): build_step(how, name, PLANS[plan]) for how, plan in cases}
        seconds: dict[tuple[str, str], list[float]] = {case: [] for case in cases}
        for _, case in itertools.product(range(9), cases):
            dist.barrier()
            start = time.monotonic()
            steps[case]()
            dist.barrier()
            seconds[case].append(time.monotonic() - start)
        for (how, plan), times in seconds.items():
            codecs = None if how == "torch in bf16" else plan
            row = {"schedule": name, "how": how, "codecs": codecs}
            rows.append(row | {"step_s": statistics.median(times[2:])})
    if dist.get_rank() == 0:
        print(json.dumps(rows))
    dist.barrier()


def measure_speed() -> list[dict[str, Any]]:
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(shaped_hosts(2, MBIT * 1e6, "5kb"))
        processes = []
        for rank, host in enumerate(hosts):
            process = python(["-m", MODULE, "rank"], host, env=place(rank, hosts))
            processes.append(stack.enter_context(process))
        give_own_cores(processes)
        for process in processes:
            if code := process.wait():
                raise SystemExit(code)
        rows: list[dict[str, Any]] = json.loads(processes[0].communicate()[0])
    print(*map(json.dumps, rows), sep="\n")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("what", choices=["loss", "speed", "rank"], help="speed starts each rank")
    parser.add_argument("--steps", type=int, default=STEPS, help="of loss, a multiple of 4")
    parser.add_argument("--json", type=Path, help="default: a file in benchmarks/results")
    args = parser.parse_args()
    out = args.json or RESULTS / f"own_pipeline_{args.what}.json"
    torch.set_num_threads(1)
    if args.what == "rank":
        time_rank()
        return
    if args.what == "loss":
        rows = measure_losses(args.steps)
    else:
        with guard_shaped_runs(parser):
            rows = measure_speed()
    out.write_text(json.dumps(document("pipeline.own_pipeline", rows), indent=1) + "\n")


if __name__ == "__main__":
    main()
