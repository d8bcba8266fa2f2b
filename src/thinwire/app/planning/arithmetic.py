"""Decides the dtypes in which a stage holds its weights and multiplies, on a given device."""

from __future__ import annotations

from typing import NamedTuple

import torch

from thinwire import optim
from thinwire.app.config.config import Config
from thinwire.utils.products import find_fastest_dtype, propose_dtype

_HALF_DTYPES = {"bf16": "bfloat16", "fp16": "float16"}


class Arithmetic(NamedTuple):
    """How a stage computes. The dtypes are given by name.

    Attributes:
        dtype: The dtype of its products.
        is_mixed: Whether it runs under autocast.
        is_converted: Whether its weights in bfloat16 are converted to compute in ``dtype``.
    """

    dtype: str = "float32"
    is_mixed: bool = False
    is_converted: bool = False

    @property
    def converted_to(self) -> str | None:
        """The ``dtype`` of a converted stage, and None for any other."""
        return self.dtype if self.is_converted else None


def resolve_arithmetic(config: Config, device: torch.device, may_time: bool = True) -> Arithmetic:
    """Return how the stages of a run compute on a device, on which this ``may_time`` products."""
    fastest = "float32"
    if config.uses_fastest_dtype and device.type != "cpu":
        fastest = find_fastest_dtype(device) if may_time else propose_dtype(device)
    return choose_arithmetic(config, device.type, fastest)


def choose_arithmetic(config: Config, device_type: str, fastest: str) -> Arithmetic:
    """Return how the stages of a run compute on a device whose ``fastest`` dtype is known."""
    precision = config.train.precision
    is_narrow = config.model.dtype == "bfloat16"
    stored = "bfloat16" if is_narrow else "float32"
    # A CPU follows the settings, so that no timing changes a resumed run.
    if config.uses_fastest_dtype and device_type != "cpu":
        dtype = fastest
        if dtype == "float16" and optim.optimizer(config.train.optimizer).takes_closures:
            dtype = "float32"  # Such an optimizer can't repeat a pass that has overflowed.
        if dtype in (stored, "float32"):
            return Arithmetic(dtype, is_converted=dtype != stored)
    elif precision in _HALF_DTYPES:
        dtype = _HALF_DTYPES[precision]
    else:
        return Arithmetic(stored)
    # Autocast would keep a copy in float16 of each weight that is in bfloat16.
    can_convert = device_type != "cpu"
    has_bf16_weights = is_narrow or config.has_bf16_vocab
    return Arithmetic(dtype, True, dtype == "float16" and can_convert and has_bf16_weights)
