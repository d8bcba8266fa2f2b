"""Keeps the released names of arguments working, and marks what is not part of the public API."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Annotated, Any, TypeVar, cast

_Function = TypeVar("_Function", bound=Callable[..., Any])
_Value = TypeVar("_Value")

#: Marks an attribute or an argument of an exported class as internal, as in ``Internal[int]``.
Internal = Annotated[_Value, "internal"]


def internal(method: _Function) -> _Function:
    """Mark a method of an exported class as internal, so that it may change in any release."""
    vars(method)["is_internal"] = True
    return method


def is_internal(owner: type, name: str) -> bool:
    """Return whether a class, or one of its bases, marks the member ``name`` as internal."""
    for base in owner.__mro__:
        member = vars(base).get(name)
        # Properties, class methods and static methods wrap the function that has the mark.
        wrapped = (getattr(member, name, None) for name in ("fget", "func", "__func__"))
        function = next(filter(None, wrapped), member)
        annotation = inspect.get_annotations(base).get(name)
        if getattr(function, "is_internal", False) or has_internal_mark(annotation):
            return True
    return False


def has_internal_mark(annotation: object) -> bool:
    """Return whether an annotation, which is not evaluated in this package, uses ``Internal``."""
    return isinstance(annotation, str) and "Internal[" in annotation


def renamed(**current: str) -> Callable[[_Function], _Function]:
    """Let a function take keyword arguments by their earlier names too.

    Args:
        current: The current name of each argument, by its earlier name.
    """

    def decorate(function: _Function) -> _Function:
        @functools.wraps(function)
        def call(*args: Any, **named: Any) -> Any:
            earlier = {current[name]: named.pop(name) for name in current.keys() & named.keys()}
            return function(*args, **named, **earlier)

        vars(call)["renamed"] = current
        return cast(_Function, call)

    return decorate
