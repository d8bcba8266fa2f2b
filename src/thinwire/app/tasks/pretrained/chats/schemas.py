"""Reads and rewrites the JSON schemas of tools and answers, which may be malformed."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

Schema = dict[str, Any]

_TYPE_NAMES = {
    str: "string",
    bool: "boolean",
    int: "integer",
    float: "number",
    list: "array",
    dict: "object",
    type(None): "null",
}
#: Some templates write these values as Python does.
_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}
_DEFINITIONS = ("$defs", "definitions")
_NULL = {"type": "null"}
#: llguidance enforces these. By the standard, any other format is only a remark.
_FORMATS = (
    *("date-time", "time", "date", "duration", "email"),
    *("hostname", "ipv4", "ipv6", "uuid", "uri"),
)
_LOOKAROUND = re.compile(r"\(\?<?[=!]")
#: References may lead to themselves, or double a schema at each level.
_MAX_GROWTH = 32  # times the size of a schema, once its references are written out
_MAX_STEPS = 1000
_MAX_DEPTH = 8


def get_properties(schema: Any) -> Mapping[str, Any]:
    """Return the schemas of an object's properties."""
    properties = schema.get("properties") if isinstance(schema, dict) else None
    return properties if isinstance(properties, dict) else {}


def list_required(schema: Schema) -> list[str]:
    """Return the names of the properties that an object must have."""
    required = schema.get("required")
    return [*map(str, required)] if isinstance(required, list) else []


def list_choices(schema: Any, root: Any) -> list[Schema]:
    """Return the schemas of which a value may follow one, behind references into ``root``."""
    choices: list[Schema] = []
    open_schemas = [schema]
    for _ in range(_MAX_STEPS):
        if not open_schemas:
            break
        schema = open_schemas.pop(0)
        rest = dict(schema) if isinstance(schema, dict) else {}
        if "$ref" in rest:
            open_schemas.append(_merge([{"$ref": rest.pop("$ref")}, rest], root))
        elif isinstance(rest.get("allOf"), list):
            open_schemas.append(_merge([*rest.pop("allOf"), rest], root))
        elif isinstance(union := rest.pop("anyOf", rest.pop("oneOf", None)), list):
            open_schemas += [_merge([rest, member], root) for member in union]
        else:
            choices.append(rest)
    return choices or [{}]


def _merge(parts: list[Any], root: Any) -> Schema:
    """Return about the schema that a value follows if it follows all parts."""
    merged: Schema = {}
    for part in parts:
        rest = dict(part) if isinstance(part, dict) else {}
        target = _follow_reference(str(rest.pop("$ref")), root) if "$ref" in rest else {}
        for more in target, rest:
            properties = {**get_properties(merged), **get_properties(more)}
            required = [*dict.fromkeys(list_required(merged) + list_required(more))]
            merged |= more
            if properties:
                merged |= {"properties": properties, "required": required}
    return merged


def _follow_reference(reference: str, root: Any) -> Schema:
    target = root
    for name in reference.split("/")[1:]:
        target = target.get(name) if isinstance(target, dict) else None
    return target if isinstance(target, dict) else {}


def list_constants(choice: Schema) -> list[Any]:
    """Return the only values that a schema allows, if it lists them."""
    if "const" in choice:
        return [choice["const"]]
    return choice["enum"] if isinstance(choice.get("enum"), list) else []


def find_types(choice: Schema) -> set[str]:
    """Return the JSON types that one of ``list_choices`` allows."""
    declared = choice.get("type") or [_TYPE_NAMES[type(x)] for x in list_constants(choice)]
    types = {*map(str, declared if isinstance(declared, list) else [declared])}
    if "number" in types:
        types.add("integer")
    if types and choice.get("nullable"):
        types.add("null")
    return types or {*_TYPE_NAMES.values()}


def list_python_words(types: set[str]) -> list[str]:
    """Return the words with which some templates write values of these types."""
    return [word for word, x in _PYTHON_WORDS.items() if _TYPE_NAMES[type(json.loads(x))] in types]


