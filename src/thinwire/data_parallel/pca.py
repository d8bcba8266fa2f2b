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
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.data_parallel.pca_block import (
    NOT_FINITE,
    Block,
    multiply_covariance,
    solve_ritz,
    sum_samples,
    to_matrix,
)
from thinwire.data_parallel.pca_online import OnlineIteration, join_batches
from thinwire.data_parallel.reducer import Group, check_seed, make_peers
from thinwire.network import Transport
from thinwire.utils.devices import refuse_graph_capture

METHODS = ("full", "minibatch", "variance-reduced")
_SPARE = 2  # columns beyond those that are asked for
#: Above this residual, the result of a stream is too rough to be returned without a warning.
_ROUGH = 0.1


class PrincipalComponents(NamedTuple):
    """The result of ``pca``, which is the same on all ranks.

    Attributes:
        components: The orthonormal directions, ``[k, features]``, by falling variance. The largest
            entry of each is positive.
        variances: The variance along each direction, with ``samples - 1`` in the denominator.
        mean: The mean that was subtracted, ``[features]``.
        passes: How often the data were multiplied by the block of directions; 1 for a stream.
        residual: The largest norm of ``A v - variance v``, relative to that variance. For a stream
            it is an estimate, and at least the relative drift of the total variance.
    """

    components: Tensor
    variances: Tensor
    mean: Tensor
    passes: int
    residual: float


