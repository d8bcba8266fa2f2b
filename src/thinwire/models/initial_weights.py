"""Draws initial weights that are the same on every machine, however a model is cut."""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor


def seeded_generator(key: str) -> torch.Generator:
    """Return a CPU generator whose seed depends only on ``key``."""
    digest = hashlib.sha256(key.encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:7], "little"))


def draw(tensor: Tensor, bound: float, seed: int, name: str) -> None:
    """Fill with values within ``-bound … bound`` that depend on the seed and the name alone.

    Uniform: torch.randn differs between CPUs.
    """
    tensor.uniform_(-bound, bound, generator=seeded_generator(f"{seed}:{name}"))
