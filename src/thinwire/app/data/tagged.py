"""Reads texts with a tag for each word, for named entity recognition: lists of words and tags, or
texts with the spans of entities."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from thinwire.app.data import column_detection, labels
from thinwire.app.data.broken_rows import CellError
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.columns import Columns, NoColumnError, Rows, Wanted
from thinwire.app.data.conll import OUTSIDE
from thinwire.app.data.record import Record, Tag
from thinwire.app.data.table import Table
from thinwire.utils.errors import DataError
from thinwire.utils.spec import nearest

_WORDS = ("tokens", "words")
_TAGS = ("ner tags", "tags", "ner", "labels", "ner labels", "label")
_ENTITIES = ("entities", "spans", "label", "labels", "annotations")
_TEXTS = ("text", "sentence", "data", "content")
_STARTS, _ENDS = ("start", "start_offset"), ("end", "end_offset")
_NAMES = ("label", "labels", "entity_group", "entity", "type", "tag")
#: A word, a letter where no blanks part words, or another sign.
_PIECE = re.compile(
    r"[\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff]|[^\W\u0e00-\u0eff\u3040-\u9fff]+|\S"
)


def detect_columns(names: Sequence[str], rows: Rows, wanted: Wanted, where: str) -> Columns:
    """Return the columns of words or texts, and of their tags or entities. Raises NoColumnError."""

    def find_named(known: Sequence[str], kind: type) -> str | None:
        """Return the first column of such a name whose values are lists or texts."""
        for plain_name in known:
            for name in names:
                values = [row[name] for row in rows if row.get(name) is not None]
                if fold_name(name) == plain_name and values and isinstance(values[0], kind):
                    return name
        return None

    def look_up(given: str, option: str) -> str:
        """Return the column that a setting names, in any spelling."""
        found = find_named((fold_name(given),), object)
        if found is None:
            raise DataError(
                f"{where}: there is no column '{given}'{nearest(given, names)}; set --data.{option}"
            )
        return found

    text = look_up(wanted.text, "text") if wanted.text else find_named(_WORDS, list)
    text = text or find_named(_TEXTS, str) or find_named(_TEXTS, dict)
    are_words = text is not None and any(isinstance(row.get(text), list) for row in rows)
    usual = find_named(_TAGS if are_words else _ENTITIES, list)
    label = look_up(wanted.label, "label") if wanted.label else usual
    if text is None or label is None:
        raise NoColumnError(
            f"{where}: there are neither words in 'tokens' with their 'ner_tags' nor a 'text' with "
            f"its 'entities'; there is {', '.join(names)}: choose with --data.text and --data.label"
        )
    return Columns("tags", (text,), label=label, part=column_detection.find_split(names, rows))


def record(table: Table, place: str, row: Mapping[str, Any], found: Columns) -> Record | str:
    """Return the tagged text of a row, or why it is left out. Raises ValueError for a bad tag."""
    assert found.label is not None
    text, tags = row.get(found.text[0]), row.get(found.label)
    if isinstance(text, Mapping):  # as label-studio has it
        text = text.get("text")
    if not text:
        return "no text"
    if tags is None:
        return "no label"
    if not isinstance(tags, list):
        raise ValueError(f"is {type(tags).__name__}, not a list")
    if isinstance(text, str):
        return Record(text, None, table.path, place, tags=tuple(_tag_words(text, tags)))
    if not isinstance(text, list):
        raise ValueError(f"has tags for {type(text).__name__}, not for a list of words")
    names = table.item_classes.get(found.label)
    return _make_record(
        text, [labels.to_text(tag, names) or OUTSIDE for tag in tags], table.path, place
    )


def _make_record(words: Sequence[Any], tags: Sequence[str], path: str, place: str) -> Record:
    """Return a record of words with blanks between them."""
    if len(words) != len(tags):
        raise CellError(f"has {len(tags)} tags for {len(words)} words", "not one tag for each word")
    found, at = [], 0
    for word, tag in zip(map(str, words), tags, strict=True):
        found.append((at, at + len(word), tag))
        at += len(word) + 1
    return Record(" ".join(map(str, words)), None, path, place, tags=tuple(found))


def _tag_words(text: str, entities: Sequence[Any]) -> Iterator[Tag]:
    """The words of a text; those of entities are tagged B-NAME, and after the first one I-NAME."""
    at = 0
    for start, end, name in sorted(_iter_spans(entities), key=lambda span: (span[0], -span[1])):
        if not 0 <= start < end <= len(text):
            fault = f"has an entity from {start} to {end} in {len(text)} characters"
            raise CellError(fault, "an entity outside of its text")
        if start < at:
            continue  # within the one before
        yield from ((a, b, OUTSIDE) for a, b in _find_pieces(text, at, start))
        for number, (a, b) in enumerate(_find_pieces(text, start, end)):
            yield a, b, f"{'I' if number else 'B'}-{name}"
        at = end
    yield from ((a, b, OUTSIDE) for a, b in _find_pieces(text, at, len(text)))


def _find_pieces(text: str, start: int, end: int) -> Iterator[tuple[int, int]]:
    return (match.span() for match in _PIECE.finditer(text, start, end))


def _iter_spans(entities: Sequence[Any]) -> Iterator[tuple[int, int, str]]:
    """Where entities begin and end, and their names, in any of the usual forms."""
    for entity in entities:
        if isinstance(entity, list) and len(entity) == 3:  # as doccano has them
            start, end, name = entity
        elif not isinstance(entity, Mapping):
            raise _explain_no_entity(entity)
        elif "result" in entity:  # of label-studio, whose annotators each have a list
            yield from _iter_spans(
                [r["value"] for r in entity["result"] if r.get("type") == "labels"]
            )
            continue
        else:
            start, end, name = (
                next((entity[key] for key in keys if entity.get(key) is not None), None)
                for keys in (_STARTS, _ENDS, _NAMES)
            )
        name = name[0] if isinstance(name, list) and name else name
        if not isinstance(start, int) or not isinstance(end, int) or not isinstance(name, str):
            raise _explain_no_entity(entity)
        yield start, end, name


def _explain_no_entity(value: Any) -> CellError:
    fault = f"has {value!r} where an entity belongs, with start, end and label"
    return CellError(fault, "something else than an entity")
