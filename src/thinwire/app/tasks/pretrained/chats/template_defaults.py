"""Gives the arguments of a chat template new defaults, by a few lines at its beginning.

The first line records the defaults as JSON, so that the template alone says how a model was
trained. A chat program can still pass other values.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

_TITLE = "The defaults with which this model was trained:"
_HEADER = re.compile(
    rf"\{{#- {_TITLE} (\{{.*\}}) #\}}\n(?:\{{%- if \w+ is not defined or .* endif %\}}\n)+"
)

#: One template, or several by name.
Template = str | dict[str, str]


def add_defaults(template: Template, arguments: Mapping[str, Any]) -> Template:
    """Return a template that takes these ``arguments`` unless it is given others."""
    if isinstance(template, dict):
        return {name: _add_header(text, arguments) for name, text in template.items()}
    return _add_header(template, arguments)


def remove_defaults(template: Template) -> Template:
    """Return a template as it was before ``add_defaults``."""
    if isinstance(template, dict):
        return {name: _remove_header(text) for name, text in template.items()}
    return _remove_header(template)


def read_defaults(template: Template | None) -> dict[str, Any]:
    """Return the arguments that ``add_defaults`` has given to a template."""
    if isinstance(template, dict):
        template = next(iter(template.values()), None)
    header = _HEADER.match(template or "")
    try:
        return dict(json.loads(header[1])) if header else {}
    except (ValueError, RecursionError):  # Somebody has edited the remark.
        return {}


def _add_header(template: str, arguments: Mapping[str, Any]) -> str:
    defaults = read_defaults(template) | dict(arguments)
    if not defaults:
        return template
    record = json.dumps(defaults).replace("#", r"\u0023")  # which could end the remark
    lines = [f"{{#- {_TITLE} {record} #}}"]
    for name, value in defaults.items():
        condition = f"{name} is not defined or {name} is none"
        lines.append(
            f"{{%- if {condition} %}}{{%- set {name} = {_to_jinja(value)} %}}{{%- endif %}}"
        )
    # Chat templates are rendered with trim_blocks, so these line breaks are not written.
    return "\n".join([*lines, _remove_header(template)])


def _remove_header(template: str) -> str:
    header = _HEADER.match(template)
    return template[header.end() :] if header else template


def _to_jinja(value: Any) -> str:
    """Return a JSON value as a literal of Jinja."""
    if isinstance(value, dict):
        items = (f"{_to_jinja(key)}: {_to_jinja(item)}" for key, item in value.items())
        return f"{{{', '.join(items)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_to_jinja, value))}]"
    return "none" if value is None else json.dumps(value, ensure_ascii=False)
