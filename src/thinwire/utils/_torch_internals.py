"""The undocumented parts of torch that thinwire uses.

A release of torch that changes one of them needs a change only here. Those of the pipeline
schedules are in ``pipeline/torch_internals.py``, and those of FSDP2 in
``data_parallel/fsdp_internals.py``.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd
from torch.nn.modules.instancenorm import _InstanceNorm
from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
from torch.utils._python_dispatch import is_traceable_wrapper_subclass as _is_wrapper
from torch.utils._pytree import tree_flatten as tree_flatten
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map as tree_map
from torch.utils._pytree import tree_map_only as tree_map_only
from torch.utils._pytree import tree_unflatten as tree_unflatten

# These are the base classes of the layers for one, two and three dimensions.
BatchNorm = _BatchNorm
Dropout = _DropoutNd
InstanceNorm = _InstanceNorm

is_wrapper_subclass = _is_wrapper
preserving_versions = _unsafe_preserve_version_counter
as_plain_tensors = torch._C.DisableTorchFunctionSubclass
copy_each = torch._foreach_copy_
#: Unlike ``rms_norm``, it keeps its dtype under autocast. Its first result is the output.
fused_rms_norm = torch._fused_rms_norm

CPU_ATTENTION = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default
CPU_ATTENTION_BACKWARD = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward.default
#: The function of ``distributed_c10d`` through which every process group is created.
NEW_GROUP = "_new_process_group_helper"
#: The attributes in which a module registers its children, parameters and buffers.
REGISTRIES = ("_modules", "_parameters", "_buffers", "_non_persistent_buffers_set")


def list_tensors(values: Any) -> list[Tensor]:
    """Return the tensors in nested tuples, lists and dictionaries."""
    return [x for x in tree_leaves(values) if isinstance(x, Tensor)]


def get_children(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the module's own registry of children, with empty places and repeated modules."""
    return module._modules


def own_parameters(module: nn.Module) -> dict[str, Any]:
    """Return the module's own registry of parameters, which accepts any tensor."""
    return module._parameters


def own_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the module's own registry of buffers."""
    return module._buffers


def forward_hooks(module: nn.Module) -> Iterable[Any]:
    """Return the functions that run after the module's forward pass."""
    return module._forward_hooks.values()


def has_forward_hooks(module: nn.Module) -> bool:
    """Return whether any hook runs before or after the module's ``forward``."""
    return bool(module._forward_hooks or module._forward_pre_hooks)


def forget_forward_hooks(module: nn.Module) -> None:
    """Remove the forward hooks of a shallow copy, without changing those of its original."""
    module._forward_hooks = OrderedDict()


def get_view_base(x: Tensor) -> Tensor | None:
    """Return the tensor of which ``x`` is a view, or None if it is no view."""
    return x._base


def get_version(x: Tensor) -> int:
    """Return how often ``x`` has been changed in place."""
    return x._version


def unwrap_compiled(module: Any) -> Any:
    """Return the module that ``torch.compile`` has wrapped, or ``module`` itself."""
    return getattr(module, "_orig_mod", module)


@contextlib.contextmanager
def hide_from_ddp(model: Any, names: Iterable[str]) -> Iterator[None]:
    """Keep a DDP that is made in this block from broadcasting and reducing these parameters."""
    ignored = getattr(model, "_ddp_params_and_buffers_to_ignore", ())
    model._ddp_params_and_buffers_to_ignore = [*ignored, *names]
    try:
        yield
    finally:
        model._ddp_params_and_buffers_to_ignore = ignored


def forget_comm_hooks(ddp: nn.Module) -> None:
    """Empty DDP's list of communication hooks; its reducer keeps the one that is registered."""
    getattr(ddp, "_comm_hooks", []).clear()


def has_comm_hook(ddp: nn.Module) -> bool:
    """Return whether a communication hook has been registered, and not forgotten."""
    return bool(getattr(ddp, "_comm_hooks", ()))


def counts_joined_ranks(ddp: nn.Module) -> bool:
    """Return whether DDP divides by all ranks, also by those that have run out of data."""
    return bool(getattr(ddp, "_divide_by_initial_world_size", True))


def inner_schedulers(scheduler: Any) -> Iterable[Any]:
    """Return the learning rate schedulers that a chained or a sequential one steps."""
    return getattr(scheduler, "_schedulers", ())


def set_allocator_settings(settings: str) -> None:
    """Configure the allocator of accelerators, which may have read its environment already."""
    torch._C._accelerator_setAllocatorSettings(settings)


def skip_flight_recorder(backend: str) -> None:
    """Keep torch 2.16 and newer from attaching their flight recorder to the groups of a backend.

    The recorder fails on a group that is written in Python. The environment variable that turns it
    off would not do, since scripts set that themselves.
    """
    c10d = torch.distributed.distributed_c10d
    getattr(c10d, "_FR_SELF_RECORDING_BACKENDS", set[str]()).add(backend)


def has_fast_cpu_products(dtype: torch.dtype) -> bool:
    """Return whether oneDNN multiplies matrices of bfloat16 or float16 on this CPU."""
    if not torch.backends.mkldnn.is_available():
        return False
    if dtype == torch.bfloat16:
        return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())
    return bool(torch.ops.mkldnn._is_mkldnn_fp16_supported())


def turn_off_precompiled_kernels() -> None:
    """Switch off the Triton kernels that torch includes from 2.16 on, for H100 and B200."""
    with contextlib.suppress(AttributeError):  # an earlier release
        torch._native.set_aot_enabled(False)  # type: ignore[attr-defined]


def is_in_backward() -> bool:
    """Return whether this thread is inside a backward pass, as when activations are recomputed."""
    return bool(torch._C._current_graph_task_id() != -1)


def get_group_timeout(group: Any) -> float:
    """Return the timeout in seconds of a process group (None: the default one), or else torch's."""
    group = group or torch.distributed.group.WORLD
    if hasattr(group, "default_timeout"):  # It is our encrypted backend.
        return float(group.default_timeout)
    try:
        timeout = group._get_backend(group._device_types[0]).options._timeout
    except (AttributeError, IndexError, RuntimeError):
        timeout = torch.distributed.constants.default_pg_timeout
    return float(timeout.total_seconds())
