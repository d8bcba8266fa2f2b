"""The undocumented parts of PEFT that thinwire uses, most of its wrapper for adapted parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any


def has_swapped_features(wrapper: Any) -> bool:
    """Return whether PEFT has exchanged the input and output sizes of an adapted parameter."""
    return bool(getattr(wrapper, "_did_swap_in_out_features", False))


def replace_activation(wrapper: Any, activate: Callable[..., Any]) -> None:
    """Replace the context manager in which a wrapper adds its adapters to the parameter."""
    wrapper._activate_lora = activate


def deactivate(wrapper: Any) -> None:
    """Let a wrapper compute without its adapters."""
    vars(wrapper)["_active_adapter"] = []


def find_adapted_layers(model: Any) -> list[Any]:
    """Return the modules of a model that ``bypass_adapters`` can switch."""
    return [module for module in model.modules() if hasattr(module, "_disable_adapters")]


def bypass_adapters(layers: Iterable[Any], is_bypassed: bool) -> None:
    """Switch adapters off or on. PEFT's own switch would also clear their ``requires_grad``."""
    for layer in layers:
        vars(layer)["_disable_adapters"] = is_bypassed
