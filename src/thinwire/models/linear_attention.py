"""The CUDA kernels of other packages, which transformers calls in linear attention and Mamba."""

from __future__ import annotations

import inspect
import platform
import sys
from collections.abc import Iterator
from types import ModuleType

from torch import nn

from thinwire.models._transformers_internals import OptionalKernel, as_optional_kernel


def describe_kernels(model: nn.Module) -> str | None:
    """Return a line on whether a model has its kernels on CUDA, or None if it needs none."""
    kernels = [kernel for _, _, kernel in _find_kernels(model)]
    if not kernels:
        return None
    missing = sorted({kernel.distribution for kernel in kernels if not kernel.is_installed})
    if not missing:
        installed = sorted({kernel.distribution for kernel in kernels})
        return f"kernels: the recurrent layers use {' and '.join(installed)}"
    line = f"kernels: without {' and '.join(missing)}, the recurrent layers are slow"
    if platform.system() != "Linux":
        return f"{line}; these kernels need Linux"
    return f"{line}; to speed them up: pip install {' '.join(missing)}"


def avoid_whole_layer_kernels(model: nn.Module) -> None:
    """Let the layers of a model's classes call their linear layers, in this whole process.

    One kernel of mamba-ssm computes most of a layer from the bare weights of its projections, so
    it would ignore their adapters and could not read quantized weights. Without it, transformers
    calls the kernels of the convolution and the scan one after the other.
    """
    for source, name, kernel in _find_kernels(model):
        parameters = inspect.signature(kernel.fallback).parameters
        if kernel.is_installed and any(key.endswith("proj_weight") for key in parameters):
            setattr(source, name, kernel.fallback)


def _find_kernels(model: nn.Module) -> Iterator[tuple[ModuleType, str, OptionalKernel]]:
    """Yield the optional kernels in the source files of a model's recurrent layers, by name."""
    # A model may have attention alone although its file has kernels. Each layer that calls them
    # has a short convolution.
    layers = (
        layer
        for layer in model.modules()
        if any(isinstance(part, nn.Conv1d) for part in layer.children())
    )
    for source in {sys.modules[type(layer).__module__] for layer in layers}:
        for name, function in list(vars(source).items()):
            if kernel := as_optional_kernel(function):
                yield source, name, kernel
