"""Restores the JSON values that a table had before it was stored with Arrow's types.

Arrow gives all values at one place of a column the same type. It fills the keys that an object
lacks with null, widens integers that stand beside fractions, and turns dates into timestamps. Where
values differ too much for that, the datasets library stores each as a text of Arrow's JSON type.

Some details are not in the file, and are read as follows:

* Outside of the JSON type, keys have the order of the schema. A null stays only if its key never
  has another value, and its object has no other null.
* A whole number among floats is 2. It is 2.0 if no fraction is found at that place.
* A timestamp is spelled 2031-05-01T09:30:00, or 2031-05-01 at midnight.
* In the JSON type, a text that is valid JSON is decoded, unless it is a content or an answer that
  is a number or has blanks between its values. datasets has rounded fractions to ten digits.
"""

from __future__ import annotations

import dataclasses
import datetime
import json
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pyarrow
from pyarrow import compute, types

from thinwire.app.data import column_names, conversations, message_parts
from thinwire.app.data.column_names import fold_name

Decoder = Callable[[Any], Any]
#: A column, and the keys that lead to a value inside of it. Lists on the way have no key.
_Path = tuple[str, ...]

_TEXT_COLUMNS = column_names.CONTENTS | column_names.ANSWERS | column_names.FURTHER
_SEARCHED_ROWS = 100_000  # for a fraction; a preview has to wait for the search
_STRING = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"')


def make_decoders(schema: Any, batches: Iterable[Any]) -> dict[str, Decoder]:
    """Return a function for each column whose values need restoring. None is not passed to it.

    Args:
        schema: The schema of the table.
        batches: Its batches, which are only read if objects or texts have floats.
    """
    is_of_datasets = b"huggingface" in (schema.metadata or {})
    builder = _Builder(is_of_datasets, _find_whole_floats(schema, batches))
    decoders = {
        field.name: builder.build(field, (field.name,), _is_text_column(field.name))
        for field in schema
    }
    return {name: decoder for name, decoder in decoders.items() if decoder is not None}


@dataclasses.dataclass(frozen=True)
class _Builder:
    """Builds decoders from types, so that a value is only visited where something may change.

    Attributes:
        is_of_datasets: Whether the datasets library has written the file.
        whole_floats: The places whose floats were not widened from integers.
    """

    is_of_datasets: bool
    whole_floats: set[_Path]

    def build(self, field: Any, path: _Path, is_content: bool = False) -> Decoder | None:
        """Return the decoder of a field; None if its values stay as they are.

        ``is_content`` says that the field is usually a text, as an answer is.
        """
        kind = field.type
        if _is_json(field):
            return _decode_content if self.is_of_datasets and is_content else _decode_json
        if types.is_struct(kind):
            return self._build_for_struct(kind, path)
        if types.is_map(kind):
            decode = self.build(kind.item_field, path) or (lambda value: value)
            return lambda pairs: {str(k): None if v is None else decode(v) for k, v in pairs}
        if _is_list(kind):
            decode_item = self.build(kind.value_field, path)
            if decode_item is None:
                return None
            return lambda items: [None if x is None else decode_item(x) for x in items]
        if not _may_be_written(path):
            return None
        if types.is_float64(kind) and path not in self.whole_floats:
            return _narrow_float
        return _format_time if types.is_timestamp(kind) or types.is_date(kind) else None

    def _build_for_struct(self, kind: Any, path: _Path) -> Decoder:
        has_speaker = any(field.name in conversations.SPEAKERS for field in kind)
        is_message = has_speaker and not any(key in message_parts.ARGUMENT_KEYS for key in path)
        content_keys = conversations.SAID if is_message else ()
        built = {
            field.name: self.build(field, (*path, field.name), field.name in content_keys)
            for field in kind
        }
        decoders = [(name, decode) for name, decode in built.items() if decode is not None]
        # Arrow only makes a field of this type for a null that was really written.
        null_fields = sum(types.is_null(field.type) for field in kind)

        def decode_struct(struct: dict[str, Any]) -> dict[str, Any]:
            if None in struct.values():
                filled = {key: value for key, value in struct.items() if value is not None}
                # An object that lacks other keys is of another kind than the one with that null.
                if len(filled) + null_fields < len(struct):
                    struct = filled
            for name, decode in decoders:
                if struct.get(name) is not None:
                    struct[name] = decode(struct[name])
            return struct

        return decode_struct


def _is_json(field: Any) -> bool:
    # Before pyarrow 19, the type is only named in the metadata.
    named = (field.metadata or {}).get(b"ARROW:extension:name", b"").decode(errors="replace")
    return str(getattr(field.type, "extension_name", named)) == "arrow.json"


def _is_list(kind: Any) -> bool:
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def _is_text_column(name: str) -> bool:
    return fold_name(name) in _TEXT_COLUMNS


def _may_be_written(path: _Path) -> bool:
    """Return whether a value may become part of a text. Labels, scores and the like do not."""
    return len(path) > 1 or _is_text_column(path[0])


def _decode_json(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):  # Arrow does not check it.
        return text


def _decode_content(text: str) -> Any:
    """Decode a value that may have been a text, which datasets stores as it is if it is JSON."""
    value = _decode_json(text)
    if isinstance(value, int | float):
        return text  # 4.50 keeps its zero.
    if not isinstance(value, list | dict):
        return value
    entries = value if isinstance(value, list) else [value]
    if any(conversations.is_message(x) or message_parts.is_part(x) for x in entries):
        return value
    # The JSON that datasets writes itself has no blanks between its values.
    has_blanks = re.search(r"\s", _STRING.sub("", text)) is not None
    return text if has_blanks else value


def _narrow_float(number: float) -> float | int:
    # Python writes larger floats with an exponent, and Arrow does not widen such integers exactly.
    return int(number) if number.is_integer() and abs(number) <= 2**53 else number


def _format_time(time: datetime.date) -> str:
    return time.isoformat().removesuffix("T00:00:00")


def _find_whole_floats(schema: Any, batches: Iterable[Any]) -> set[_Path]:
    """Return the places that have floats but no fraction, so that they were written like 2.0."""
    nulls = [pyarrow.nulls(0, field.type) for field in schema]
    paths = {path for path, _ in _list_floats(pyarrow.record_batch(nulls, names=schema.names))}
    rows = 0
    for batch in batches if paths else ():
        for path, floats in _list_floats(batch):
            if compute.any(compute.not_equal(floats, compute.floor(floats))).as_py():
                paths.discard(path)
        rows += len(batch)
        if not paths or rows >= _SEARCHED_ROWS:
            break
    return paths


def _list_floats(batch: Any) -> Iterator[tuple[_Path, Any]]:
    """Yield the arrays of floats that may be written, at any depth of a batch."""
    pending: list[tuple[_Path, Any]] = [
        ((name,), column) for name, column in zip(batch.schema.names, batch.columns, strict=True)
    ]
    while pending:
        path, array = pending.pop()
        if types.is_struct(array.type):
            for field, child in zip(array.type, array.flatten(), strict=True):
                pending.append(((*path, field.name), child))
        elif _is_list(array.type):
            pending.append((path, array.flatten()))
        elif types.is_float64(array.type) and _may_be_written(path):
            yield path, array
