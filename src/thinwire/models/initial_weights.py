"""Draws initial weights that are the same on every machine, however a model is cut, or none."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode


def seeded_generator(key: str) -> torch.Generator:
    """Return a CPU generator whose seed depends only on ``key``."""
    digest = hashlib.sha256(key.encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:7], "little"))


def draw(tensor: Tensor, bound: float, seed: int, name: str) -> None:
    """Fill with values within ``-bound … bound`` that depend on the seed and the name alone.

    Uniform: torch.randn differs between CPUs.
    """
    tensor.uniform_(-bound, bound, generator=seeded_generator(f"{seed}:{name}"))


@contextlib.contextmanager
def parameters_on_meta() -> Iterator[None]:
    """Parameters of modules that are made meanwhile take no memory; buffers have their values."""
    register: Any = nn.Module.register_parameter

    def register_on_meta(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
        if parameter is not None and not parameter.is_meta:
            parameter = nn.Parameter(parameter.detach().to("meta"), parameter.requires_grad)
        register(module, name, parameter)

    kind: Any = nn.Module
    kind.register_parameter = register_on_meta
    try:
        with _WithoutDraws():
            yield
    finally:
        kind.register_parameter = register


class _WithoutDraws(TorchFunctionMode):
    """Skips the initialization of tensors without memory, which takes milliseconds for each."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__name__", "").endswith(("normal_", "uniform_")):
            x = args[0] if args else kwargs["tensor"]
            if x.is_meta:
                return x
        return func(*args, **kwargs)
