"""Replaces the slow torch functions of recurrent layers, if a trial shows the same results.

A name only says which replacement to try, since another model or another release of transformers
may compute something else under it.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models.delta_rule import apply_delta_rule
from thinwire.models.kernel_trial import Draw, find_fault
from thinwire.models.loop_slices import UnbindOnce

_LOG = logging.getLogger(__name__)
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


def _draw_delta_rule(draw: Draw) -> dict[str, Tensor]:
    # There are several chunks and a rest, and two heads share each key.
    return {
        "query": draw(2, 70, 2, 8),
        "key": draw(2, 70, 2, 8) / 4,
        "value": draw(2, 70, 4, 6),
        "g": -draw(2, 70, 4).abs() / 8,
        "beta": draw(2, 70, 4).sigmoid(),
        "state": draw(2, 4, 8, 6),
    }


def _call_delta_rule(
    function: _Function, query: Tensor, key: Tensor, value: Tensor, state: Tensor, **gates: Tensor
) -> Any:
    options = {"initial_state": state, "output_final_state": True}
    return (
        function(query, key, value, **gates),
        function(query, key, value, **gates, **options, use_qk_l2norm_in_kernel=True),
    )


def _draw_convolution(draw: Draw) -> dict[str, Tensor]:
    return {"x": draw(2, 9, 6).mT, "weight": draw(6, 4), "bias": draw(6)}


def _call_convolution(function: _Function, x: Tensor, weight: Tensor, bias: Tensor) -> Any:
    return function(x, weight), function(x, weight, bias, activation="silu")


#: For a function's name in transformers, its replacement, and the inputs and calls of their trial.
_REPLACEMENTS: dict[str, tuple[_Function, _Function, _Function]] = {
    "torch_chunk_gated_delta_rule": (apply_delta_rule, _draw_delta_rule, _call_delta_rule),
    "causal_conv1d_fn": (convolve, _draw_convolution, _call_convolution),
}
#: These keep their arithmetic, and only take the slices of their loops in a cheaper way.
_LOOPS = ("mamba_selective_scan", "chunk_kimi_delta_attention")
SLOW_FUNCTIONS = (*_REPLACEMENTS, *_LOOPS)


def choose_plain(original: _Function, device: torch.device, trains: bool) -> _Function:
    """Return the function that computes a torch function of transformers fastest on a device."""
    if original.__name__ in _LOOPS and trains and not torch.compiler.is_compiling():
        return functools.partial(_run_loop, original)
    replacement, *_ = _REPLACEMENTS.get(original.__name__, (original,))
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
    """Compare a function with its replacement, in arguments and on the CPU in values."""
    replacement, draw_inputs, call = _REPLACEMENTS[original.__name__]
    known = inspect.signature(replacement).parameters
    unknown = [name for name in inspect.signature(original).parameters if name not in known]
    fault: str | None
    if unknown:
        fault = f"it lacks the argument {unknown[0]}"
    else:
        ours = functools.partial(call, replacement)
        theirs = functools.partial(call, original)
        fault = find_fault(ours, theirs, draw_inputs, torch.device("cpu"), trains)
    if fault is not None:
        name = f"{original.__module__}.{original.__name__}"
        _LOG.warning("note: the slow %s is not replaced by thinwire's function (%s)", name, fault)
    return fault is None
