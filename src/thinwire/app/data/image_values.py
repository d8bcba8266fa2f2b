"""Recognises images in the cells of a table and in the parts of a message.

The source of an image is a text: a path, a URL, or the image itself in base64.
"""

from __future__ import annotations

import base64
import contextlib
import re
from collections.abc import Mapping
from typing import Any

TAG = "<image>"
#: While a row is read, a part stands in its message's text as its source between two surrogates,
#: which no valid text has.
PART_START = "\ud800"
PART = re.compile(f"{PART_START}([^\ud800\ud801]*)\ud801")
#: A part whose image is in a column has a null character instead, and perhaps its index there.
UNNAMED_PART = re.compile(f"{PART_START}\0([0-9]*)\ud801")
ENDING = r"\.(?i:png|jpe?g|jfif|webp|gif|bmp|tiff?|hei[cf]|avif|p[bgnp]m)"

_PATH = re.compile(rf"[^\n]{{1,4096}}{ENDING}(\?\S*)?")
_URL = re.compile(r"(?!file:)[a-z][a-z0-9]{1,9}://", re.IGNORECASE)
_SIGNATURE = re.compile(
    rb"\x89PNG|\xff\xd8\xff|GIF8|RIFF....WEBP|BM....\0{4}|II\*\0|MM\0\*|....ftyp(avif|hei|mif)",
    re.DOTALL,
)
_HEAD = 64  # characters or bytes by which an embedded image is recognised
_PART_TYPES = ("image", "image_url", "input_image")
#: The content goes first, since the path beside it in parquet is only a name.
_SOURCE_KEYS = ("bytes", "data", "base64", "image", "image_url", "source", "path", "url", "src")
_UNTYPED_KEYS = ("image", "inlineData", "inline_data")
_SOURCE_PART_KEYS = (*_SOURCE_KEYS, *_UNTYPED_KEYS, "image_path", "value", "content")


def is_url(source: str) -> bool:
    """Return whether a source is on a server."""
    return _URL.match(source) is not None


def is_embedded(source: str) -> bool:
    """Return whether a source is the image itself."""
    if source.startswith("data:image/"):
        return True
    with contextlib.suppress(ValueError):
        head = source[:_HEAD].rpartition(",")[2][:16]
        return _SIGNATURE.match(base64.urlsafe_b64decode(head)) is not None
    return False


def is_image(source: str) -> bool:
    """Return whether a source is an image by its content or by its ending."""
    return is_embedded(source) or _PATH.fullmatch(source) is not None


def list_sources(value: Any) -> list[str]:
    """Return the sources in a cell or a part, which may have one or a list."""
    sources = []
    rest = [value]
    while rest:
        match rest.pop():
            case str(text) if text.strip():
                sources.append(text.strip())
            case bytes(content) if content:
                sources.append("data:;base64," + base64.b64encode(content).decode())
            case list(items):
                rest += reversed(items)
            case dict(fields):
                rest.append(next(filter(None, map(fields.get, _SOURCE_KEYS)), None))
    return sources


def write_part(source: str) -> str:
    """Return the text that matches ``PART``."""
    return f"{PART_START}{source}\ud801"


def is_image_part(part: Any) -> bool:
    """Return whether a part of a message has an image, or stands for one."""
    if not isinstance(part, Mapping):
        return False
    if part.get("type") is not None:
        return part["type"] in _PART_TYPES
    has_others = any(value for key, value in part.items() if key not in ("text", *_UNTYPED_KEYS))
    return not has_others and any(map(is_image, list_sources([*map(part.get, _UNTYPED_KEYS)])))


def convert_part(part: Any) -> Any:
    """Return a part of a message with an image as a part of text, and any other one as it is."""
    match part:
        case {"type": "tool_result", "content": list(inner)}:
            return {**part, "content": [convert_part(x) if is_image_part(x) else x for x in inner]}
    if not is_image_part(part):
        return part
    sources = list_sources(next(filter(None, map(part.get, _SOURCE_PART_KEYS)), None))
    index = part.get("index")
    unnamed = f"\0{index}" if type(index) is int and index >= 0 else "\0"
    text = "".join(map(write_part, sources or [unnamed]))
    # Other keys stay, so that they are counted as left out.
    others = {key: x for key, x in part.items() if key not in (*_SOURCE_PART_KEYS, "index")}
    return others | {"type": "text", "text": text + str(part.get("text") or "")}


def abridge(value: Any, depth: int = 6) -> Any:
    """Return a row with only the beginning of each embedded image, so that it can be kept."""
    if isinstance(value, bytes) and _SIGNATURE.match(value):
        return value[:_HEAD]
    if isinstance(value, str) and len(value) > _HEAD and is_embedded(value):
        return value[:_HEAD]
    if isinstance(value, list) and depth:
        return [abridge(item, depth - 1) for item in value]
    if isinstance(value, dict) and depth:
        return {key: abridge(item, depth - 1) for key, item in value.items()}
    return value
