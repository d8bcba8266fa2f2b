"""Copies large files of JSON lines with pyarrow, many times as fast as row by row.

It takes only the plainest rows, for which both ways of reading have the same result.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from thinwire.app.data import conversations, plain_csv
from thinwire.app.data.conversations import ASSISTANT, USER
from thinwire.app.data.record import Record
from thinwire.app.data.rows import BETWEEN, RowReader, Sample
from thinwire.app.data.stored import (
    APART,
    LONG,
    PLAIN_EXCHANGE,
    PLAIN_MESSAGES,
    TEXT,
    Writer,
)


class _Unusual(Exception):
    """A block of lines that has to be read row by row."""


def copy(reader: RowReader, sample: Sample, writer: Writer) -> int | None:
    """Write the records of a table up to the first block with an unusual row.

    Returns:
        How many rows that were; None if it was all of them.
    """
    found, blocks, count = reader.columns, reader.table.blocks, 0
    if blocks is None or any([*found.frame, *found.images, *found.refused, found.part, found.good]):
        return 0
    if reader.wanted.system and found.kind != "text":
        return 0
    try:
        import pyarrow
        from pyarrow import json
    except ImportError:
        return 0
    try:
        for block in blocks():
            if found.kind != "text" and b"<img>" in block:
                return count
            rows = json.read_json(pyarrow.BufferReader(block)).combine_chunks()
            rows.validate(full=True)
            is_known = all(map(sample.has_values, rows.column_names))
            if not is_known or len(rows) != _count_lines(block):
                return count
            _copy(rows.to_batches()[0], count + 1, reader, writer)
            count += len(rows)
    except (pyarrow.ArrowException, KeyError, _Unusual):
        return count
    return None


def _count_lines(block: bytes) -> int:
    """Count the lines of a block, except a few empty ones at its end, without copying it."""
    tail = block[-1024:]
    filled = np.frombuffer(block, np.uint8, len(block) - len(tail) + len(tail.rstrip()))
    return int(np.count_nonzero(filled == ord("\n"))) + 1


def _copy(rows: Any, first: int, reader: RowReader, writer: Writer) -> None:
    found, wanted, path = reader.columns, reader.wanted, reader.table.path
    if found.kind == "text":
        contents, kind = _require_filled(rows[found.text[0]]), TEXT
    elif found.kind == "messages" and found.answer is None:
        contents = _encode_chats(rows[found.text[0]], wanted.plain)
        kind = TEXT if wanted.plain else PLAIN_MESSAGES
    elif found.kind == "exchange" and not wanted.completions and not wanted.plain:
        contents, kind = _encode_exchanges(rows, found.text, str(found.answer)), PLAIN_EXCHANGE
    else:
        raise _Unusual
    labels: Any = writer.label(None)
    if found.label is not None:
        if rows[found.label].null_count or rows[found.label].type not in ("string", "int64"):
            raise _Unusual
        if ((labels := plain_csv.encode_labels(rows[found.label], writer)) < 0).any():
            raise _Unusual
    sizes, content = plain_csv.get_contents(contents)
    if kind == TEXT and found.label is None and sizes.max() > LONG:  # which are stored in parts
        for number, text in enumerate(contents.cast("string").to_pylist(), first):
            writer.append(Record(text, None, path, f"line {number}"))
    else:
        writer.position()
        numbers = np.arange(first, first + len(rows))
        writer.extend(content, sizes, labels, writer.source(path, "line"), numbers, kind)
    if wanted.images:
        reader.account.picks.add_batch(rows, "line", np.arange(first, first + len(rows)))
    for name in (name for name in rows.column_names if name not in found.used):
        reader.account.unused[name, found.explain_unused(name)] += plain_csv.count_filled(
            rows[name]
        )


def _require_texts(column: Any) -> Any:
    if column.type != "string" or column.null_count:
        raise _Unusual
    return column


def _require_filled(column: Any) -> Any:
    if not plain_csv.has_value(_require_texts(column)).all():
        raise _Unusual
    return column


def _encode_exchanges(rows: Any, prompts: tuple[str, ...], answer: str) -> Any:
    from pyarrow import compute

    question = _require_filled(rows[prompts[0]])
    pattern = conversations.WRITTEN_MESSAGES.pattern
    for texts in (question, _require_texts(rows[answer])):
        if compute.any(compute.match_substring_regex(texts, pattern)).as_py():
            raise _Unusual
    for name in prompts[1:]:
        further = _require_texts(rows[name])
        longer = compute.binary_join_element_wise(question, further, BETWEEN)
        question = compute.if_else(plain_csv.has_value(further), longer, question)
    both = question.cast("binary"), _require_filled(rows[answer]).cast("binary")
    parts = USER.encode(), both[0], ASSISTANT.encode(), both[1]
    return compute.binary_join_element_wise(*parts, APART)


def _encode_chats(chats: Any, as_texts: bool) -> Any:
    """Return the stored form of each chat."""
    import pyarrow
    from pyarrow import compute

    if not pyarrow.types.is_list(chats.type) or chats.null_count or chats.values.null_count:
        raise _Unusual
    starts, messages = chats.offsets.to_numpy(), chats.values
    keys = [field.name for field in messages.type] if pyarrow.types.is_struct(messages.type) else []
    speaker = next((key for key in keys if key in conversations.SPEAKERS), None)
    said = next((key for key in keys if key in conversations.SAID), None)
    if len(keys) != 2 or speaker is None or said is None or not np.diff(starts).all():
        raise _Unusual
    texts, called = (
        _require_texts(messages.field(said)),
        _require_texts(messages.field(speaker)).dictionary_encode(),
    )
    roles = [*map(_get_role, called.dictionary.to_pylist())]
    if as_texts:
        return compute.binary_join(pyarrow.ListArray.from_arrays(chats.offsets, texts), BETWEEN)
    of_each = pyarrow.array(roles, "binary").take(called.indices)
    joined = compute.binary_join_element_wise(of_each, texts.cast("binary"), APART)
    return compute.binary_join(pyarrow.ListArray.from_arrays(chats.offsets, joined), APART)


def _get_role(speaker: str) -> str:
    try:
        (message,) = conversations.read([{"role": speaker, "content": "text"}])
    except ValueError:  # an empty role, or that of a call
        raise _Unusual from None
    return str(message["role"])