def pca(
    data: Tensor | ArrayLike | Iterable[Tensor | ArrayLike],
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
            or a DataFrame. An iterator or a ``DataLoader`` is a stream of such matrices, whose
            samples must be in random order. It is read once, to its end, with one step for each
            batch; ``method``, ``tol`` and ``max_passes`` do not apply. A list is a matrix.
        k: The number of components.
        method: ``"full"`` takes one step a pass. ``"minibatch"`` takes one for each batch,
            which reaches a rough ``tol`` soonest.
            ``"variance-reduced"`` corrects the batches by full passes, and reaches ``tol`` in the
            fewest passes if there are many samples for each feature.
        momentum: The paper's beta. By default it is estimated, and 0 is plain power iteration.
        batch: The samples of a step on the rank that has most. It doubles whenever noise has
            prevented progress, up to all samples. The batches of a stream are joined only while
            they have fewer samples than this, and fewer than features.
        tol: The ``residual`` at which to stop.
        max_passes: The passes after which to stop with a warning.
        center: Whether to subtract the mean.
        seed: The seed of the first directions and of the batches.
        group: A process group whose ranks each hold some of the samples, such as
            ``dist.group.WORLD``. The call is then collective, and each step averages
            ``features * (k + 2)`` numbers. Streams are not supported.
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

        stream = (torch.randn(1000, 50) * torch.linspace(1, 3, 50) for _ in range(100))
        print(tw.pca(stream, 3).variances)
    """
    refuse_graph_capture()
    if isinstance(data, Iterator | DataLoader | IterableDataset):
        _check_options(method, momentum, batch, tol, max_passes)
        if group is not None or transport is not None:
            raise ValueError("with a group or a transport, data must be a matrix, not a stream")
        if method == "variance-reduced":
            raise ValueError(f"method {method!r} reads the data often, so it takes no stream")
        return _run_online(join_batches(data, k, batch), k, momentum, center, operator.index(seed))
    with contextlib.ExitStack() as stack, torch.no_grad():
        peers = None
        if group is not None or transport is not None:
            peers = stack.enter_context(contextlib.closing(make_peers(group, transport, deadline)))
            stack.enter_context(peers.shared())
        x = to_matrix(data, k, "data")
        _check_options(method, momentum, batch, tol, max_passes)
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
    found = _convert_results(iteration.directions, iteration.variances, covariance.mean, like=x)
    return PrincipalComponents(*found, round(covariance.passes), iteration.residual)


def _run_online(
    batches: Iterable[Tensor], k: int, momentum: float | None, center: bool, seed: int
) -> PrincipalComponents:
    """Return the principal components of a stream of checked ``batches``."""
    check_seed(seed)
    iteration: OnlineIteration | None = None
    like = torch.empty(0)
    for x in batches:
        if iteration is None:
            iteration = OnlineIteration(x.shape[1], int(k), momentum, center, seed)
            like = x.new_empty(0)
        iteration.update(x)
    if iteration is None:
        raise ValueError("the stream has no samples; an iterator can be read only once")
    directions, variances, residuals = iteration.solve(_ROUGH)
    # The averages describe the later samples, so they are wrong if the earlier ones were different.
    residual = max(float(residuals.max()), iteration.drift)
    if residual > _ROUGH:
        warnings.warn(
            f"the stream ended at a residual of {residual:.1e}; pca needs more batches or larger "
            "ones, with the samples in random order",
            stacklevel=3,
        )
    found = _convert_results(directions, variances, iteration.mean, like)
    return PrincipalComponents(*found, passes=1, residual=residual)


def _convert_results(
    directions: Tensor, variances: Tensor, mean: Tensor, like: Tensor
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the components, the variances and the mean as ``PrincipalComponents`` has them."""
    signs = directions.T.gather(1, directions.T.abs().argmax(1, keepdim=True)).sign()
    found = signs * directions.T, variances.clamp(min=0), mean
    dtype = torch.float64 if like.dtype == torch.float64 else torch.float32
    components, variances, mean = (tensor.to(dtype).to(like.device) for tensor in found)
    return components, variances, mean


def _check_options(
    method: str, momentum: float | None, batch: int, tol: float, passes: int
) -> None:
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
            total = sum_samples(x)
            self.mean = self._sum_ranks(total[:, None].expand(self.shape))[:, 0] / self._count

    def _sum_ranks(self, block: Tensor) -> Tensor:
        total: Tensor | None = block
        if self._averager is not None:
            (total,) = self._averager.average(lambda _: block.reshape(-1)).means
            self._averager.settle(total is not None)
        if total is None or not total.isfinite().all():
            raise ValueError(NOT_FINITE)
        return total.view(self.shape) * (self._peers.size if self._peers else 1)

    def batches(self, count: int) -> tuple[Tensor, ...]:
        """Return this rank's samples in ``count`` random batches."""
        return torch.randperm(len(self._x), generator=self._order).tensor_split(count)

    def times(self, block: Tensor, rows: Tensor | None = None, batches: int = 1) -> Tensor:
        """Return the product with ``block``, or its estimate from one of so many ``batches``."""
        total = multiply_covariance(self._x, self.mean, block, rows)
        self.passes += 1 / batches
        return self._sum_ranks(total) * (batches / (self._count - 1))

    def agreed(self, *tensors: Tensor) -> None:
        """Give all ranks the first one's values, since the last bits of LAPACK may differ."""
        for x in tensors if self._peers else ():
            assert self._peers is not None
            self._peers.broadcast(x)


class _Iteration:
    """The block, and the best ``directions`` and ``variances`` that full passes have found."""

    def __init__(self, covariance: _Covariance, k: int, momentum: float | None, seed: int) -> None:
        self._covariance, self._k, self._momentum = covariance, k, momentum
        self._block = Block(covariance.shape, seed)
        self._beta = 0.0
        self.directions, self.variances = self._block.columns[:, :k], torch.zeros(k)
        self.residual = math.inf

    def run(self, method: str, batch: int, tol: float, max_passes: int) -> None:
        """Alternate between a full pass, which measures the residual, and an epoch of batches."""
        covariance, block, last = self._covariance, self._block, math.inf
        count = 1 if method == "full" else max(1, int(covariance.most // batch))
        for epoch in itertools.count():
            anchor, exact = block.columns, covariance.times(block.columns)
            residual = self._measure(exact, tol)
            if residual <= tol or covariance.passes >= max_passes:
                break
            if count > 1 and epoch > 1 and residual > 0.9 * last:
                count //= 2  # the noise of the batches prevents progress
            last = residual
            block.step(exact, self._beta)
            for rows in covariance.batches(count) if count > 1 else ():
                if method == "minibatch":
                    block.step(covariance.times(block.columns, rows, count), self._beta)
                else:  # only what is outside the anchor is estimated, and that vanishes
                    along = anchor.T @ block.columns
                    outside = covariance.times(block.columns - anchor @ along, rows, count)
                    block.step(outside + exact @ along, self._beta)
        self.directions = self.directions.contiguous()
        covariance.agreed(self.directions, self.variances)

    def _measure(self, exact: Tensor, tol: float) -> float:
        """Update the results and the momentum by the Rayleigh-Ritz method; returns the residual."""
        directions, values, residuals = solve_ritz(self._block.columns, exact, tol)
        shared = torch.stack([residuals[: self._k].max(), values[-1].clamp(min=0)])
        self._covariance.agreed(shared)
        residual, least = shared.tolist()
        self._beta = least * least / 4 if self._momentum is None else self._momentum
        if residual < self.residual:
            self.directions = directions[:, : self._k]
            self.variances = values[: self._k]
            self.residual = residual
        return float(residual)
