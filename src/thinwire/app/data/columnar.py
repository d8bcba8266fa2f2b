"""Reads parquet, arrow and feather files, with the names of classes that they store."""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Callable, Iterator
from typing import Any

from thinwire.app.data.files import File
from thinwire.app.data.table import Row, Table
from thinwire.utils.errors import DataError

_BATCH = 256  # rows
_BATCH_BYTES = 1 << 22  # A row may have an image.
_INDEX = "__index_level_"  # how pandas names the numbers of rows


def is_columnar(head: bytes) -> bool:
    """Return whether these first bytes are those of such a file."""
    return head.startswith((b"PAR1", b"ARROW1", b"FEA1", b"\xff\xff\xff\xff"))


def read(file: File, head: bytes, restores_values: bool = False) -> Table:
    """Return the table in a file with these first bytes.

    With ``restores_values``, its cells are the JSON values that they were before Arrow typed them.
    """
    try:
        import pyarrow
    except ImportError:
        raise DataError(f"{file.name} needs pyarrow: pip install 'thinwire[tables]'") from None
    form = "parquet" if head.startswith(b"PAR1") else "arrow"
    packed = None if file.path else file.unpack()
    # All of a mapped file would count as the memory of this process, and parquet gains nothing.
    open_file = pyarrow.OSFile if form == "parquet" else pyarrow.memory_map

    @contextlib.contextmanager
    def open_batches() -> Iterator[tuple[Any, Iterator[Any]]]:
        """The schema and the batches."""
        try:
            with open_file(str(file.path)) if packed is None else packed.start() as source:
                yield _read_batches(source, head)
        except pyarrow.ArrowException as error:
            reason = str(error).partition("\n")[0].rstrip(".")
            raise DataError(f"{file.name} is not a valid {form} file: {reason}") from None
        except OSError as error:
            raise DataError(f"can't read {file.name}: {error}") from None

    with open_batches() as (schema, _):
        columns = tuple(name for name in schema.names if not name.startswith(_INDEX))
        known = schema.metadata or {}

    @functools.cache
    def make_decoders() -> dict[str, Callable[[Any], Any]]:
        from thinwire.app.data import arrow_values  # which needs pyarrow

        with open_batches() as (schema, batches):
            return arrow_values.make_decoders(schema, batches)

    def rows() -> Iterator[Row]:
        number = 0
        decoders = make_decoders() if restores_values else {}
        with open_batches() as (_, batches):
            for batch in batches:
                for row in _decode_texts(batch.select(columns)).to_pylist():
                    for name, decode in decoders.items():
                        if row.get(name) is not None:
                            row[name] = decode(row[name])
                    number += 1
                    yield f"row {number}", row

    classes, item_classes = _get_labels(known), _get_labels(known, in_lists=True)
    return Table(file.name, form, columns, rows, classes=classes, item_classes=item_classes)


def _read_batches(source: Any, head: bytes) -> tuple[Any, Iterator[Any]]:
    from pyarrow import feather, ipc, parquet

    if head.startswith(b"PAR1"):
        # With a buffer, pages are read one by one, instead of whole groups of rows.
        stored = parquet.ParquetFile(source, buffer_size=_BATCH_BYTES, pre_buffer=False)
        groups = map(stored.metadata.row_group, range(stored.num_row_groups))
        row_bytes = max((x.total_byte_size // max(1, x.num_rows) for x in groups), default=0)
        rows = min(_BATCH, 1 + _BATCH_BYTES // max(1, row_bytes))
        return stored.schema_arrow, stored.iter_batches(batch_size=rows)
    if head.startswith(b"FEA1"):
        table = feather.read_table(source)
        return table.schema, iter(table.to_batches(_BATCH))
    if head.startswith(b"ARROW1"):
        reader = ipc.open_file(source)
        return reader.schema, map(reader.get_batch, range(reader.num_record_batches))
    stream = ipc.open_stream(source)
    return stream.schema, iter(stream)


def _decode_texts(batch: Any) -> Any:
    """Return the batch with texts that were stored as bytes, as older programs do, as texts."""
    import pyarrow

    for place, field in enumerate(batch.schema):
        if pyarrow.types.is_binary(field.type):
            with contextlib.suppress(pyarrow.ArrowInvalid):  # images, and the like
                column = batch.column(place).cast(pyarrow.string())
                batch = batch.set_column(place, field.name, column)
    return batch


def _get_labels(metadata: dict[bytes, bytes], in_lists: bool = False) -> dict[str, tuple[str, ...]]:
    """The names of numbered classes, which the datasets library stores beside the columns."""
    try:
        features = json.loads(metadata.get(b"huggingface", b"{}"))["info"]["features"]
    except (KeyError, TypeError, ValueError):
        return {}
    if in_lists:
        features = {
            c: f["feature"] for c, f in features.items() if isinstance(f, dict) and "feature" in f
        }
    return {
        column: tuple(map(str, feature["names"]))
        for column, feature in features.items()
        if isinstance(feature, dict) and isinstance(feature.get("names"), list)
    }
