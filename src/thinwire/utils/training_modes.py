"""Switches modules between training and evaluation for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch import nn


@contextlib.contextmanager
def keep_training_modes(*models: nn.Module) -> Iterator[None]:
    """Restore the mode of each module afterwards, since frozen parts may differ from the rest."""
    modes = [(module, module.training) for model in models for module in model.modules()]
    try:
        yield
    finally:
        for module, mode in modes:
            module.training = mode


@contextlib.contextmanager
def use_eval_mode(model: nn.Module) -> Iterator[None]:
    """Turn off dropout temporarily, which a trace would take for an unknown dependency."""
    with keep_training_modes(model):
        for module in model.modules():  # one by one: those without weights are the whole model's
            module.training = False
        yield
