"""Shallow copies of a model that share its modules and lack some of them.

Only the ancestors of a changed module are copied, and none of their tensors. Every remaining module
keeps its name, so that the state dicts of a model's parts add up to its own.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Hashable, Mapping, Set
from typing import Any

from torch import Tensor, nn

from thinwire.utils._torch_internals import REGISTRIES, get_children, own_buffers, own_parameters


class HandOn(nn.Module):
    """Stands for a module that another stage has: returns the hidden states that it is given."""

    def forward(self, *inputs: Any, **named: Any) -> Any:
        embedded = named.get("inputs_embeds")
        return inputs[0] if embedded is None else embedded


def make_shell(module: nn.Module) -> nn.Module:
    """Return a shallow copy of ``module``, whose children can be removed independently."""
    new = module.__class__.__new__(module.__class__)
    new.__dict__.update(module.__dict__)
    for name in REGISTRIES:
        new.__dict__[name] = copy.copy(module.__dict__[name])
    return new


def describe_layers(module: nn.Module, setting_types: tuple[type, ...]) -> Hashable:
    """Return a key that modules share if they have the same layers, shapes and settings.

    A setting is an attribute of one of ``setting_types``, other than the block's number.
    """
    facts: list[Any] = []
    for layer in module.modules():
        facts.append(type(layer))
        for name, value in (vars(layer) | own_parameters(layer)).items():
            if isinstance(value, Tensor):
                facts.append((name, value.shape, value.dtype, value.requires_grad))
            elif isinstance(value, setting_types) and name != "layer_idx":
                facts.append((name, repr(value)))
    return tuple(facts)


def extend_class(layer: object, mixin: type) -> None:
    """Let the methods of ``mixin`` override those of one layer."""
    kind: type = type(layer)
    layer.__class__ = make_subclass(kind, mixin)


@functools.cache
def make_subclass(kind: type, mixin: type) -> type:
    """Return a class of the same name, in which the methods of ``mixin`` come first."""
    return type(kind.__name__, (mixin, kind), {"__module__": mixin.__module__})


def edit_copy(module: nn.Module, changes: Mapping[str, nn.Module | None]) -> nn.Module:
    """``module`` with other modules in the places that ``changes`` names, or none; a place that is
    empty stays so. Raises ValueError where there is no such place."""
    new = make_shell(module)
    inner: dict[str, dict[str, nn.Module | None]] = {}
    for name, change in changes.items():
        child, dot, rest = name.partition(".")
        if child not in get_children(module) and getattr(module, child, module) is None:
            continue
        if child not in get_children(module):
            names = ", ".join(get_children(module))
            raise ValueError(f"{type(module).__name__} has no module '{child}'; it has {names}")
        if get_children(module)[child] is None:
            continue
        if dot:
            inner.setdefault(child, {})[rest] = change
        elif change is None and isinstance(module, nn.ModuleList | nn.Sequential | nn.ModuleDict):
            del get_children(new)[child]
        else:
            get_children(new)[child] = change
    for child, below in inner.items():
        child_module = get_children(module)[child]
        assert child_module is not None
        get_children(new)[child] = edit_copy(child_module, below)
    return new


def keep_only(module: nn.Module, names: Set[str]) -> nn.Module:
    """``module`` with no other modules, parameters and buffers than those of the given names; the
    places in a list stay those that they were."""
    new = make_shell(module)
    for tensors in (own_parameters(new), own_buffers(new)):
        for name in tensors:
            if name not in names:
                tensors[name] = None
    for child, child_module in get_children(module).items():
        if child in names:
            continue
        below = {name.partition(".")[2] for name in names if name.startswith(f"{child}.")}
        if below and child_module is not None:
            get_children(new)[child] = keep_only(child_module, below)
        elif isinstance(module, nn.ModuleList):
            get_children(new)[child] = HandOn()
        else:
            del get_children(new)[child]
    return new
