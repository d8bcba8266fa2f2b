"""Reads large CSV tables with pyarrow, ten times as fast as row by row.

It takes only the plainest tables, for which both ways of reading have the same result.
"""

from __future__ import annotations

import codecs
from typing import TYPE_CHECKING

import numpy as np

from thinwire.app.data import labels
from thinwire.app.data.rows import Account, RowReader
from thinwire.app.data.stored import Writer
from thinwire.app.data.table import PlainCsv
from thinwire.app.data.unusable import MAX_PLACES

if TYPE_CHECKING:
    import pyarrow

_BLOCK = 1 << 22  # bytes; a row is not longer


def copy(reader: RowReader, writer: Writer) -> bool:
    """Write the texts and labels of a table, and return whether that was possible.

    It is not, and nothing is written, if pyarrow is missing or does not understand the table.
    """
    found, table, name = reader.columns, reader.table.plain, reader.table.path
    if table is None or found.kind != "text" or found.part is not None:
        return False
    if not _has_plain_quotes(table):
        return False
    text, label = found.text[0], found.label
    try:
        import pyarrow
        from pyarrow import compute, csv
    except ImportError:
        return False
    wanted = [text] if label is None else [text, label]
    begin = writer.position()
    account = Account()  # It counts only if the whole table can be copied.
    source, first = writer.source(name, "row"), 1
    try:
        with csv.open_csv(
            table.path,
            csv.ReadOptions(
                block_size=_BLOCK, skip_rows=table.above, column_names=[*table.columns]
            ),
            csv.ParseOptions(delimiter=table.separator, newlines_in_values=True),
            csv.ConvertOptions(column_types=dict.fromkeys(table.columns, pyarrow.string())),
        ) as batches:
            for batch in batches:
                if compute.index(batch[text], text).as_py() >= 0:
                    raise pyarrow.ArrowInvalid("the header may come again")
                numbers = np.arange(first, first + len(batch))
                first += len(batch)
                for column, what in zip(wanted, ("no text", "no label"), strict=False):
                    filled = has_value(batch[column])
                    if not filled.all():
                        gaps = numbers[~filled]
                        account.leave_out(what, [f"row {x}" for x in gaps[:MAX_PLACES]], len(gaps))
                        batch, numbers = batch.filter(pyarrow.array(filled)), numbers[filled]
                for column in (one for one in table.columns if one not in found.used):
                    why = found.explain_unused(column)
                    account.unused[column, why] += count_filled(batch[column])
                classes = (
                    writer.label(None) if label is None else encode_labels(batch[label], writer)
                )
                sizes, texts = get_contents(batch[text])
                writer.extend(texts, sizes, classes, source, numbers)
                if reader.wanted.images:
                    account.picks.add_batch(batch, "row", numbers)
    except pyarrow.ArrowInvalid:
        writer.truncate(begin)
        return False
    reader.account = account
    return True


def _has_plain_quotes(table: PlainCsv) -> bool:
    """Return whether quotes stand only around cells, or twice in them; pyarrow drops others."""
    content, is_inside = np.memmap(table.path, np.uint8, "r"), False
    is_border = np.isin(np.arange(256), [*f'{table.separator}"\r\n'.encode(), codecs.BOM_UTF8[-1]])
    for first in range(0, len(content), _BLOCK):
        quotes = first + np.flatnonzero(content[first : first + _BLOCK] == ord('"'))
        opening, closing = quotes[int(is_inside) :: 2], quotes[int(not is_inside) :: 2]
        beside = np.concatenate([opening - 1, closing + 1]).clip(0, len(content) - 1)
        if not is_border[content[beside]].all():
            return False
        is_inside ^= len(quotes) % 2 == 1
    return not is_inside


def count_filled(column: pyarrow.Array) -> int:
    """Return how many cells have something in them."""
    present = column.drop_null()
    return int(has_value(present).sum()) if present.type == "string" else len(present)


def has_value(texts: pyarrow.StringArray) -> np.ndarray:
    """Which texts have more than blanks."""
    from pyarrow import compute

    sizes, _ = get_contents(texts)
    are_blank: np.ndarray = compute.utf8_is_space(texts).to_numpy(zero_copy_only=False)
    filled: np.ndarray = (sizes > 0) & ~are_blank
    return filled


def get_contents(texts: pyarrow.StringArray) -> tuple[np.ndarray, memoryview]:
    """Return the bytes of each text, and all of them."""
    _, offsets, content = texts.buffers()
    places = np.frombuffer(offsets, np.int32)[texts.offset : texts.offset + len(texts) + 1]
    whole = memoryview(b"" if content is None else content)
    return np.diff(places).astype(np.int64), whole[places[0] : places[-1]]


def encode_labels(column: pyarrow.StringArray, writer: Writer) -> np.ndarray:
    """Return the number that the writer has for the label of each row."""
    encoded = column.dictionary_encode()
    numbers = [writer.label(labels.to_text(name)) for name in encoded.dictionary.to_pylist()]
    found: np.ndarray = np.array(numbers)[encoded.indices.to_numpy()]
    return found
