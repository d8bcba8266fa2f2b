"""The CUDA kernels of other packages, which transformers calls in linear attention and Mamba.

transformers takes any kernel that can be imported. Such a kernel may still fail, for lack of a
compiler or of support for a card or a dtype, so each is tried before it is used.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import platform
import sys
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import OptionalKernel, find_optional_kernel
from thinwire.models.activation_checkpointing import hide_from_checkpointing
from thinwire.models.plain_kernels import SLOW_FUNCTIONS, choose_plain
from thinwire.native.triton_use import start_triton
from thinwire.utils import devices
from thinwire.utils._torch_internals import list_tensors, tree_map_only
from thinwire.utils.console import status_line
from thinwire.utils.console.words import describe_error

_LOG = logging.getLogger(__name__)
_NEED_NVCC = ("causal-conv1d", "mamba-ssm")  # pip builds these from their source.
_CONVOLUTION = "causal-conv1d"  # It saves little, since torch has a kernel for that too.
_TEXT_BOUNDS = ("cu_seqlens", "seq_idx")  # With these, a kernel keeps a row's texts apart.
_TRIED_POSITIONS = 256  # These are several chunks of any kernel.
_COMPILING_S = 4 * 3600.0  # A trial counts as progress for so long.
#: The packages whose failure this process has reported.
_failed: set[str] = set()


class _TriedKernel:
    """Calls a kernel for each kind of arguments that has passed a trial, and else plain torch."""

    def __init__(self, function: Callable[..., Any], kernel: OptionalKernel) -> None:
        self.kernel = kernel
        self._function = torch.compiler.disable(function)
        self._works: dict[Hashable, bool] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        tensors = list_tensors((args, kwargs))
        trains = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
        if self.kernel.is_installed and self._can_run(args, kwargs, trains):
            return self._function(*args, **kwargs)
        if any(kwargs.get(name) is not None for name in _TEXT_BOUNDS):
            return self._function(*args, **kwargs)  # transformers knows whether to refuse these.
        return choose_plain(self.kernel.fallback, tensors[0].device, trains)(*args, **kwargs)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _can_run(self, args: Any, kwargs: Any, trains: bool) -> bool:
        tensors = list_tensors((args, kwargs))
        device = tensors[0].device
        kind = device, trains, *(x.dtype for x in tensors)
        if kind not in self._works:
            is_accelerator = device.type not in ("cpu", "meta")
            self._works[kind] = is_accelerator and self._passes_trial(args, kwargs, device)
        return self._works[kind]

    def _passes_trial(self, args: Any, kwargs: Any, device: torch.device) -> bool:
        package = self.kernel.distribution
        activity = f"compiling the kernels of {package}, which takes minutes the first time"
        try:
            # The warnings of a compiler are meant for the authors of the kernel.
            with (
                status_line.doing(activity, _COMPILING_S),
                warnings.catch_warnings(action="ignore"),
            ):
                if package != _CONVOLUTION and sys.modules.get("triton"):  # The others use it.
                    start_triton()
                _run_on_copies(self._function, args, kwargs)
                devices.synchronize(device)
        except torch.OutOfMemoryError:
            raise  # Plain torch would need even more.
        except Exception as error:  # noqa: BLE001  A compiler or a kernel can raise anything.
            if package not in _failed:
                _LOG.warning(
                    "note: a kernel of %s fails on %s (%s), so slower plain torch replaces it",
                    package,
                    device,
                    describe_error(error),
                )
            _failed.add(package)
            return False
        return True


def _run_on_copies(function: Callable[..., Any], args: Any, kwargs: Any) -> None:
    """Run a function forward, and backward if it has gradients. It may change its arguments."""
    args, kwargs = tree_map_only(
        Tensor, lambda x: x.detach().requires_grad_(x.requires_grad).clone(), (args, kwargs)
    )
    with hide_from_checkpointing():
        outputs = [y for y in list_tensors(function(*args, **kwargs)) if y.requires_grad]
    if outputs:
        with torch.autocast(outputs[0].device.type, enabled=False):
            torch.autograd.backward(outputs, [*map(torch.ones_like, outputs)])


def guard_kernels(model: nn.Module) -> None:
    """Let the kernels of a model's classes pass a trial first, in this whole process.

    These are the installed ones, and our own replacements for slow functions in plain torch.
    """
    for source, name, kernel in _find_kernels(model):
        function = getattr(source, name)
        has_choice = kernel.is_installed or kernel.fallback.__name__ in SLOW_FUNCTIONS
        if has_choice and not isinstance(function, _TriedKernel):
            setattr(source, name, _TriedKernel(function, kernel))


def compile_kernels(stages: Iterable[Any], trains: bool, generates: bool = True) -> None:
    """Call the kernels of some stages, so that they are compiled and tried now and not in a step.

    No weight, gradient or random number changes.
    """
    for stage in stages:
        if not any(kernel.is_installed for _, _, kernel in _find_kernels(stage)):
            continue
        layer, convolution = next(_find_recurrent_layers(stage))
        like = convolution.weight
        if like.is_cpu:
            continue
        width = stage.model_config.get_text_config().hidden_size
        x = like.new_zeros(1, _TRIED_POSITIONS, width, requires_grad=True)
        states = devices.generator_states(like.device)
        for with_gradients in dict.fromkeys((trains, False)):
            # A layer that needs further arguments tries its kernels at its first real call.
            with (
                torch.set_grad_enabled(with_gradients),
                stage.autocast(),
                contextlib.suppress(TypeError),
            ):
                layer(x)
        devices.set_generator_states(states, like.device)
        if generates:
            with contextlib.suppress(ValueError):  # The stage can't generate.
                stage.new_cache()  # The trial of the cache generates a few tokens.


def describe_kernels(model: nn.Module) -> str | None:
    """Return a line on whether a model has its kernels on CUDA.

    It is None if the model needs none, or if a note has said that they fail.
    """
    kernels = [kernel for _, _, kernel in _find_kernels(model)]
    installed = sorted({kernel.distribution for kernel in kernels if kernel.is_installed})
    missing = sorted({x.distribution for x in kernels if not x.is_installed} - {_CONVOLUTION})
    if not missing:
        if not installed or _failed.intersection(installed):
            return None
        return f"kernels: the recurrent layers use {' and '.join(installed)}"
    line = f"kernels: without {' and '.join(missing)}, the recurrent layers are slower"
    if platform.system() != "Linux":
        return f"{line}; these kernels need Linux"
    if any(package in _NEED_NVCC for package in missing):
        return f"{line}; with CUDA's nvcc: pip install --no-build-isolation {' '.join(missing)}"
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


def _find_recurrent_layers(model: nn.Module) -> Iterator[tuple[nn.Module, nn.Conv1d]]:
    """Yield each layer that may call such kernels, with the short convolution that marks it."""
    for layer in model.modules():
        for part in layer.children():
            if isinstance(part, nn.Conv1d):
                yield layer, part


def _find_kernels(model: nn.Module) -> Iterator[tuple[ModuleType, str, OptionalKernel]]:
    """Yield the optional kernels in the source files of a model's recurrent layers, by name."""
    # A model may have attention alone although its file has kernels.
    names = {type(layer).__module__ for layer, _ in _find_recurrent_layers(model)}
    for source in map(sys.modules.__getitem__, names):
        for name, function in list(vars(source).items()):
            is_guarded = isinstance(function, _TriedKernel)
            kernel = function.kernel if is_guarded else find_optional_kernel(function)
            if kernel is not None:
                yield source, name, kernel
