"""Fashion-MNIST as normalized tensors, from Debian's package dataset-fashion-mnist."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.common import idx

FOLDER = Path("/usr/share/datasets/fashion-mnist")
Batches = list[tuple[Tensor, Tensor]]


def batches(split: str, count: int, rows: int, seed: int = 0) -> Batches:
    """``count`` random images of ``train`` or ``t10k`` and their labels, in batches of ``rows``."""
    images = idx.read_idx_tensor(FOLDER / f"{split}-images-idx3-ubyte.gz", 3)
    labels = idx.read_idx_tensor(FOLDER / f"{split}-labels-idx1-ubyte.gz", 1).long()
    chosen = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))[:count]
    return [
        ((images[part, None] / 255 - 0.286) / 0.353, labels[part]) for part in chosen.split(rows)
    ]


@torch.no_grad()
def scores(model: nn.Module, data: Batches) -> tuple[float, float]:
    """The mean loss, and the accuracy in percent."""
    logits = torch.cat([model.eval()(x) for x, _ in data])
    labels = torch.cat([y for _, y in data])
    loss = nn.functional.cross_entropy(logits, labels)
    return float(loss), 100 * float((logits.argmax(1) == labels).float().mean())
