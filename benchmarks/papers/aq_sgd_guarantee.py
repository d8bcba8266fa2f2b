"""AQ-SGD's guarantee: in T steps of size 1 / sqrt(T), the gradient falls as it does in float32.

    python -m benchmarks.papers.aq_sgd_guarantee    # two minutes

A tanh network is cut after its first layer, and fits 64 samples with noisy targets by plain SGD.
The activations cross a simulated link in two bits, and their gradients in float32. The theorem
bounds the squared norm of the true gradient, which is averaged here over the second half of a run,
and over three seeds. Its proof rests on a message error that falls as the training settles.

`--out` gets the results and their plot.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import thinwire as tw
from benchmarks.common.runs import OUT, document

SAMPLES = 64
BATCH = 16
STEPS_AN_EPOCH = SAMPLES // BATCH
WEIGHT_DECAY = 0.01
LENGTHS = (100, 400, 1600, 6400)
SEEDS = 3
#: The paper sends first visits uncompressed, and keeps its references in float32.
SCHEMES = {
    "float32": "raw",
    "AQ-SGD": "delta(int2,first=raw,ref=fp32)",
    "direct": "int2",
    "direct, stochastic rounding": "int2:round=stochastic",
}


class Run(NamedTuple):
    """The true gradient's mean squared norm, and the messages' relative error in each epoch."""

    squared_gradient: float
    errors: list[float]


def measure_gradient(model: nn.Sequential, x: Tensor, y: Tensor) -> float:
    """Return the squared norm of the gradient on all samples, without the link."""
    weights = list(model.parameters())
    hidden = nn.functional.linear(x, *weights[:2]).tanh()
    loss = nn.functional.mse_loss(nn.functional.linear(hidden, *weights[2:]), y)
    pairs = zip(torch.autograd.grad(loss, weights), weights, strict=True)
    return sum(float((g + WEIGHT_DECAY * w.detach()).square().sum()) for g, w in pairs)


def train(scheme: str, steps: int, seed: int = 0) -> Run:
    """Train for so many ``steps``, with the activations sent by ``scheme``."""
    torch.manual_seed(seed)
    x = torch.randn(SAMPLES, 8)
    y = (x @ torch.randn(8, 1) / 3).sin() + 0.3 * torch.randn(SAMPLES, 1)
    model = nn.Sequential(nn.Linear(8, 128), nn.Tanh(), nn.Linear(128, 1))
    rate = 0.5 / math.sqrt(steps)
    optimizer = torch.optim.SGD(model.parameters(), rate, weight_decay=WEIGHT_DECAY)

    # The first hook sees an activation before the link's own hook does, and the second after it.
    sent: list[Tensor] = []
    received: list[Tensor] = []
    model[0].register_forward_hook(lambda _, inputs, output: sent.append(output.detach()))
    model[1].register_forward_pre_hook(lambda _, inputs: received.append(inputs[0].detach()))
    tw.simulate_links(model, [model[0]], scheme, "raw", seed=seed)

    epochs = steps // STEPS_AN_EPOCH
    squared_gradients = []
    errors = []
    for epoch in range(epochs):
        for batch in torch.randperm(SAMPLES).split(BATCH):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x[batch]), y[batch]).backward()
            optimizer.step()
        exact = torch.cat(sent)
        errors.append(float((torch.cat(received) - exact).norm() / exact.norm()))
        sent.clear()
        received.clear()
        if 2 * epoch >= epochs:
            squared_gradients.append(measure_gradient(model, x, y))
    return Run(statistics.fmean(squared_gradients), errors)


def draw(
    rows: list[dict[str, Any]], errors: dict[str, list[float]], lengths: list[int], file: Path
) -> None:
    """Draw the messages' errors in the longest run, and the gradient over the runs' lengths."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 4), layout="constrained")
    messages, gradients = figure.subplots(1, 2)
    for number, row in enumerate(rows):
        name = row["name"]
        style = {"color": f"C{number}", "label": name}
        if name == "float32":  # It is drawn wide, since AQ-SGD would hide it.
            gradients.loglog(lengths, row["squared_gradient"], linewidth=6, alpha=0.4, **style)
            continue
        gradients.loglog(lengths, row["squared_gradient"], marker=".", **style)
        # AQ-SGD's first epoch has no error.
        messages.loglog(range(2, len(errors[name]) + 1), errors[name][1:], **style)
    messages.set(xlabel=f"epoch of a run of {lengths[-1]:,} steps", ylabel="relative error")
    messages.set_title("Messages in two bits")
    gradients.set(xlabel="steps of the run, T", ylabel="squared norm", title="The true gradient")
    messages.legend(*gradients.get_legend_handles_labels(), loc="center left")
    for axis in (messages, gradients):
        axis.grid(alpha=0.3)
    figure.savefig(file, dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--out", type=Path, default=OUT / "aq-sgd-guarantee", help="default: %(default)s"
    )
    parser.add_argument("--steps", type=int, nargs="+", default=LENGTHS, help="of each run")
    options = parser.parse_args()
    folder = options.out
    lengths = sorted(options.steps)
    folder.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    rows = []
    errors = {}
    for name, scheme in SCHEMES.items():
        runs = [[train(scheme, steps, seed) for seed in range(SEEDS)] for steps in lengths]
        squares = [statistics.fmean(run.squared_gradient for run in seeds) for seeds in runs]
        errors[name] = torch.tensor([run.errors for run in runs[-1]]).mean(0).tolist()
        ends = {"second_error": errors[name][1], "last_error": errors[name][-1]}
        rows.append({"name": name, "scheme": scheme, "squared_gradient": squares, **ends})
        shown = ", ".join(f"{square:.4f}" for square in squares)
        print(f"{name}: squared gradients of {shown} for T = {lengths};", end=" ")
        print("errors from {second_error:.4f} to {last_error:.4f}".format(**ends), flush=True)
    results = document("papers.aq_sgd_guarantee", rows)
    (folder / "guarantee.json").write_text(json.dumps(results, indent=1) + "\n")
    draw(rows, errors, lengths, folder / "guarantee.png")
    print(f"the plot is {folder / 'guarantee.png'}")


if __name__ == "__main__":
    main()
