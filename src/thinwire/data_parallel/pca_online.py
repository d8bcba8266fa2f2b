"""The online algorithm of ``tw.pca`` (Xu et al. 2018), which reads a stream of batches once.

The block W follows W' = A W - beta W_before, where A is the covariance of the next batch. These
iterates keep the noise of one batch however long the stream is, so the result is their average.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import torch
from torch import Tensor

from thinwire.data_parallel.pca_block import (
    NOT_FINITE,
    Block,
    multiply_covariance,
    solve_ritz,
    sum_samples,
    sum_squares,
    to_matrix,
)

#: The first half of a stream has a weight of 1 / 2 ** this, since its iterates are still far off.
_FORGETTING = 4


class OnlineIteration:
    """The block of a stream, and averages over its batches, in which the later ones count more.

    ``mean`` is that of all samples so far, or zero without ``center``.
    """

    def __init__(
        self, features: int, k: int, momentum: float | None, center: bool, seed: int
    ) -> None:
        self._k = k
        self._momentum = momentum
        self._center = center
        # The spare column gives the first unwanted eigenvalue.
        self._block = Block((features, min(k + 1, features)), seed)
        self._unwanted = 0.0
        self._count = 0
        self._squares = 0.0  # of all samples' distances from the mean
        self._recent_variance = 0.0  # of all features together, weighted like the averages
        self.mean = torch.zeros(features, dtype=torch.float64)
        # These average the first k columns, and their products with the batches' covariances.
        self._average = self._block.columns[:, :k]
        self._product = torch.zeros_like(self._average)

    def update(self, x: Tensor) -> None:
        """Take one step with the batch ``x``."""
        weight = 1 - (self._count / (self._count + len(x))) ** _FORGETTING
        earlier = self._count
        self._count += len(x)
        if self._count < 2:
            raise ValueError(f"a variance needs two samples, but the data have {self._count}")
        if self._center:
            shift = (sum_samples(x) - len(x) * self.mean) / self._count
            self.mean += shift
            self._squares += earlier * float(shift.square().sum())
        # The mean is fitted to these samples too, which takes one degree of freedom from them all.
        freedom = len(x) * (1 - 1 / self._count)
        squares = sum_squares(x, self.mean)
        self._squares += squares
        self._recent_variance += weight * (squares / freedom - self._recent_variance)
        columns = self._block.columns
        product = multiply_covariance(x, self.mean, columns) / freedom
        if not product.isfinite().all():
            raise ValueError(NOT_FINITE)

        # The columns may turn within their span, so they are turned towards the average first.
        wanted = columns[:, : self._k]
        left, _, right = torch.linalg.svd(wanted.T @ self._average)
        rotation = left @ right
        self._average = self._average.lerp(wanted @ rotation, weight)
        self._product = self._product.lerp(product[:, : self._k] @ rotation, weight)

        least = max(0.0, float(torch.linalg.eigvalsh(columns.T @ product)[0]))
        self._unwanted += weight * (least - self._unwanted)
        beta = self._unwanted * self._unwanted / 4 if self._momentum is None else self._momentum
        self._block.step(product, beta)

    @property
    def drift(self) -> float:
        """The relative difference between the total variances of the later samples and of all."""
        if not self._squares:
            return 0.0
        return abs(self._recent_variance * (self._count - 1) / self._squares - 1)

    def solve(self, tol: float) -> tuple[Tensor, Tensor, Tensor]:
        """Return the directions, their variances and their residuals, as ``solve_ritz`` does."""
        columns, scale = torch.linalg.qr(self._average)
        product = torch.linalg.solve_triangular(scale, self._product, upper=True, left=False)
        return solve_ritz(columns, product, tol)


def join_batches(stream: Iterable[object], k: int, batch: int) -> Iterator[Tensor]:
    """Yield the batches of a ``stream`` as matrices, and join those that are too small."""
    features: int | None = None
    waiting: list[Tensor] = []
    count = 0
    for number, data in enumerate(stream, 1):
        name = f"batch {number} of the stream"
        x = to_matrix(_unwrap(data, name), k, name).detach()
        if features is not None and x.shape[1] != features:
            raise ValueError(f"{name} has {x.shape[1]} features, but the first has {features}")
        features = x.shape[1]
        count += len(x)
        if count >= max(2, min(batch, features)):
            yield torch.cat([*waiting, x]) if waiting else x
            waiting = []
            count = 0
        elif len(x):
            waiting.append(x.clone())  # The stream may fill the same memory with its next batch.
    if waiting:
        yield torch.cat(waiting)


def _unwrap(data: object, name: str) -> object:
    """Return the matrix in a batch of a DataLoader, which has a list for a TensorDataset."""
    match data:
        case [Tensor(ndim=2) as only]:
            return only
        case [Tensor() | np.ndarray(ndim=2), *_] | Mapping():
            raise ValueError(f"{name} is no single matrix; yield the samples without their labels")
        case _:
            return data