def restore_types(arguments: Mapping[str, str], parameters: Any) -> dict[str, Any]:
    """Return the values of arguments that were all written as texts."""
    objects = [*map(get_properties, list_choices(parameters, parameters))]
    restored = {}
    for key, text in arguments.items():
        members = [properties[key] for properties in objects if key in properties]
        choices = list_choices({"anyOf": members}, parameters)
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


def detach(member: Schema, root: Schema) -> Schema:
    """Return a member of ``root`` as a schema of its own, whose references still lead there."""
    if '"$ref"' not in json.dumps(member):
        return member
    text = json.dumps(member | {"$defs": {"root": root}})
    detached: Schema = json.loads(text.replace('"$ref": "#', '"$ref": "#/$defs/root'))
    return detached


def prepare_for_grammar(root: Schema, is_lenient: bool) -> Schema:
    """Return a schema without the keywords that llguidance refuses although they limit nothing.

    Its objects have only the properties that they name, unless it says more. A small model would
    go on inventing keys, and pydantic's schemas do not forbid that. If ``is_lenient``, the patterns
    that llguidance can't follow are left out too.
    """
    has_parts = '"allOf":' in json.dumps(root)  # Each would forbid the properties of the others.

    def prepare(schema: Any, may_close: bool) -> Any:
        if not isinstance(schema, dict):
            return schema
        names = get_properties(schema).keys()
        if names and schema.keys() & {"anyOf", "oneOf", "$ref"}:  # These may add properties.
            may_close = False
        schema = _map_members(schema, lambda member: prepare(member, may_close))
        if may_close and names >= {*list_required(schema)} and names:
            schema.setdefault("additionalProperties", "minProperties" in schema)
        if schema.get("format") not in _FORMATS:
            schema.pop("format", None)
        if schema.pop("discriminator", None) and "oneOf" in schema:  # Its choices can't overlap.
            schema["anyOf"] = schema.pop("oneOf")
        if schema.get("propertyNames") == {"type": "string"}:
            del schema["propertyNames"]
        if isinstance(schema.get("anyOf"), list):  # zod writes so that a value may be missing.
            schema["anyOf"] = [member for member in schema["anyOf"] if member != {"not": {}}]
        if is_lenient and _LOOKAROUND.search(str(schema.get("pattern"))):
            del schema["pattern"]
        return schema

    prepared: Schema = prepare(root, may_close=not has_parts)
    return prepared


def prepare_for_template(root: Schema) -> Any:
    """Return a schema for a template that writes it in words of its own.

    Such a template follows no references, knows no unions with null, and may fail on a default that
    is no string.
    """
    # A short schema may refer to a long definition thousands of times.
    budget = _MAX_GROWTH * len(str(root))

    def prepare(schema: Any, path: tuple[str, ...]) -> Any:
        nonlocal budget
        if not isinstance(schema, dict):
            return schema
        schema = {name: x for name, x in schema.items() if name not in _DEFINITIONS}
        reference = str(schema.get("$ref", ""))
        if reference and reference not in path and len(path) < _MAX_DEPTH and budget > 0:
            merged = _merge([schema], root)
            budget -= len(str(merged))
            return prepare(merged, (*path, reference))
        choices = schema.get("anyOf")
        if isinstance(choices, list) and choices[1:] == [_NULL] and isinstance(choices[0], dict):
            del schema["anyOf"]
            return prepare(choices[0] | schema | {"nullable": True}, path)
        if schema.keys() & {"enum", "oneOf"} and not isinstance(schema.get("default", ""), str):
            schema["default"] = json.dumps(schema["default"])
        return _map_members(schema, lambda member: prepare(member, path))

    return prepare(root, ())


def _map_members(schema: Schema, convert: Callable[[Any], Any]) -> Schema:
    converted = dict(schema)
    for name, value in schema.items():
        if name in ("properties", *_DEFINITIONS) and isinstance(value, dict):
            converted[name] = {key: convert(member) for key, member in value.items()}
        elif name in ("anyOf", "oneOf", "allOf", "prefixItems") and isinstance(value, list):
            converted[name] = [*map(convert, value)]
        elif name in ("items", "additionalProperties"):
            converted[name] = convert(value)
    return converted
