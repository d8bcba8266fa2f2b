"""Applies ``--gradients`` and ``--parallel.sync-every`` to the DDP models that a script makes."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed.constants import default_pg_timeout
from torch.nn.parallel import DistributedDataParallel

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.script import checks
from thinwire.app.launch.script.local_steps import ScriptSteps
from thinwire.app.launch.script.trainer import TrainerView
from thinwire.app.launch.script.weighting import Weighting
from thinwire.app.launch.script.wrapping import patch
from thinwire.data_parallel.ddp import CompressedDDP, compress_ddp
from thinwire.network.tls.group import SealedGroup
from thinwire.utils._torch_internals import counts_joined_ranks, forget_comm_hooks


def patch_ddp(
    config: Config, steps: ScriptSteps | None, on_model: Callable[[Any], None] = lambda ddp: None
) -> None:
    """Pass each DDP model from now on to ``on_model``, and compress it if the settings say so."""
    # Nothing of ours is kept in a model, which the script may copy or pickle.
    tracked = weakref.WeakKeyDictionary[DistributedDataParallel, tuple[Weighting, TrainerView]]()
    states = weakref.WeakKeyDictionary[DistributedDataParallel, CompressedDDP]()

    def init_and_track(
        init: Callable[..., None], ddp: DistributedDataParallel, *args: Any, **kwargs: Any
    ) -> None:
        init(ddp, *args, **kwargs)
        on_model(ddp)
        if steps is not None:
            steps.attach_model(ddp.module)
            tracked[ddp] = steps.weighting, steps.trainer
        elif checks.needs_ddp_hooks(config):
            states[ddp], weighting = _install_compression_hook(ddp, config)
            tracked[ddp] = weighting, TrainerView()

    def before_forward(ddp: DistributedDataParallel, args: Any, kwargs: Any) -> None:
        if ddp in states:
            states[ddp].check_parameters()
        if torch.is_grad_enabled() and ddp in tracked:
            weighting, trainer = tracked[ddp]
            weighting.count_samples(args, kwargs, trainer)
        if steps is not None:
            # These are set in every pass, since DDP and its ``no_sync`` set them too.
            ddp.require_backward_grad_sync = False
            ddp.require_forward_param_sync = False

    untraced = torch.compiler.disable(before_forward)

    def hooked_forward(
        original: Callable[..., Any], ddp: DistributedDataParallel, *args: Any, **kwargs: Any
    ) -> Any:
        untraced(ddp, args, kwargs)
        return original(ddp, *args, **kwargs)

    patch(DistributedDataParallel, "__init__", init_and_track)
    if checks.needs_ddp_hooks(config):
        # As without our function, dynamo begins only at the model inside.
        forward = torch.compiler.disable(hooked_forward, recursive=False)
        patch(DistributedDataParallel, "forward", forward)


def _install_compression_hook(
    ddp: DistributedDataParallel, config: Config
) -> tuple[CompressedDDP, Weighting]:
    """Let a model average its gradients by the run's exchange, with the timeout of its group."""
    if any(getattr(module, "sparse", False) is True for module in ddp.modules()):
        raise ConfigError(
            "sparse gradients can't be compressed in every step; add --parallel.sync-every, or "
            "leave --gradients out"
        )
    group = ddp.process_group
    if isinstance(group, SealedGroup):
        timeout = group.default_timeout
    else:
        timeout = default_pg_timeout.total_seconds()
    state = compress_ddp(ddp, config.plan.gradients, deadline=timeout)
    forget_comm_hooks(ddp)
    assert state.forward_hook is not None
    state.forward_hook.remove()
    weighting = Weighting(config.parallel.weight_by_samples)
    model: Any = weakref.proxy(ddp)
    state.samples = 0
    state.weigh_samples = lambda _: weighting.compute_gradient_weight(
        state.averager.peers, counts_joined_ranks(model)
    )
    # The backward pass may be a part of a compiled function.
    vars(state)["take_bucket"] = torch.compiler.disable(state.take_bucket)
    return state, weighting
