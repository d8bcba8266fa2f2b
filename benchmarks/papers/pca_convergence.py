"""The passes that ``tw.pca`` takes as the gap between eigenvalues closes, and what batches change.

python -m benchmarks.papers.pca_convergence    # half a minute
"""

from __future__ import annotations

import torch
from torch import Tensor

import thinwire as tw


def with_gap(gap: float, samples: int = 400, features: int = 100) -> Tensor:
    """Centred data with the variances 1, then 1 - gap five times, then evenly less."""
    draw = torch.Generator().manual_seed(0)
    noise = torch.randn(samples + features, features, generator=draw, dtype=torch.float64)
    left = torch.linalg.qr(noise[:samples] - noise[:samples].mean(0))[0]
    rest = (1 - gap) * torch.linspace(1, 0, features - 5, dtype=torch.float64)
    variances = torch.cat([rest.new_ones(1), rest[:1].expand(4), rest])
    return left * (variances * (samples - 1)).sqrt() @ torch.linalg.qr(noise[samples:])[0]


def main() -> None:
    torch.set_num_threads(1)
    for gap in (0.1, 0.01, 0.001):
        data = with_gap(gap)
        plain, ours = (tw.pca(data, 1, momentum=m, tol=1e-8, max_passes=10**5) for m in (0, None))
        print(f"gap {gap:<5} plain {plain.passes:5} passes, with momentum {ours.passes:3}")
    data = with_gap(0.05, 1 << 18, 20)
    for method, batch in (("full", 1), *(("variance-reduced", b) for b in (16384, 256))):
        options = {"method": method, "batch": batch, "tol": 1e-8}
        plain, ours = (tw.pca(data, 1, momentum=m, **options).passes for m in (0, None))
        print(f"{method}, batch {batch}: plain {plain} passes, with momentum {ours}")


if __name__ == "__main__":
    main()
