"""Applies ``--gradients`` and ``--parallel.sync-every`` to the DDP models that a script makes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from thinwire.data_parallel.ddp import compress_ddp
from thinwire.launch.script.local_steps import ScriptSteps
from thinwire.launch.script.wrapping import wrap
from thinwire.settings.config import Config

_TIMEOUT_S = 1800.0  # torch's default


def watch(config: Config, steps: ScriptSteps | None) -> list[str]:
    """Compress each DDP model from now on. Returns a list that gains their class names."""
    models: list[str] = []

    def create(
        init: Callable[..., None], ddp: DistributedDataParallel, *args: Any, **named: Any
    ) -> None:
        init(ddp, *args, **named)
        models.append(type(ddp.module).__name__)
        if steps is None:
            counter: Any = compress_ddp(ddp, config.plan.gradients, deadline=_TIMEOUT_S)
            counter.samples = 0
        else:
            counter = steps
            steps.follow(ddp.module)

        def before_forward(_: Any, args: Any, named: Any) -> None:
            if torch.is_grad_enabled():
                counter.samples += _samples_in((args, named))
            if steps is not None:
                ddp.require_backward_grad_sync = ddp.require_forward_param_sync = False

        ddp.register_forward_pre_hook(before_forward, with_kwargs=True)

    wrap(DistributedDataParallel, "__init__", create)
    return models


def _samples_in(inputs: Any) -> int:
    """Return the length of the first tensor among a model's inputs, or 1 if there is none."""
    return next((len(x) for x in tree_leaves(inputs) if torch.is_tensor(x) and x.dim()), 1)
