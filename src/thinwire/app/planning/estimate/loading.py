"""Estimates how long the machines of a run take to load their stages, which each command does."""

from __future__ import annotations

import timeit
from collections.abc import Sequence

import torch

from thinwire.app.config.config import QUANTIZED
from thinwire.app.planning.arrange.fitting import SizedRun
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models.weight_encoding import encode

_DISK_BYTES_PER_S = 500e6  # This is a SATA SSD.
_STORED_BYTES = 2  # of a weight, if the size of the files is not known
_SAMPLE = (1024, 4096)  # These are enough rows for many threads.


def estimate_loading_seconds(
    fit: SizedRun, blocks_by_machine: Sequence[Sequence[int]], model_bytes: int | None
) -> float | None:
    """Return the time in which the slowest machine reads and quantizes the weights of its blocks.

    Each machine is taken to quantize as fast as this one. The result is None for a model that
    reads no pretrained weights.
    """
    model = fit.model
    if not isinstance(model, Pretrained):
        return None
    holding = model.holding
    sizes = {name: x.numel() for name, x in holding.tensors.items()}
    stored_bytes = model_bytes / sum(sizes.values()) if model_bytes else _STORED_BYTES
    encoding = _time_encoding(fit.config.model.dtype)
    seconds = {}
    for name, size in sizes.items():
        seconds[name] = size * stored_bytes / _DISK_BYTES_PER_S
        if name in holding.quantized and holding.is_rounded(name):  # MXFP4 is taken as it is.
            seconds[name] += size * encoding
    totals = []
    for blocks in blocks_by_machine:
        names = {name for index in blocks for name in model.stages[index].named_tensors()}
        totals.append(sum(seconds[name] for name in names))
    return max(totals)


def _time_encoding(dtype: str | None) -> float:
    """Return the seconds in which this machine quantizes a weight."""
    if dtype is None or dtype not in QUANTIZED:
        return 0.0
    weight = torch.randn(_SAMPLE, generator=torch.Generator().manual_seed(0)).bfloat16()
    times = timeit.repeat(lambda: encode(weight, dtype), repeat=2, number=1)
    return min(times) / weight.numel()
