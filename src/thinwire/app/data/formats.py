"""Formats of files that plugins read, beside those that are built in."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any, BinaryIO

from thinwire.app.data.files import File
from thinwire.app.data.table import Row, Table
from thinwire.utils import spec
from thinwire.utils.errors import DataError

#: Yields the rows of a file, each as its values by column, from a stream that can seek.
Reader = Callable[[BinaryIO], Iterator[Mapping[str, Any]]]


@dataclasses.dataclass(frozen=True)
class _Format:
    begins: bytes | None
    endings: tuple[str, ...]
    read: Reader


_FORMATS: dict[str, _Format] = {}


def register_format(
    name: str, *, begins: bytes | None = None, endings: tuple[str, ...] = ()
) -> Callable[[Reader], Reader]:
    """Return a decorator that registers the reader of a file format for ``--data.path``.

    The reader receives the file as a seekable binary stream, and yields one mapping from column
    names to values for each row. A file has this format if it matches ``begins`` or ``endings``.

    Args:
        name: The name of the format, which is shown in messages.
        begins: The bytes with which files of this format begin.
        endings: The file name extensions, in lowercase and with the dot, such as ``(".avro",)``.

    Returns:
        A decorator that registers the reader and returns it unchanged.

    Raises:
        TypeError: Neither ``begins`` nor ``endings`` is given.

    Example::

        @tw.register_format("lines", endings=(".lines",))
        def read_lines(stream):
            for line in stream:
                yield {"text": line.decode().strip()}
    """
    if not begins and not endings:
        raise TypeError(f"say how {name} is recognised: begins=b'…' or endings=('.…',)")

    def add(read: Reader) -> Reader:
        _FORMATS[name] = _Format(begins, endings, read)
        spec.note(read.__module__, name)
        return read

    return add


def has_plugins() -> bool:
    """Return whether any format is registered."""
    return bool(_FORMATS)


def read_table(file: File, head: bytes) -> Table | None:
    """Return the table in a file with these first bytes; None where no plugin knows its format."""
    for name, form in _FORMATS.items():
        if (form.begins and head.startswith(form.begins)) or file.ending in form.endings:
            return _make_table(file, name, form.read)
    return None


def _make_table(file: File, name: str, read: Reader) -> Table:
    packed = file.unpack()

    def rows() -> Iterator[Row]:
        try:
            with packed.start() as stream:
                for number, values in enumerate(read(stream), 1):
                    if not hasattr(values, "keys"):
                        kind = type(values).__name__
                        raise TypeError(f"its reader yields {kind}, not {{'text': …}} for each row")
                    yield f"row {number}", dict(values)
        except Exception as error:
            raise DataError(f"can't read {file.name} as {name}: {error}") from error

    first = next(rows(), None)
    if first is None:
        raise DataError(f"{file.name} has no rows")
    return Table(file.name, name, tuple(first[1]), rows)
