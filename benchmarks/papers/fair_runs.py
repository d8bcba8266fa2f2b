"""PowerGossip and LIEC-SGD in long runs, beside the baselines that their papers name.

    python -m benchmarks.papers.fair_runs    # half an hour on one core

Eight replicas of a small CNN take 3,072 steps of 16 images each on Fashion-MNIST, which needs
Debian's package dataset-fashion-mnist. They are threads of this process, and send real messages
through thinwire's exchanges. The accuracy is that of the replicas' mean on all test images.

PowerGossip claims to match tuned CHOCO, whose step size is therefore tuned on the first seed.
LIEC-SGD claims to match compression in one direction. A second start skips stored runs.
"""

from __future__ import annotations

import argparse
import copy
import json
import math
import statistics
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import thinwire as tw
from benchmarks.common import fashion_mnist
from benchmarks.common.runs import document, read_document
from thinwire.app.tools.check.ranks import together
from thinwire.data_parallel import LiecReducer, ParameterExchange
from thinwire.data_parallel.averages import Averages
from thinwire.data_parallel.exchanges import Sparse, exchange
from thinwire.utils.disk import write_atomically

RESULTS = Path(__file__).parents[1] / "results" / "fair_runs.json"
REPLICAS = 8
BATCH = 16
LEARNING_RATE = 0.1
WARMUP_STEPS = 250

ALL_REDUCE = "raw"
POWERGOSSIP = "powergossip:ring"
#: The authors' code takes the step size with which exact gossip on this ring agrees fastest.
AUTHORS_POWERGOSSIP = "powergossip:ring,gamma=1.308"
LIEC = "liec(sign,every=32)"
ONE_WAY = "signs in one direction"
#: The step sizes include 0.45, which PowerGossip's authors found best for their model.
CHOCO = [f"choco(sign,gamma={gamma})" for gamma in (0.25, 0.45, 0.8, 1.3)]

Row = dict[str, Any]


def build_model() -> nn.Module:
    """Return a CNN of 26,000 parameters for images of 14 × 14 pixels."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((1, 16), (16, 32), (32, 64)):
        layers.append(nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False))
        layers += [nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(256, 10))


def load_images(split: str) -> tuple[Tensor, Tensor]:
    """Return all images of a split at half their size, and their labels."""
    ((images, labels),) = fashion_mnist.batches(split, 60_000, 60_000)
    return nn.functional.avg_pool2d(images, 2), labels


def connect(
    method: str, model: nn.Module, optimizer: torch.optim.Optimizer, transport: tw.Transport
) -> Averages:
    """Return the object through which a replica takes part in a ``method``."""
    if method == ONE_WAY:
        # All replicas get all others' signs, so the mean itself is never compressed.
        one_way = Sparse(tw.codec("sign"), residual="fp32")
        return tw.GradientReducer(model, None, one_way, transport=transport)
    if method == LIEC:
        return LiecReducer(model, None, method, optimizer=optimizer, transport=transport)
    if exchange(method).averages == "parameters":
        return ParameterExchange(model, None, method, transport=transport)
    return tw.GradientReducer(model, None, method, transport=transport)


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Return SGD with Nesterov momentum, and with weight decay of the matrices alone."""
    matrices = [p for p in model.parameters() if p.dim() > 1]
    vectors = [p for p in model.parameters() if p.dim() == 1]
    groups = [{"params": matrices, "weight_decay": 5e-4}, {"params": vectors}]
    return torch.optim.SGD(groups, LEARNING_RATE, momentum=0.9, nesterov=True, fused=True)


def train(method: str, seed: int, steps: int) -> Row:
    """Return the accuracy that a ``method`` reaches, and the bytes that a replica sends."""
    images, labels = load_images("train")
    torch.manual_seed(seed)
    mean = build_model()
    models = [copy.deepcopy(mean) for _ in range(REPLICAS)]
    count = steps * REPLICAS * BATCH
    epochs = [torch.randperm(len(labels)) for _ in range(math.ceil(count / len(labels)))]
    order = torch.cat(epochs)[:count].view(steps, REPLICAS, BATCH)

    def scale_rate(step: int) -> float:
        return min((step + 1) / WARMUP_STEPS, (1 + math.cos(math.pi * step / steps)) / 2)

    def train_replica(rank: int, transport: tw.Transport) -> int:
        model = models[rank]
        optimizer = make_optimizer(model)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, scale_rate)
        averages = connect(method, model, optimizer, transport)
        for batch in order[:, rank]:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
            if isinstance(averages, tw.GradientReducer):
                averages.reduce()
            optimizer.step()
            averages.end_step()
            schedule.step()
        return averages.report()["payload_bytes"]

    sent = together(train_replica, REPLICAS)
    states = [model.state_dict() for model in models]
    mean.load_state_dict({name: sum(s[name] for s in states) / REPLICAS for name in states[0]})
    _, accuracy = fashion_mnist.scores(mean, [load_images("t10k")])
    return {"accuracy": round(accuracy, 2), "payload_bytes": sum(sent) // REPLICAS}


def measure(method: str, seed: int, steps: int, file: Path) -> Row:
    """Return the row of a run, which is made and added to ``file`` unless it is there."""
    rows = read_document(file)["rows"]
    run = {"method": method, "seed": seed, "steps": steps}
    for row in rows:
        if run.items() <= row.items():
            return row
    row = run | train(method, seed, steps)
    write_atomically(file, json.dumps(document("papers.fair_runs", [*rows, row]), indent=1) + "\n")
    print(json.dumps(row), flush=True)
    return row


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=3072)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--json", type=Path, default=RESULTS, help="default: %(default)s")
    options = parser.parse_args()
    if not fashion_mnist.FOLDER.is_dir():
        parser.exit(2, "error: this needs Debian's package dataset-fashion-mnist\n")
    torch.set_num_threads(1)
    trials = [measure(method, 0, options.steps, options.json) for method in CHOCO]
    tuned_choco = max(trials, key=lambda row: row["accuracy"])["method"]
    lines = []
    for method in (POWERGOSSIP, AUTHORS_POWERGOSSIP, tuned_choco, LIEC, ONE_WAY, ALL_REDUCE):
        rows = [measure(method, seed, options.steps, options.json) for seed in range(options.seeds)]
        accuracies = [row["accuracy"] for row in rows]
        megabytes = rows[0]["payload_bytes"] / 1e6
        mean = statistics.fmean(accuracies)
        lines.append(f"{method:28} {mean:.2f} % {accuracies}, {megabytes:.1f} MB a replica")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
