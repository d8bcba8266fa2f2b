"""Re-estimate the running statistics of batch normalization on training samples.

With another codec than in training, or none, the inputs of a layer have another mean and variance.
One forward pass measures them: each layer normalizes by its micro-batch, as in training, while mean
and variance over all samples are accumulated in float64.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire import ranks
from thinwire.app.config.config import ConfigError
from thinwire.app.train.build import Run
from thinwire.utils import devices
from thinwire.utils._torch_internals import BatchNorm

NAMES = ("running_mean", "running_var")


class _ChannelSums:
    """Per-channel sums of a layer's inputs."""

    def __init__(self) -> None:
        self.count = 0
        self.total: Tensor | float = 0.0
        self.squares: Tensor | float = 0.0

    def add(self, x: Tensor) -> None:
        """Add an input of the shape [rows, channels, …]."""
        over = [d for d in range(x.dim()) if d != 1]
        wide = devices.to_float64(x.detach())
        self.count += x.numel() // x.shape[1]
        self.total = self.total + wide.sum(over)
        self.squares = self.squares + wide.square().sum(over)


def find_batch_norms(modules: Iterable[nn.Module]) -> list[BatchNorm]:
    """Return the batch normalization layers that have running statistics."""
    norms = (m for module in modules for m in module.modules() if isinstance(m, BatchNorm))
    return [layer for layer in norms if layer.running_mean is not None]


def recompute_running_stats(run: Run, codec: bool, num_samples: int) -> None:
    """Re-estimate the running statistics of all stages on ``num_samples`` samples (collective).

    ``codec`` says whether the links use the plan's codecs.
    """
    training = run.samples.training
    norms = find_batch_norms(run.stages)
    sums = [_ChannelSums() for _ in norms]
    upcoming = run.iter_batches()
    with _collect_input_sums(norms, sums):
        count = 0
        while count < min(num_samples, len(training)):
            batch = next(upcoming)
            run.evaluate_batch(training.get_batch(batch.indices, batch.epoch), training, codec)
            count += len(batch.indices)
    for layer, layer_sums in zip(norms, sums, strict=True):
        mean = layer_sums.total / layer_sums.count
        biased = layer_sums.squares / layer_sums.count - mean * mean
        # torch keeps the unbiased variance.
        variance = biased * layer_sums.count / max(layer_sums.count - 1, 1)
        assert layer.running_mean is not None
        assert layer.running_var is not None
        layer.running_mean.copy_(torch.as_tensor(mean))
        layer.running_var.copy_(torch.as_tensor(variance).clamp(min=0))


@contextlib.contextmanager
def _collect_input_sums(norms: Iterable[BatchNorm], sums: Iterable[_ChannelSums]) -> Iterator[None]:
    """Inside, each layer normalizes by its current inputs, and adds them to its sums."""
    changed = []
    for layer, layer_sums in zip(norms, sums, strict=True):
        layer.forward = partial(_record_and_normalize, layer, layer_sums)  # type: ignore[method-assign]
        changed.append(layer)
    try:
        yield
    finally:
        for layer in changed:
            del layer.forward


def _record_and_normalize(layer: BatchNorm, sums: _ChannelSums, x: Tensor) -> Tensor:
    sums.add(x)
    return functional.batch_norm(
        x, None, None, layer.weight, layer.bias, training=True, eps=layer.eps
    )


def gather_running_stats(run: Run) -> dict[str, Tensor]:
    """Gather the running statistics of all stages, by global name (collective)."""
    local_statistics = {
        name: tensor.tolist()
        for name, tensor in run.model.named_tensors(run.stages).items()
        if name.rpartition(".")[2] in NAMES
    }
    return {
        name: torch.tensor(values, dtype=torch.float32)
        for rank_statistics in ranks.gather_json(local_statistics)
        for name, values in rank_statistics.items()
    }


def load_running_stats(run: Run, statistics: Mapping[str, Tensor]) -> None:
    """Load ``statistics`` into this rank's stages; raises ConfigError if they don't fit."""
    for name, tensor in run.model.named_tensors(run.stages).items():
        if name.rpartition(".")[2] not in NAMES:
            continue
        if name not in statistics or statistics[name].shape != tensor.shape:
            raise ConfigError(f"the statistics are those of another model: {name} does not fit")
        values = statistics[name]
        sound = values.dtype == tensor.dtype and bool(torch.isfinite(values).all())
        if not sound or (name.endswith("running_var") and bool((values < 0).any())):
            raise ConfigError(
                f"the statistics are damaged: {name} has values that no layer can have"
            )
        with torch.no_grad():
            tensor.copy_(statistics[name])
