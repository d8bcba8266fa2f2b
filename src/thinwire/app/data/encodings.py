"""Detects the encoding of a text file."""

from __future__ import annotations

import codecs
import contextlib
import io
import re
from collections.abc import Iterator

from thinwire.app.data.files import File
from thinwire.utils.errors import DataError

_CHUNK = 1 << 20
_SEARCHED = 1 << 28  # bytes in which the first letter beyond ASCII is looked for
_EVIDENCE = 1 << 14
NOT_UTF8 = "is not UTF-8, as the other rows are; save it again"
_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, whose mark it begins with
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
#: Letters and signs of western European texts; ``charset-normalizer`` takes short ones for Polish.
_WESTERN = frozenset("äöüÄÖÜßéèêëàâáãåæçíìîïñóòôõøúùûœÉÈÊÀÂÁÅÆÇÍÎÑÓÔØÚŒ¿¡‘’“”„…–—«»€£°§©®™½\xa0")
#: A sign that never stands between two letters.
_IN_WORD = re.compile(r"[^\W\d_][“”„…«»€£°§©®™½¿¡][^\W\d_]")
_WESTERN_ENCODINGS = ("cp1252", "mac_roman", "cp850")
#: The others that people's programs write, by how common they are.
_OTHERS = (
    *("cp1252", "cp1251", "gb18030", "cp932", "cp949", "big5", "cp1250", "cp1254", "cp1253"),
    *("cp1255", "cp1256", "cp1257", "koi8_r", "euc_jp", "mac_roman", "cp850"),
)


def detect(file: File, is_table: bool = False) -> str | None:
    """Return the name that Python has for a file's encoding; None where the file is no text.

    ``is_table``: its name says so; then its cells may have any control characters.
    """
    with file.open() as stream:
        chunk = stream.read(_CHUNK)
        for mark, name in _MARKS.items():
            if chunk.startswith(mark):
                return name
        if wide := _detect_utf16(chunk):
            return wide
        is_text = is_table and chunk[:1] >= b" " and _is_utf8(chunk, len(chunk) == _CHUNK)
        if _is_binary(chunk) and not is_text:
            return None
        size = 0
        while chunk.isascii() and size < _SEARCHED:
            if not chunk:
                return "utf-8"
            size += len(chunk)
            chunk = stream.read(_CHUNK)
        if _is_utf8(chunk, is_cut=len(chunk) == _CHUNK):
            return "utf-8"
        lines = [line for line in chunk.splitlines() if not line.isascii()]
        if 2 * sum(map(_is_utf8, lines)) > len(lines):
            return "utf-8"  # with a fault, which reading it names
        return _guess(file, b"\n".join(lines)[:_EVIDENCE])


@contextlib.contextmanager
def open_text(
    file: File, encoding: str, keeps_bad_bytes: bool = False
) -> Iterator[io.TextIOWrapper]:
    """A file as text, with its line ends. A line that is not in ``encoding`` is a DataError.

    With ``keeps_bad_bytes``, the caller finds such lines of UTF-8 by ``has_bad_bytes`` instead.
    """
    errors = "surrogateescape" if keeps_bad_bytes and encoding.startswith("utf-8") else "strict"
    with file.open() as stream:
        try:
            yield io.TextIOWrapper(stream, encoding, errors, newline="")
        except UnicodeDecodeError:
            raise _explain_fault(file, encoding) from None


def has_bad_bytes(text: str) -> bool:
    """Return whether a part of a text from ``open_text`` had bytes that are not UTF-8."""
    if text.isascii():
        return False
    try:
        text.encode()
    except UnicodeEncodeError:
        return True
    return False


def _explain_fault(file: File, encoding: str) -> DataError:
    number = 1
    with file.open() as stream:
        for number, line in enumerate(stream, 1):  # noqa: B007  the last one is wanted
            try:
                line.decode(encoding)
            except UnicodeDecodeError:
                break
    name = encoding.upper()
    return DataError(f"{file.name} line {number} is not {name}, as those above are; save it again")


def _is_utf8(content: bytes, is_cut: bool = False) -> bool:
    """Return whether bytes are UTF-8; ``is_cut``: their last character may go on beyond them."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(content, final=not is_cut)
    except UnicodeDecodeError:
        return False
    return True


def _detect_utf16(chunk: bytes) -> str | None:
    """UTF-16 without a mark: every other byte of a western text is 0."""
    half = len(chunk) // 2
    if half and chunk[1::2].count(0) > 0.7 * half and chunk[::2].count(0) < 0.1 * half:
        return "utf-16-le"
    if half and chunk[::2].count(0) > 0.7 * half and chunk[1::2].count(0) < 0.1 * half:
        return "utf-16-be"
    return None


def _is_binary(chunk: bytes) -> bool:
    """Return whether there are more control characters than a text gets by accident."""
    controls = len(chunk) - len(chunk.translate(None, bytes(range(9)) + bytes(range(14, 27))))
    return controls > len(chunk) // 50 + 1


def _guess(file: File, evidence: bytes) -> str:
    """Return the encoding of a text that is not UTF-8, from its lines with letters beyond ASCII."""
    for name in _WESTERN_ENCODINGS:
        if _is_western(evidence.decode(name, "replace")):
            return name
    try:
        import charset_normalizer
    except ImportError:
        raise DataError(
            f"{file.name} is not UTF-8: save it as UTF-8, or pip install 'thinwire[tables]'"
        ) from None
    guesses = charset_normalizer.from_bytes(evidence, cp_isolation=[*_OTHERS])
    best = min(
        guesses, key=lambda m: (m.chaos, -m.coherence, _OTHERS.index(m.encoding)), default=None
    )
    if best is None:
        raise DataError(f"{file.name} is in an unknown encoding; save it as UTF-8")
    return best.encoding


def _is_western(text: str) -> bool:
    """Whether all letters beyond ASCII are western ones that stand among others, as in café."""
    foreign = {letter for letter in text if letter > "\x7f"}
    words = [word for word in re.findall(r"[^\W\d_]{2,}", text) if not word.isascii()]
    letters = "".join(words)
    accented = sum(letter > "\x7f" for letter in letters)
    return foreign <= _WESTERN and 2 * accented <= len(letters) and not _IN_WORD.search(text)
