"""Decodes text files: as UTF-8, as their byte order marks declare, or as the user says."""

from __future__ import annotations

import codecs
import contextlib
import io
import re
from collections.abc import Iterator

from thinwire.app.data.files import File
from thinwire.utils.errors import DataError

_CHUNK = 1 << 20  # characters
_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose mark it begins with
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CONTROL = re.compile("[\x00-\x08\x0e-\x1a]")
#: The error handler of this name writes a lone surrogate, which no decoder yields otherwise.
_HANDLER = "thinwire.mark"
_FAULT = "\ud800"
codecs.register_error(_HANDLER, lambda error: (_FAULT, error.end))


class EncodingError(DataError):
    """A file is not in its encoding. It is never left out for that, since it may be meant."""

    @classmethod
    def at_line(cls, file: File, line: int) -> EncodingError:
        """Return the error for a line that can't be decoded."""
        name = file.encoding.removesuffix("-sig").upper()
        return cls(
            f"{file.name} line {line} is not {name}; save the file as UTF-8, or name its encoding "
            "with --data.encoding, such as cp1252 (Western), cp1250 (Central European) or cp932 "
            "(Japanese)"
        )


def find_declared(head: bytes) -> str | None:
    """Return the encoding that a byte order mark in a file's first bytes declares."""
    return next((name for mark, name in _MARKS.items() if head.startswith(mark)), None)


def is_binary(text: str, is_table: bool) -> bool:
    """Return whether a file begins with more control characters than a text gets by accident.

    The cells of a table may have any number, if its header has none.
    """
    if is_table and not _CONTROL.search(text.partition("\n")[0]):
        return False
    return len(_CONTROL.findall(text)) > len(text) // 50 + 1


@contextlib.contextmanager
def open_text(file: File, errors: str = "strict") -> Iterator[io.TextIOWrapper]:
    """Open a file as text, with its own line ends. Reading it raises EncodingError."""
    if errors == "strict" and not file.encoding.startswith("utf-8"):
        _refuse_utf8(file)
    with file.open() as stream:
        try:
            yield io.TextIOWrapper(stream, file.encoding, errors, newline="")
        except UnicodeError:
            raise EncodingError.at_line(file, _find_faulty_line(file)) from None


def _refuse_utf8(file: File) -> None:
    """Raise EncodingError for a file in UTF-8, which most other encodings garble without error."""
    text = codecs.getincrementaldecoder("utf-8")(_HANDLER).decode(file.head())
    if not text.isascii() and _FAULT not in text:
        raise EncodingError(
            f"{file.name} is UTF-8, but --data.encoding names {file.encoding} for all files; save "
            "the others as UTF-8 too, and leave the option out"
        )


def _find_faulty_line(file: File) -> int:
    line = 1
    # The decoder of UTF-16 asks no handler if the byte order mark is missing.
    with file.open() as stream, contextlib.suppress(UnicodeError):
        text = io.TextIOWrapper(stream, file.encoding, _HANDLER)
        while chunk := text.read(_CHUNK):
            intact, fault, _ = chunk.partition(_FAULT)
            line += intact.count("\n")
            if fault:
                break
    return line
