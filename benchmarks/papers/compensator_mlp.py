"""An MLP that was trained behind topk:0.1, and is used without: test accuracy, three seeds.

python -m benchmarks.papers.compensator_mlp                                      # digits
python -m benchmarks.papers.compensator_mlp /usr/share/datasets/fashion-mnist    # a minute
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

import thinwire as tw
from benchmarks.common import idx

TRAINED, USED = "topk:0.1", "raw"


class Cut(nn.Module):
    """An MLP with a codec after its first layer, through which gradients pass as they are."""

    def __init__(self, inputs: int) -> None:
        super().__init__()
        self.before = nn.Sequential(nn.Linear(inputs, 128), nn.ReLU())
        self.after = nn.Sequential(nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))

    def forward(self, x: Tensor, spec: str) -> Tensor:
        x = self.before(x)
        return self.after(tw.unpack(tw.pack(x, spec)) + (x - x.detach()))


def images(folder: Path | None = None) -> tuple[Tensor, Tensor]:
    if folder is None:
        x, y = map(torch.tensor, load_digits(return_X_y=True))
    else:
        x = idx.read_idx_tensor(folder / "train-images-idx3-ubyte.gz", 3).flatten(1)
        y = idx.read_idx_tensor(folder / "train-labels-idx1-ubyte.gz", 1)
    return (x / x.max()).float(), y.long()


def accuracies(x: Tensor, y: Tensor, seed: int) -> dict[str, float]:
    torch.manual_seed(seed)
    test, training = torch.randperm(len(x)).tensor_split([3 * len(x) // 10])
    batches = training[torch.randint(len(training), (1000, 64))]

    def trained(spec: str) -> Cut:
        model = Cut(x.shape[1])
        optimizer = torch.optim.Adam(model.parameters())
        for rows in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[rows], spec), y[rows]).backward()
            optimizer.step()
        return model

    def right(model: Cut, spec: str = USED) -> float:
        return 100 * float((model(x[test], spec).argmax(1) == y[test]).float().mean())

    model = trained(TRAINED)
    results = {"as trained": right(model, TRAINED), "bare": right(model)}
    for name, rank in (("bias alone", 0), ("compensated", 4)):
        compensator = tw.Compensator(model, [USED, TRAINED], rank=rank, seed=seed)
        compensator.fit(model, (x[rows] for rows in batches), trained=TRAINED)
        compensator.set(TRAINED, USED)
        results[name] = right(model)
        compensator.set(USED, USED)
    return results | {"trained without": right(trained(USED))}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("folder", nargs="?", type=Path, help="of Fashion-MNIST")
    torch.set_num_threads(1)
    data = images(parser.parse_args().folder)
    for seed in range(3):
        print(", ".join(f"{name} {value:.1f}" for name, value in accuracies(*data, seed).items()))
