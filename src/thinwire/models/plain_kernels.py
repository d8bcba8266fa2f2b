"""Replaces the slow torch functions of recurrent layers, if a trial shows the same results.

A name only says which replacement to try, since another model or another release of transformers
may compute something else under it.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models.delta_rule import apply_delta_rule
from thinwire.models.loop_slices import UnbindOnce
from thinwire.utils._torch_internals import list_tensors
from thinwire.utils.console.words import describe_error

_LOG = logging.getLogger(__name__)
_TOLERANCE = 1e-4  # of a tensor's norm
_Function = Callable[..., Any]


def convolve(
    hidden_states: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    activation: str | None = None,
    dilation: int = 1,
    **kwargs: Any,
) -> Tensor:
    """Return the causal convolution of each channel of [rows, channels, positions].

    The channels of a position lie together in memory, before and after a recurrent layer's
    convolution. ``conv1d`` would transpose them twice in each pass, and ``conv2d`` does not.
    """
    from transformers.activations import ACT2FN

    channels, taps = weight.shape
    x = functional.pad(hidden_states.mT.to(weight.dtype), (0, 0, (taps - 1) * dilation, 0))
    x = x.unsqueeze(1).permute(0, 3, 1, 2)
    x = functional.conv2d(x, weight[:, None, None], bias, dilation=(1, dilation), groups=channels)
    x = x.permute(0, 2, 3, 1).squeeze(1)
    if activation is not None:
        x = ACT2FN[activation](x)
    return x.to(hidden_states.dtype).mT


def _call_delta_rule(function: _Function, draw: Callable[..., Tensor]) -> Any:
    # There are several chunks and a rest, and two heads share each key.
    query, key = draw(2, 2, 70, 2, 8)
    value = draw(2, 70, 4, 6)
    gates = {"g": -draw(2, 70, 4).abs() / 8, "beta": draw(2, 70, 4).sigmoid()}
    options = {"initial_state": draw(2, 4, 8, 6), "output_final_state": True}
    return (
        function(query, key / 4, value, **gates),
        function(query, key, value, **gates, **options, use_qk_l2norm_in_kernel=True),
    )


def _call_convolution(function: _Function, draw: Callable[..., Tensor]) -> Any:
    x = draw(2, 9, 6).mT
    return function(x, draw(6, 4)), function(x, draw(6, 4), draw(6), activation="silu")


#: For the name of a function in transformers, its replacement and the calls of their trial.
_REPLACEMENTS: dict[str, tuple[_Function, _Function]] = {
    "torch_chunk_gated_delta_rule": (apply_delta_rule, _call_delta_rule),
    "causal_conv1d_fn": (convolve, _call_convolution),
}
#: These keep their arithmetic, and only take the slices of their loops in a cheaper way.
_LOOPS = ("mamba_selective_scan", "chunk_kimi_delta_attention")
SLOW_FUNCTIONS = (*_REPLACEMENTS, *_LOOPS)


def choose_plain(original: _Function, device: torch.device, trains: bool) -> _Function:
    """Return the function that computes a torch function of transformers fastest on a device."""
    if original.__name__ in _LOOPS and trains and not torch.compiler.is_compiling():
        return functools.partial(_run_loop, original)
    replacement, _ = _REPLACEMENTS.get(original.__name__, (original, None))
    # We have timed the convolution only on a CPU.
    if replacement is original or (replacement is convolve and device.type != "cpu"):
        return original
    return replacement if _is_replaceable(original, trains) else original


def _run_loop(original: _Function, *args: Any, **kwargs: Any) -> Any:
    with UnbindOnce():
        return original(*args, **kwargs)


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _is_replaceable(original: _Function, trains: bool) -> bool:
    return _run_trial(original, trains)


@functools.cache
def _run_trial(original: _Function, trains: bool) -> bool:
    """Compare on the CPU. Only training runs backward, after which a process may not fork."""
    try:
        # A new thread is free of the caller's autocast, checkpointing, tracing and counting.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(_compare, original, trains).result()
    except Exception as error:  # noqa: BLE001  An unknown function can raise anything.
        name = f"{original.__module__}.{original.__name__}"
        _LOG.warning("note: the slow %s is not replaced (%s)", name, describe_error(error))
        return False
    return True


def _compare(original: _Function, trains: bool) -> None:
    """Raise an error unless a function's replacement has its arguments, results and gradients."""
    replacement, call = _REPLACEMENTS[original.__name__]
    known = inspect.signature(replacement).parameters
    if unknown := [name for name in inspect.signature(original).parameters if name not in known]:
        raise ValueError(f"it has the unknown argument {unknown[0]}")

    def compute(function: _Function) -> list[Tensor]:
        generator = torch.Generator().manual_seed(0)
        inputs = []

        def draw(*shape: int) -> Tensor:
            x = torch.randn(shape, generator=generator, dtype=torch.float32, requires_grad=trains)
            inputs.append(x)
            return x

        outputs = list_tensors(call(function, draw))
        if trains:
            outputs += torch.autograd.grad([y.sin().sum() for y in outputs], inputs)
        return outputs

    for x, expected in zip(compute(replacement), compute(original), strict=True):
        if x.shape != expected.shape or not (x - expected).norm() <= _TOLERANCE * expected.norm():
            raise ValueError("it gives other results than thinwire's")
