"""Logistic regression on scikit-learn's digits: eight bits reach round-off, if their grid moves.

pip install '.[examples]'
python examples/halp.py    # a few seconds; writes halp.png
"""

import argparse
from functools import partial

import torch
from matplotlib.figure import Figure
from sklearn.datasets import load_digits

import thinwire as tw

DECAY, LR, PERIOD, BATCH, ROUNDS = 0.05, 1.0, 40, 32, 22
OPTIMIZERS = {
    "LP-SGD, 8 bits": partial(tw.optim.LPSGD, scale=1 / 127),
    "LP-SVRG, 8 bits": partial(tw.optim.LPSVRG, period=PERIOD, scale=1 / 127),
    "SVRG, 64 bits": partial(tw.optim.SVRG, period=PERIOD),
    "HALP, 8 bits": partial(tw.optim.HALP, period=PERIOD, mu=5 * DECAY),
}


def gradient_norms(make, x: torch.Tensor, y: torch.Tensor) -> list[float]:
    """Train, and return the norm of the full gradient after each period."""
    torch.manual_seed(0)
    w = torch.zeros(64, 10, dtype=torch.float64, requires_grad=True)
    optimizer = make([w], LR, weight_decay=DECAY)

    def backward(rows=slice(None)) -> None:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(x[rows] @ w, y[rows]).backward()

    norms = []
    for _ in range(ROUNDS):
        for rows in torch.randint(len(x), (PERIOD, BATCH)):
            optimizer.step(partial(backward, rows), full=backward)
        backward()
        norms.append(float((w.grad + DECAY * w.detach()).norm()))
    return norms


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", default="halp.png", help="the plot")
    out = parser.parse_args().out
    torch.set_num_threads(1)
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    figure = Figure(figsize=(6, 3.6), layout="constrained")
    axes = figure.add_subplot(xlabel=f"periods of {PERIOD} steps", ylabel="norm of the gradient")
    for name, make in OPTIMIZERS.items():
        norms = gradient_norms(make, (x - x.mean(0)) / 16, y)
        print(f"{name:16} gradient {norms[-1]:.0e}")
        axes.semilogy(range(1, ROUNDS + 1), norms, label=name)
    axes.legend()
    figure.savefig(out, dpi=120)
    print(f"plot: {out}")


if __name__ == "__main__":
    main()
