"""Reads a single IDX file, the format of MNIST, as a tensor."""

from __future__ import annotations

from pathlib import Path

import torch

from thinwire.app.data.arrays import read_idx
from thinwire.app.tasks.vision.parts import check_memory, wrap_data_errors


def read_idx_tensor(path: Path, dimensions: int) -> torch.Tensor:
    """Return the uint8 values of a file with this many dimensions. Raises ConfigError."""
    with wrap_data_errors(path):
        return torch.from_numpy(read_idx(path, dimensions, check_memory))
