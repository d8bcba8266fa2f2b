"""Replaces functions of libraries in the process of a script, which can't be changed itself."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch


def patch(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Permanently replace a function or method by ``wrapper``, which gets the original first."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call_wrapper(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, call_wrapper)


def skip_when_compiling(wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper for ``patch`` that calls just the original under ``torch.compile``."""
    untraced = torch.compiler.disable(wrapper)

    def call_unless_compiling(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        return untraced(original, *args, **kwargs)

    return call_unless_compiling
