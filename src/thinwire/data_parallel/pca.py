"""``tw.pca``: principal components by power iteration with momentum (Xu et al. 2018, "Accelerated
Stochastic Power Iteration", arXiv 1707.02670).

The block W follows W' = A W - beta W_before, where A is the covariance. With beta a quarter of the
square of the first unwanted eigenvalue, the passes grow with 1 / sqrt(gap) and not with 1 / gap.
The block has spare columns, whose smallest Ritz value is a safe estimate of that eigenvalue.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
import warnings
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.exchanges.power_iteration import random_factor
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.data_parallel.reducer import Group, check_seed, make_peers
from thinwire.network import Transport
from thinwire.utils import devices

METHODS = ("full", "minibatch", "variance-reduced")
_SPARE = 2  # columns beyond those that are asked for
_CHUNK = 1 << 20  # values that are converted at a time
_ILL = 1e8  # beyond this condition number, the block before cannot be scaled like the next one


class PrincipalComponents(NamedTuple):
    """The result of ``pca``, which is the same on all ranks.

    Attributes:
        components: The orthonormal directions, ``[k, features]``, by falling variance. The largest
            entry of each is positive.
        variances: The variance along each direction, with ``samples - 1`` in the denominator.
        mean: The mean that was subtracted, ``[features]``.
        passes: How often the data were multiplied by the block of directions.
        residual: The largest norm of ``A v - variance v``, relative to that variance.
    """

    components: Tensor
    variances: Tensor
    mean: Tensor
    passes: int
    residual: float


def pca(
    data: Tensor | ArrayLike,
    k: int,
    *,
    method: str = "full",
    momentum: float | None = None,
    batch: int = 1024,
    tol: float = 1e-6,
    max_passes: int = 1000,
    center: bool = True,
    seed: int = 0,
    group: Group = None,
    transport: Transport | None = None,
    deadline: float = 300.0,
) -> PrincipalComponents:
    """Return the first ``k`` principal components, without forming the covariance matrix.

    Args:
        data: The samples, ``[samples, features]``, as a tensor on any device, or as an array
            or a DataFrame.
        k: The number of components.
        method: ``"full"`` takes one step a pass. ``"minibatch"`` takes one for each batch,
            which reaches a rough ``tol`` soonest.
            ``"variance-reduced"`` corrects the batches by full passes, and reaches ``tol`` in the
            fewest passes if there are many samples for each feature.
        momentum: The paper's beta. By default it is estimated, and 0 is plain power iteration.
        batch: The samples of a step on the rank that has most. It doubles whenever noise has
            prevented progress, up to all samples.
        tol: The ``residual`` at which to stop.
        max_passes: The passes after which to stop with a warning.
        center: Whether to subtract the mean.
        seed: The seed of the first directions and of the batches.
        group: A process group whose ranks each hold some of the samples, such as
            ``dist.group.WORLD``. The call is then collective, and each step averages
            ``features * (k + 2)`` numbers.
        transport: A transport whose endpoints are the ranks, instead of ``group``.
        deadline: The timeout in seconds for each message.

    Returns:
        The components and their variances, on the device of ``data``. They are in float64 if the
        data are, and in float32 otherwise.

    Raises:
        ValueError: The data are not a finite matrix, or an argument is out of range.

    Example::

        found = tw.pca(torch.randn(1000, 50) * torch.linspace(1, 3, 50), 3)
        print(found.variances, found.components.shape)
    """
    with contextlib.ExitStack() as stack, torch.no_grad():
        peers = None
        if group is not None or transport is not None:
            peers = stack.enter_context(contextlib.closing(make_peers(group, transport, deadline)))
            stack.enter_context(peers.shared())
        x = data if isinstance(data, Tensor) else _tensor(data)
        _check(x, k, method, momentum, batch, tol, max_passes)
        k, batch, max_passes, seed = int(k), int(batch), int(max_passes), operator.index(seed)
        check_seed(seed)
        settings: list[object] = [x.shape[1], k, method, momentum, batch, tol, max_passes, center]
        covariance = _Covariance(x, min(k + _SPARE, x.shape[1]), center, seed, peers, settings)
        iteration = _Iteration(covariance, k, momentum, seed)
        iteration.run(method, batch, tol, max_passes)
    if iteration.residual > tol and covariance.passes >= max_passes:
        warnings.warn(
            f"pca stopped after {max_passes} passes at a residual of {iteration.residual:.1e}; "
            "raise max_passes or tol",
            stacklevel=2,
        )
    directions = iteration.directions.T
    signs = directions.gather(1, directions.abs().argmax(1, keepdim=True)).sign()
    found = signs * directions, iteration.variances.clamp(min=0), covariance.mean
    dtype = torch.float64 if x.dtype == torch.float64 else torch.float32
    components, variances, mean = (tensor.to(dtype).to(x.device) for tensor in found)
    return PrincipalComponents(
        components, variances, mean, round(covariance.passes), iteration.residual
    )


def _tensor(data: ArrayLike) -> Tensor:
    array = np.asarray(data)
    dtype = array.dtype.newbyteorder("=") if array.dtype.kind in "biufc" else np.float64
    return torch.from_numpy(np.require(array, dtype, ["C", "W"]))


def _check(
    x: Tensor, k: int, method: str, momentum: float | None, batch: int, tol: float, passes: int
) -> None:
    if x.dim() != 2 or x.is_complex() or x.layout != torch.strided:
        raise ValueError(
            f"data must be a dense real matrix [samples, features], not {x.dtype} {list(x.shape)}"
        )
    if k not in range(1, x.shape[1] + 1):
        raise ValueError(f"k={k!r} is not a whole number from 1 to the {x.shape[1]} features")
    if method not in METHODS:
        raise ValueError(f"method {method!r} is not one of {', '.join(METHODS)}")
    for name, value, least in (("batch", batch, 1), ("max_passes", passes, 1), ("tol", tol, 0)):
        if not isinstance(value, int | float | np.number) or not least <= float(value) < math.inf:
            raise ValueError(f"{name}={value!r} is not a number from {least} on")
    if momentum is not None and not 0 <= momentum < math.inf:
        raise ValueError(f"momentum={momentum!r} is neither None nor a number from 0 on")


class _Covariance:
    """Products of blocks with the covariance of all ranks' samples, in float64 on the CPU."""

    def __init__(
        self,
        x: Tensor,
        columns: int,
        center: bool,
        seed: int,
        peers: Peers | None,
        settings: list[object],
    ) -> None:
        self._x, self._peers, self.shape, self.passes = x, peers, (x.shape[1], columns), 0.0
        self._averager, counts = None, [len(x)]
        if peers is not None:
            named = [("block", torch.empty(self.shape, dtype=torch.float64))]
            self._averager = Averager(named, peers, EXACT, seed, settings={"arguments": settings})
            counts = peers.gather(len(x))
        self._count, self.most = sum(counts), max(counts)
        if self._count < 2:
            raise ValueError(f"a variance needs two samples, but the data have {self._count}")
        self._order = torch.Generator().manual_seed(seed)
        self.mean = torch.zeros(x.shape[1], dtype=torch.float64)
        if center:
            total = sum(
                (devices.to_float64(rows).sum(0).cpu() for rows in self._chunks()), self.mean
            )
            self.mean = self._sum_ranks(total[:, None].expand(self.shape))[:, 0] / self._count

    def _chunks(self, rows: Tensor | None = None) -> Iterator[Tensor]:
        size = max(1, _CHUNK // self.shape[0])
        if rows is None:
            yield from self._x.split(size)
        else:
            yield from (self._x[part.to(self._x.device)] for part in rows.split(size))

    def _sum_ranks(self, block: Tensor) -> Tensor:
        total: Tensor | None = block
        if self._averager is not None:
            (total,) = self._averager.average(lambda _: block.reshape(-1)).means
            self._averager.settle(total is not None)
        if total is None or not total.isfinite().all():
            raise ValueError("the data have values that are not finite, or too large to square")
        return total.view(self.shape) * (self._peers.size if self._peers else 1)

    def batches(self, count: int) -> tuple[Tensor, ...]:
        """Return this rank's samples in ``count`` random batches."""
        return torch.randperm(len(self._x), generator=self._order).tensor_split(count)

    def times(self, block: Tensor, rows: Tensor | None = None, batches: int = 1) -> Tensor:
        """Return the product with ``block``, or its estimate from one of so many ``batches``."""
        wide = devices.to_float64(self._x[:0])  # on the CPU, if the device has no float64
        mean, there = self.mean.to(wide.device), block.to(wide.device)
        total = torch.zeros_like(there)
        for chunk in self._chunks(rows):
            centred = devices.to_float64(chunk) - mean
            total.addmm_(centred.T, centred @ there)
        self.passes += 1 / batches
        return self._sum_ranks(total.cpu()) * (batches / (self._count - 1))

    def agreed(self, *tensors: Tensor) -> None:
        """Give all ranks the first one's values, since the last bits of LAPACK may differ."""
        for x in tensors if self._peers else ():
            assert self._peers is not None
            self._peers.broadcast(x)


class _Iteration:
    """The block, and the best ``directions`` and ``variances`` that full passes have found."""

    def __init__(self, covariance: _Covariance, k: int, momentum: float | None, seed: int) -> None:
        self._covariance, self._k, self._momentum = covariance, k, momentum
        self._block = torch.linalg.qr(random_factor(covariance.shape, 0, seed).double())[0]
        self._before: Tensor | None = None
        self._beta = 0.0
        self.directions, self.variances = self._block[:, :k], torch.zeros(k)
        self.residual = math.inf

    def run(self, method: str, batch: int, tol: float, max_passes: int) -> None:
        """Alternate between a full pass, which measures the residual, and an epoch of batches."""
        covariance, last = self._covariance, math.inf
        count = 1 if method == "full" else max(1, int(covariance.most // batch))
        for epoch in itertools.count():
            anchor, exact = self._block, covariance.times(self._block)
            residual = self._measure(exact, tol)
            if residual <= tol or covariance.passes >= max_passes:
                break
            if count > 1 and epoch > 1 and residual > 0.9 * last:
                count //= 2  # the noise of the batches prevents progress
            last = residual
            self._step(exact)
            for rows in covariance.batches(count) if count > 1 else ():
                if method == "minibatch":
                    self._step(covariance.times(self._block, rows, count))
                else:  # only what is outside the anchor is estimated, and that vanishes
                    along = anchor.T @ self._block
                    outside = covariance.times(self._block - anchor @ along, rows, count)
                    self._step(outside + exact @ along)
        self.directions = self.directions.contiguous()
        covariance.agreed(self.directions, self.variances)

    def _measure(self, exact: Tensor, tol: float) -> float:
        """Update the results and the momentum by the Rayleigh-Ritz method; returns the residual."""
        values, rotation = (x.flip(-1) for x in torch.linalg.eigh(self._block.T @ exact))
        wanted, variances = rotation[:, : self._k], values[: self._k]
        # The rounding errors of float64 are in proportion to the first variance.
        resolved = max(1e-300, float(values[0]) * 1e-14 / max(tol, 1e-14))
        errors = (exact @ wanted - self._block @ wanted * variances) / variances.clamp(min=resolved)
        shared = torch.stack([errors.norm(dim=0).max(), values[-1].clamp(min=0)])
        self._covariance.agreed(shared)
        residual, least = shared.tolist()
        self._beta = least * least / 4 if self._momentum is None else self._momentum
        if residual < self.residual:
            self.directions, self.variances = self._block @ wanted, variances
            self.residual = residual
        return float(residual)

    def _step(self, product: Tensor) -> None:
        following = product if self._before is None else product - self._beta * self._before
        block, scale = torch.linalg.qr(following)
        signs = torch.where(scale.diagonal() < 0, -1.0, 1.0)  # which makes the factors unique
        block, scale = block * signs, scale * signs[:, None]
        self._before = None
        if scale.diagonal().min() * _ILL > scale.diagonal().max():
            self._before = torch.linalg.solve_triangular(scale, self._block, upper=True, left=False)
        self._block = block
