"""Reads the types of a tool's arguments from its JSON schema, which may be malformed."""

from __future__ import annotations

import json
from collections.abc import Mapping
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
_MAX_CHOICES = 1000  # A reference may lead to itself.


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


def _follow_reference(reference: str, root: Any) -> Any:
    target = root
    for name in reference.split("/")[1:]:
        target = target.get(name) if isinstance(target, dict) else None
    return target
