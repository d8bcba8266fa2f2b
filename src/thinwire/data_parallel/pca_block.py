"""The arithmetic that the offline and the online algorithm of ``tw.pca`` share, in float64."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from thinwire.data_parallel.exchanges.power_iteration import random_factor
from thinwire.utils import devices

NOT_FINITE = "the data have values that are not finite, or too large to square"
_CHUNK = 1 << 20  # values that are converted at a time
_ILL = 1e8  # beyond this condition number, the block before cannot be scaled like the next one


def to_matrix(data: object, k: int, name: str) -> Tensor:
    """Return ``data`` as a tensor; raises ValueError unless it is a matrix that fits ``k``."""
    if isinstance(data, list) and data and getattr(data[0], "ndim", 0) == 2:
        raise ValueError("a list counts as one matrix; pass iter(data) for a stream of batches")
    x = data
    if not isinstance(x, Tensor):
        array = np.asarray(data)
        dtype = array.dtype.newbyteorder("=") if array.dtype.kind in "biufc" else np.float64
        x = torch.from_numpy(np.require(array, dtype, ["C", "W"]))
    if x.dim() != 2 or x.is_complex() or x.layout != torch.strided:
        raise ValueError(
            f"{name} must be a dense real matrix [samples, features], not {x.dtype} {list(x.shape)}"
        )
    if k not in range(1, x.shape[1] + 1):
        raise ValueError(f"k={k!r} is not a whole number from 1 to the {x.shape[1]} features")
    return x


def _split_chunks(x: Tensor, rows: Tensor | None = None) -> Iterator[Tensor]:
    """Return the samples of ``x``, or these ``rows`` of it, in small parts and in float64."""
    size = max(1, _CHUNK // x.shape[1])
    chunks = x.split(size) if rows is None else (x[part.to(x.device)] for part in rows.split(size))
    return map(devices.to_float64, chunks)


def sum_samples(x: Tensor) -> Tensor:
    """Return the sum of the samples, in float64 on the CPU."""
    zero = torch.zeros(x.shape[1], dtype=torch.float64)
    return sum((chunk.sum(0).cpu() for chunk in _split_chunks(x)), zero)


def sum_squares(x: Tensor, mean: Tensor) -> float:
    """Return the sum of the squared distances of the samples from ``mean``."""
    return sum(float((chunk - mean.to(chunk.device)).square().sum()) for chunk in _split_chunks(x))


def multiply_covariance(
    x: Tensor, mean: Tensor, block: Tensor, rows: Tensor | None = None
) -> Tensor:
    """Return ``y' y block`` on the CPU, where ``y`` is ``x - mean``, or these ``rows`` of it."""
    wide = devices.to_float64(x[:0])  # on the CPU, if the device has no float64
    mean = mean.to(wide.device)
    block = block.to(wide.device)
    total = torch.zeros_like(block)
    for chunk in _split_chunks(x, rows):
        centred = chunk - mean
        total.addmm_(centred.T, centred @ block)
    return total.cpu()


def solve_ritz(columns: Tensor, product: Tensor, tol: float) -> tuple[Tensor, Tensor, Tensor]:
    """Return the best directions in the span of ``columns``, with their variances and residuals.

    This is the Rayleigh-Ritz method. ``product`` is that of the covariance with the columns.
    """
    variances, rotation = (x.flip(-1) for x in torch.linalg.eigh(columns.T @ product))
    directions = columns @ rotation
    # The rounding errors of float64 are in proportion to the first variance.
    resolved = max(1e-300, float(variances[0]) * 1e-14 / max(tol, 1e-14))
    errors = (product @ rotation - directions * variances) / variances.clamp(min=resolved)
    return directions, variances, errors.norm(dim=0)


class Block:
    """The recurrence with momentum: orthonormal ``columns``, and those of the step before."""

    def __init__(self, shape: tuple[int, int], seed: int) -> None:
        self.columns: Tensor = torch.linalg.qr(random_factor(shape, 0, seed).double())[0]
        self._before: Tensor | None = None

    def step(self, product: Tensor, beta: float) -> None:
        """Take one step, from the ``product`` of the covariance with the columns."""
        following = product if self._before is None else product - beta * self._before
        columns, scale = torch.linalg.qr(following)
        signs = torch.where(scale.diagonal() < 0, -1.0, 1.0)  # which makes the factors unique
        scale = scale * signs[:, None]
        self._before = None
        if scale.diagonal().min() * _ILL > scale.diagonal().max():
            self._before = torch.linalg.solve_triangular(
                scale, self.columns, upper=True, left=False
            )
        self.columns = columns * signs
