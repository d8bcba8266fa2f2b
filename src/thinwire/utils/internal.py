"""Marks the members and arguments of exported classes that are not part of the public API."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Annotated, Any, TypeVar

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
