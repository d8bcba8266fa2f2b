"""Rebuilds dataclasses from JSON by their annotations, the reverse of ``dataclasses.asdict``."""

from __future__ import annotations

import dataclasses
import functools
import types
import typing
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

T = TypeVar("T")

#: Evaluating annotations takes a millisecond, and some records are read many times a second.
get_field_types = functools.cache(typing.get_type_hints)


def parse_record(kind: type[T], values: Any) -> T:
    """Return a JSON object as the dataclass ``kind``. Keys that it has no field for are ignored.

    Raises:
        TypeError: A required field is missing, or a value is not of its field's type.
    """
    values = parse_value(dict[str, Any], values)
    hints = get_field_types(typing.cast(type, kind))
    return kind(**{name: parse_value(hints[name], values[name]) for name in hints.keys() & values})


def parse_value(kind: Any, value: Any) -> Any:
    """Return a JSON value as the annotation ``kind`` describes it. Raises TypeError."""
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if kind is Any or type(value) is kind or (kind is float and type(value) is int):
        return value
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        return parse_record(kind, value)
    if origin is types.UnionType:
        # Only the first alternative may be a record or a collection.
        return value if type(value) in arguments else parse_value(arguments[0], value)
    if origin in (dict, Mapping) and isinstance(value, dict):
        return {key: parse_value(arguments[1], item) for key, item in value.items()}
    if origin in (list, tuple, Sequence) and isinstance(value, list | tuple):
        items = [parse_value(arguments[0], item) for item in value]
        return tuple(items) if origin is tuple else items
    raise TypeError(f"expected {kind}, but found a {type(value).__name__}")
