"""Optimizers that ``--train.optimizer`` knows by name, one file each."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from thinwire.optimizers.adam import OneBitAdam, QuantizedAdam
from thinwire.optimizers.exchanging import OptimizerExchange
from thinwire.optimizers.halp import HALP
from thinwire.optimizers.registry import OptimizerSpec, optimizer, register_optimizer

__all__ = [
    "HALP",
    "OneBitAdam",
    "OptimizerExchange",
    "OptimizerSpec",
    "QuantizedAdam",
    "optimizer",
    "register_optimizer",
]

register_optimizer("adamw", betas=(0.9, 0.95))(torch.optim.AdamW)


@register_optimizer("sgd")
def sgd(
    params: Iterable[Any], lr: float, momentum: float = 0.9, nesterov: bool = True
) -> torch.optim.SGD:
    """SGD with Nesterov momentum, if there is any."""
    nesterov = nesterov and momentum > 0
    return torch.optim.SGD(params, lr=lr, momentum=momentum, nesterov=nesterov)
