"""Measure how fast a machine computes: a stage on a micro-batch, and a matrix product."""

from __future__ import annotations

import time

import torch
from torch import Tensor, nn

from thinwire import devices

_RUNS, _WARM_UPS = 4, 2
_SIDE = 512  # of the square matrices


def stage_seconds(stage: nn.Module, *inputs: Tensor) -> tuple[float, float]:
    """Measure the seconds of a stage's forward and backward on ``inputs``, one micro-batch.

    Returns the minimum of several runs, which other processes disturb least. Gradients are
    discarded; a stage without trainable parameters has a backward of about zero seconds.
    """
    modes = [(module, module.training) for module in stage.modules()]
    stage.train()
    seconds = []
    for _ in range(_RUNS + _WARM_UPS):
        leaves = [x.detach().requires_grad_(x.is_floating_point()) for x in inputs]
        start = time.perf_counter()
        output = stage(*leaves)
        devices.synchronize(inputs[0].device)
        half = time.perf_counter()
        outputs = (output,) if isinstance(output, Tensor) else output
        if differentiable := [y for y in outputs if y.requires_grad]:
            torch.autograd.backward(differentiable, [torch.ones_like(y) for y in differentiable])
            devices.synchronize(inputs[0].device)
        seconds.append((half - start, time.perf_counter() - half))
    stage.zero_grad(set_to_none=True)
    for module, mode in modes:
        module.training = mode
    forward, backward = zip(*seconds[_WARM_UPS:], strict=True)
    return min(forward), min(backward)


def speed(device: torch.device) -> float:
    """Return the FLOP/s of a matrix product, to compare machines."""
    a = torch.randn(_SIDE, _SIDE, device=device)
    seconds = []
    for _ in range(_RUNS + _WARM_UPS):
        start = time.perf_counter()
        a @ a
        devices.synchronize(device)
        seconds.append(time.perf_counter() - start)
    return 2 * _SIDE**3 / min(seconds[_WARM_UPS:])
