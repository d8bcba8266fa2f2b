"""Measure how fast a machine computes: a stage on a micro-batch, and a matrix product."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from thinwire.app.tasks.base import IGNORED
from thinwire.models.packing import to_tuple
from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.utils import devices

_RUNS = 4
_WARM_UPS = 2
_MATRIX_SIZE = 512  # of the square matrices


def time_stage(
    stage: nn.Module,
    inputs: Sequence[Tensor],
    trained: float = 1.0,
    *,
    warm_ups: int = _WARM_UPS,
    runs: int = _RUNS,
    window: float = 0.0,
    clock: Callable[[], float] = time.perf_counter,
) -> tuple[float, float]:
    """Measure the seconds of a stage's forward and backward pass on one micro-batch.

    The results are means and not minima, since a machine with a CPU quota or other work is only as
    fast as it is on average. The stage keeps the gradients of these passes.

    Args:
        stage: The stage, in the mode in which it is to be timed.
        inputs: Its inputs for one micro-batch.
        trained: The share of the positions that have a target.
        warm_ups: The number of first passes that are not counted.
        runs: The least number of passes that are counted.
        window: The least seconds for which passes are counted. With a window, the number of passes
            and of their random draws differs from rank to rank.
        clock: Reads the seconds with which a pass is timed.

    Returns:
        The mean seconds of the forward pass and of the backward pass.
    """
    time_pass = functools.partial(time_one_pass, stage, inputs, trained, clock)
    for _ in range(warm_ups):
        time_pass()
    forward, backward = average_timings(time_pass, runs, window)
    return forward, backward


def average_timings(run: Callable[[], tuple[float, ...]], runs: int, window: float) -> list[float]:
    """Return the mean results of ``run``, called ``runs`` times or for ``window`` seconds,
    whichever takes longer."""
    end = time.perf_counter() + window
    results = [run() for _ in range(runs)]
    while time.perf_counter() < end:
        results.append(run())
    return [sum(column) / len(results) for column in zip(*results, strict=True)]


def time_one_pass(
    stage: nn.Module,
    inputs: Sequence[Tensor],
    trained: float = 1.0,
    clock: Callable[[], float] = time.perf_counter,
) -> tuple[float, float]:
    """Return the seconds of one forward and one backward pass, as a pipeline would run them.

    ``trained`` is the share of the positions that have a target, since a chunked head computes only
    those.
    """
    device = inputs[0].device
    head = getattr(stage, "chunked_head", None)
    devices.synchronize(device)
    start = clock()
    if head is None:
        outputs = to_tuple(stage(*inputs))
    else:
        hidden = stage(*inputs, hidden=True)
        target = torch.full((len(inputs[0]), hidden.shape[1]), IGNORED)
        target[:, : math.ceil(trained * target.shape[1])] = 0
        outputs = (_compute_head(head, hidden, target.to(device)),)
    devices.synchronize(device)
    half = clock()
    learning = [y for y in outputs if y.requires_grad]
    if learning:
        torch.autograd.backward(learning, [torch.ones_like(y) for y in learning])
        devices.synchronize(device)
    return half - start, clock() - half


def _compute_head(head: ChunkedHead, hidden: Tensor, target: Tensor) -> Tensor:
    """Return a loss for ``hidden``, whose rows beyond those of ``target`` are of further passes."""
    if len(hidden) == len(target):
        return head.cross_entropy(hidden, target, IGNORED)
    trained, *others = hidden.split(len(target))
    with torch.no_grad():
        for rows in others:
            head.score(rows, target, IGNORED)
    return head.score(trained, target, IGNORED, with_statistics=True).log_probs.sum()


def measure_flops(device: torch.device) -> float:
    """Return the FLOP/s of a matrix product, to compare machines."""
    a = torch.randn(_MATRIX_SIZE, _MATRIX_SIZE, device=device)
    seconds = []
    for _ in range(_RUNS + _WARM_UPS):
        start = time.perf_counter()
        torch.matmul(a, a)
        devices.synchronize(device)
        seconds.append(time.perf_counter() - start)
    return 2 * _MATRIX_SIZE**3 / min(seconds[_WARM_UPS:])
