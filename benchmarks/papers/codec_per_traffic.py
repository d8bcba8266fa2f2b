"""A codec for each kind of traffic: lossless coding, the recommender, the presets.

    # tensors of the small GPT; a minute
    python -m benchmarks.papers.codec_per_traffic lossless
    # examples/recommender.py, three seeds; four minutes
    python -m benchmarks.papers.codec_per_traffic auc
    # the same over shaped links; two minutes
    sudo .venv/bin/python -m benchmarks.papers.codec_per_traffic time
    # pipeline × tensor × data, three seeds; 20 minutes
    python -m benchmarks.papers.codec_per_traffic presets

Each part is written to results/traffic_<part>.json, row by row.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import subprocess
import sys
import timeit
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch

import thinwire as tw
from benchmarks.common.runs import document, place, train
from thinwire.app.config.config import Config
from thinwire.app.config.traffic import PRESETS
from thinwire.app.tasks.gpt.model import build_stage
from thinwire.app.tasks.registry import task_of
from thinwire.app.tools.bench.hosts import limit
from thinwire.app.tools.bench.pipeline.shaped import heed_signals, python, shaped_hosts

Rows = Iterator[dict[str, Any]]
BENCHMARKS = Path(__file__).parents[1]
RECOMMENDER = [str(BENCHMARKS.parent / "examples" / "recommender.py"), "--json"]
PLANS = [("raw", "raw"), ("bound:0.01", "raw"), ("bound:0.01", "bound:0.01")]
THREE_WAYS = (
    "--parallel.pipeline 2 --parallel.tensor 2 --parallel.data 2 --pipeline.microbatches 2 "
    "--model.dim 64 --model.context 64 --train.lr 3e-3 --steps 150 --link.rate none --threads 1"
)


def tensors_of_the_gpt() -> dict[str, torch.Tensor]:
    """What could cross a link after 80 steps."""
    config = Config()
    task = task_of(config)
    samples = task.build_splits(config, task.load_data(config)).training
    model = torch.nn.Sequential(*(build_stage(config.model, index, 2, 0) for index in range(2)))
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(0)
    for numbers in torch.randperm(len(samples)).split(16)[:80]:
        batch = samples.get_batch(numbers, 0)
        optimizer.zero_grad()
        cut = model[0](*batch.model_inputs(torch.device("cpu")))
        cut.retain_grad()
        torch.nn.functional.cross_entropy(model[1](cut).mT, batch.target).backward()
        optimizer.step()
    return {
        "activations": cut.detach(),
        "their gradients": cut.grad,
        "gradients of weights": torch.cat([p.grad.flatten() for p in model.parameters()]),
        "weights": torch.cat([p.detach().flatten() for p in model.parameters()]),
    }


def lossless() -> Rows:
    torch.set_num_threads(1)
    specs = ("raw:zstd", "bf16:zstd", "zfp:8", "int8")
    for (name, x), codec in itertools.product(tensors_of_the_gpt().items(), map(tw.codec, specs)):
        payload = codec.encode(x)
        calls = partial(codec.encode, x), partial(codec.decode, payload, x.shape, x.dtype)
        seconds = [min(timeit.repeat(call, number=1, repeat=20)) for call in calls]
        yield {
            "tensor": name,
            "codec": str(codec),
            "bits": round(8 * len(payload) / x.numel(), 2),
            "error": float((calls[1]() - x).norm() / x.norm()),
            "mb_per_s": [round(x.nbytes / 1e6 / s) for s in seconds],
        }


def auc() -> Rows:
    start = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    plans = [[f"--forward={f}", f"--backward={b}"] for f, b in PLANS] + [["--adapt"]]
    for plan, seed in itertools.product(plans, range(3)):
        command = [*start, *RECOMMENDER, *plan, f"--seed={seed}"]
        shown = subprocess.run(command, check=True, capture_output=True).stdout
        yield {"options": " ".join(plan), "seed": seed, **json.loads(shown.splitlines()[-1])}


def time() -> Rows:
    for forward, backward in [*PLANS, ("fp16", "fp16"), ("int8", "int8")]:
        command = [*RECOMMENDER, f"--forward={forward}", f"--backward={backward}"]
        with contextlib.ExitStack() as stack:
            hosts = stack.enter_context(shaped_hosts(2, 1e8, "5kb", 0.0))
            limit(hosts, 1e8)
            first, _ = (
                stack.enter_context(
                    python(command, host, env=place(rank, hosts), stdout=subprocess.PIPE)
                )
                for rank, host in enumerate(hosts)
            )
            last = first.stdout.read().splitlines()[-1]
        yield {"forward": forward, "backward": backward, **json.loads(last)}


def presets() -> Rows:
    for seed, preset in itertools.product(range(3), PRESETS):
        summary, _ = train(f"{THREE_WAYS} --plan.traffic {preset} --train.seed {seed}".split())
        coded = summary["links"] + summary["exchanges"] + summary["tensor"]
        yield {"preset": preset, "seed": seed, "val_loss": summary["val_loss"]} | {
            name: sum(link[name] for link in coded) for name in ("sent_bytes", "uncompressed_bytes")
        }


def main() -> None:
    parts = {part.__name__: part for part in (lossless, auc, time, presets)}
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("parts", nargs="+", choices=list(parts))
    heed_signals()
    for name in parser.parse_args().parts:
        rows = []
        for row in parts[name]():
            rows.append(row)
            text = json.dumps(document("papers.codec_per_traffic", rows), indent=1)
            (BENCHMARKS / "results" / f"traffic_{name}.json").write_text(text + "\n")
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
