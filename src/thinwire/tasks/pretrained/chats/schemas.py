"""Reads and rewrites the JSON schemas of tools and answers, which may be malformed."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

_TYPE_NAMES = {
    str: "string",
    bool: "boolean",
    int: "number",
    float: "number",
    list: "array",
    dict: "object",
    type(None): "null",
}
#: Some templates write these values as Python does.
_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
_DEFINITIONS = ("$defs", "definitions")
_NULL = {"type": "null"}
#: References may lead to themselves, or double a schema at each level.
_MAX_CHOICES = 1000
_MAX_DEPTH = 8


def get_properties(schema: Any) -> Mapping[str, Any]:
    """Return the schemas of an object's properties."""
    properties = schema.get("properties") if isinstance(schema, dict) else None
    return properties if isinstance(properties, dict) else {}


def list_choices(schema: Any, root: Any) -> list[dict[str, Any]]:
    """Return the schemas of which a value may follow one, behind references into ``root``."""
    choices: list[dict[str, Any]] = []
    open_schemas = [schema]
    for _ in range(_MAX_CHOICES):
        if not open_schemas:
            break
        schema = open_schemas.pop(0)
        if not isinstance(schema, dict):
            choices.append({})
            continue
        unions = [schema[x] for x in ("anyOf", "oneOf", "allOf") if isinstance(schema.get(x), list)]
        if "$ref" in schema:
            open_schemas.append(_follow_reference(str(schema["$ref"]), root))
        elif unions and "type" not in schema:
            open_schemas += unions[0]
        else:
            choices.append(schema)
    return choices


def list_constants(choice: Mapping[str, Any]) -> list[Any]:
    """Return the only values that a schema allows, if it lists them."""
    if "const" in choice:
        return [choice["const"]]
    return choice["enum"] if isinstance(choice.get("enum"), list) else []


def find_types(choice: Mapping[str, Any]) -> set[str]:
    """Return the JSON types that one of ``list_choices`` allows. An integer is a number."""
    declared = choice.get("type") or [_TYPE_NAMES[type(x)] for x in list_constants(choice)]
    names = declared if isinstance(declared, list) else [declared]
    types = {str(name).replace("integer", "number") for name in names}
    if types and choice.get("nullable"):
        types.add("null")
    return types or {*_TYPE_NAMES.values()}


def restore_types(arguments: Mapping[str, str], parameters: Any) -> dict[str, Any]:
    """Return the values of arguments that were all written as texts."""
    restored = {}
    for key, text in arguments.items():
        choices = list_choices(get_properties(parameters).get(key), parameters)
        restored[key] = _restore_type(text, {name for x in choices for name in find_types(x)})
    return restored


def _restore_type(text: str, types: set[str]) -> Any:
    try:
        value = json.loads(_PYTHON_WORDS.get(text.strip(), text), parse_constant=int)  # No NaN.
    except (ValueError, RecursionError):
        return text
    if "string" not in types:
        return value
    # A template writes no blanks around any other value, and no quotes around a text.
    is_other = text == text.strip() and _TYPE_NAMES[type(value)] in types - {"string"}
    return value if is_other else text


def close_objects(schema: Any) -> Any:
    """Return a schema whose objects have only the properties that they name, unless it says more.

    A small model would go on inventing keys, and pydantic's schemas do not forbid that.
    """
    if "allOf" in json.dumps(schema):  # Each part would forbid the properties of the others.
        return schema
    return _close_objects(schema)


def _close_objects(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    if "properties" not in schema:
        return _map_members(schema, _close_objects)
    if schema.keys() & {"anyOf", "oneOf", "$ref"}:  # These may add properties.
        return schema
    closed = _map_members(schema, _close_objects)
    required = schema.get("required")
    is_named = not isinstance(required, list) or {*map(str, required)} <= {*get_properties(schema)}
    if is_named and get_properties(schema) and "minProperties" not in schema:
        closed.setdefault("additionalProperties", False)
    return closed


def inline_references(root: Any) -> Any:
    """Return a schema without references and optional types, for templates that read neither."""
    budget = _MAX_CHOICES

    def inline(schema: Any, path: tuple[str, ...]) -> Any:
        nonlocal budget
        if not isinstance(schema, dict):
            return schema
        schema = {name: x for name, x in schema.items() if name not in _DEFINITIONS}
        reference = str(schema.get("$ref"))
        target = _follow_reference(reference, root) if "$ref" in schema else None
        if isinstance(target, dict) and reference not in path and len(path) < _MAX_DEPTH and budget:
            budget -= 1
            del schema["$ref"]
            return inline(target | schema, (*path, reference))
        choices = schema.get("anyOf")
        if isinstance(choices, list) and choices[1:] == [_NULL] and isinstance(choices[0], dict):
            del schema["anyOf"]
            return inline(choices[0] | schema | {"nullable": True}, path)
        return _map_members(schema, lambda member: inline(member, path))

    return inline(root, ())


def copy_definitions(root: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a schema to which the references of its members lead."""
    return {name: root[name] for name in _DEFINITIONS if name in root}


def _map_members(schema: Mapping[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    converted = dict(schema)
    for name, value in schema.items():
        if name in ("properties", *_DEFINITIONS) and isinstance(value, dict):
            converted[name] = {key: convert(member) for key, member in value.items()}
        elif name in ("anyOf", "oneOf", "prefixItems") and isinstance(value, list):
            converted[name] = [*map(convert, value)]
        elif name in ("items", "additionalProperties"):
            converted[name] = convert(value)
    return converted


def _follow_reference(reference: str, root: Any) -> Any:
    target = root
    for name in reference.split("/")[1:]:
        target = target.get(name) if isinstance(target, dict) else None
    return target
