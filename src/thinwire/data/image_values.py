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
#: which no valid text has. The source is empty if a column has the image.
PART_START = "\ud800"
PART = re.compile(f"{PART_START}([^\ud800\ud801]*)\ud801")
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
_SOURCE_PART_KEYS = (*_SOURCE_KEYS, "image_path", "value")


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


def convert_part(part: Any) -> Any:
    """Return a part of a message with an image as a part of text, and any other one as it is."""
    if not isinstance(part, Mapping):
        return part
    is_untyped = part.get("type") is None and part.get("image") and not part.get("text")
    if part.get("type") not in _PART_TYPES and not is_untyped:
        return part
    sources = list_sources(next(filter(None, map(part.get, _SOURCE_PART_KEYS)), None))
    text = "".join(map(write_part, sources or [""]))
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
