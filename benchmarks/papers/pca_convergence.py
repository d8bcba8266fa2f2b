"""The passes that ``tw.pca`` takes as the gap between eigenvalues closes, and what batches change.

The last rows have the updates after which the component of a stream is within a squared sine of
0.01, for five seeds.

python -m benchmarks.papers.pca_convergence    # two minutes
"""

from __future__ import annotations

import argparse
import itertools
import warnings
from collections.abc import Iterator

import numpy as np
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


def draw_stream(samples: int, seed: int, gap: float = 0.01) -> Iterator[Tensor]:
    """Yield batches with the covariance of so many Gaussian ``samples`` of 100 features.

    The first feature has the variance 1, and the others have 1 - gap and evenly less. By Bartlett's
    decomposition, 200 rows give the same random covariance as all the samples would.
    """
    generator = np.random.default_rng(seed)
    deviations = np.sqrt([1, *np.linspace(1 - gap, 0, 99)])
    while True:
        rows = np.triu(generator.standard_normal((100, 100)), 1)
        rows += np.diag(np.sqrt(generator.chisquare(samples - np.arange(100))))
        rows *= deviations * np.sqrt(100 / samples)
        yield torch.from_numpy(np.concatenate([rows, -rows]))


def measure_error(samples: int, seed: int, momentum: float | None, updates: int) -> float:
    """Return the squared sine between the first component and its estimate from a stream."""
    stream = itertools.islice(draw_stream(samples, seed), updates)
    with warnings.catch_warnings(action="ignore"):  # Short streams are rough.
        found = tw.pca(stream, 1, momentum=momentum, seed=seed)
    return 1 - float(found.components[0, 0]) ** 2


def count_updates(samples: int, seed: int, momentum: float | None) -> int | None:
    """Return the first of some lengths, which are a fifth apart, at which the error is small."""
    lengths = (round(20 * 1.2**power) for power in range(28))
    return next((n for n in lengths if measure_error(samples, seed, momentum, n) < 0.01), None)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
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
    for samples in (1_000_000, 10_000, 1000):
        plain, ours = ([count_updates(samples, s, m) for s in range(5)] for m in (0, None))
        print(f"stream, batch {samples}: plain {plain} updates, with momentum {ours}", flush=True)


if __name__ == "__main__":
    main()
