"""Splits a text into its JSON values, of which a part at a time is in memory."""

from __future__ import annotations

import io
import json
import re
import sys
from collections.abc import Iterator
from typing import Any

from thinwire.app.data import encodings, limits
from thinwire.app.data.broken_rows import BrokenRow
from thinwire.app.data.files import File
from thinwire.utils.errors import DataError

_CHUNK = 1 << 20  # characters
_BETWEEN = re.compile(r"[\s,]*")
_SHOWN = 20  # characters
_MARGIN = 16  # characters at the end of a chunk in which a word or an escape may be cut off
_MOST_HELD = 100  # values of one line that wait until the rest of it is known to be valid
_SIGHT = 200  # characters after a line in which the beginning of the next one is looked at
#: A line that goes on with the value above it: it is indented, closes something, or has a key.
_CONTINUATION = re.compile(r'\s*\n([ \t]+\S|[\]}]|"[^"\n]*"\s*:)')
_INVALID = "is not valid JSON"


class _InvalidError(DataError):
    """A value that is not valid JSON. ``is_in_text`` says that a text in it lacks its end."""

    def __init__(self, name: str, line: int, reason: str, is_in_text: bool) -> None:
        super().__init__(f"{name} line {line} {_INVALID}: {reason}")
        self.line = line
        self.reason = reason
        self.is_in_text = is_in_text


def iter_values(file: File, enter: bool = True) -> Iterator[tuple[str, Any]]:
    """Yield first whether a list is around the values, and then each value with its place.

    Commas between them are as good as line ends, since people have both, and so are the ends of
    lists in files that were joined. With ``enter``, a list is around the values, and is not one of
    them. A BrokenRow stands for a value that is damaged, if it is certain where the next begins.
    """
    with encodings.open_text(file) as stream:
        text = _Text(stream, file.name)
        in_list = enter and text.next() == "["
        yield "", in_list
        yield from _iter_items(text, file.name) if in_list else _iter_lines(text)


def _iter_items(text: _Text, name: str) -> Iterator[tuple[str, Any]]:
    """Yield the items of a list. Those that share a line are named by their numbers."""
    text.at += 1
    number = 0
    previous_line = 0
    while character := text.next():
        if character != "]":
            number += 1
            line = text.line
            value = text.value()
            is_followed = text.next() not in ("", "]") and text.line == line
            is_alone = line != previous_line and not is_followed
            yield (f"line {line}" if is_alone else f"row {number}"), value
            previous_line = line
            continue
        text.at += 1
        if not (character := text.next()):
            return
        if character != "[":
            raise DataError(f"{name} line {text.line} goes on after the end of its list")
        text.at += 1
    raise DataError(f"{name} ends within its list: fetch it again")


def _iter_lines(text: _Text) -> Iterator[tuple[str, Any]]:
    """Yield values that have no list around them.

    Reading resumes after an invalid line only in a file whose values have one line each.
    """
    first_error = None
    spans_lines = False
    previous_line = 0
    while opening := text.next():
        line = text.line
        values = []
        try:
            values.append(text.value())
            spans_lines |= text.line > line
            # The beginning of a damaged line may be valid, so the rest decides on it.
            while len(values) < _MOST_HELD and text.next() and text.line == line:
                values.append(text.value())
                spans_lines |= text.line > line
        except _InvalidError as error:
            if spans_lines or line == previous_line:
                raise
            text.skip_line()
            if opening in "{[" and not error.is_in_text and text.is_continued():
                raise
            first_error = first_error or error
            reason = error.reason if error.line == line else "the line ends within its value"
            values = [BrokenRow(f"{_INVALID}: {reason}", "invalid JSON")]
        if spans_lines and first_error is not None:
            raise first_error
        previous_line = line
        for value in values:
            yield f"line {line}", value


class _Text:
    """A text with one JSON value after another, of which a part at a time is in memory."""

    def __init__(self, stream: io.TextIOWrapper, name: str) -> None:
        self._stream, self._name = stream, name
        self._buffer = ""
        self._decode = json.JSONDecoder().raw_decode
        self.at, self.line = 0, 1

    def next(self) -> str:
        """Return the first character of the next value, or what ends the list; empty at the end."""
        while True:
            match = _BETWEEN.match(self._buffer, self.at)
            assert match is not None
            self._advance(match.end())
            if self.at < len(self._buffer):
                return self._buffer[self.at]
            if not self._read_on():
                return ""

    def value(self) -> Any:
        """Return the value that begins here. If it is invalid, the position stays."""
        while True:
            try:
                value, end = self._decode(self._buffer, self.at)
            except RecursionError:
                raise _InvalidError(self._name, self.line, "it is nested too deep", False) from None
            except json.JSONDecodeError as error:
                # The json module has one class for all errors, so only their texts tell them apart.
                is_cut = error.msg.startswith("Unterminated")
                if (is_cut or error.pos > len(self._buffer) - _MARGIN) and self._read_on():
                    continue
                raise self._explain(error) from None
            except ValueError:  # Python limits the digits, since converting more takes too long.
                reason = f"a number has more than {sys.get_int_max_str_digits():,} digits"
                raise _InvalidError(self._name, self.line, reason, False) from None
            if end > len(self._buffer) - _MARGIN and self._read_on():
                continue  # a number may go on
            self._advance(end)
            return value

    def skip_line(self) -> None:
        """Go to the end of the current line."""
        while (end := self._buffer.find("\n", self.at)) < 0:
            if not self._read_on():
                end = len(self._buffer)
                break
        self.at = end

    def is_continued(self) -> bool:
        """Return whether the line after the one that ends here goes on with the same value."""
        if len(self._buffer) - self.at < _SIGHT:
            self._read_on()
        return _CONTINUATION.match(self._buffer, self.at, self.at + _SIGHT) is not None

    def _explain(self, error: json.JSONDecodeError) -> _InvalidError:
        reason = error.msg.removesuffix(" at")
        is_in_text = reason == "Invalid control character" and self._buffer[error.pos] in "\r\n"
        if is_in_text:
            reason = "a text does not end before the line does"
        there = self._buffer[error.pos : error.pos + _SHOWN].partition("\n")[0]
        if there and error.msg.startswith("Expecting"):
            reason += f", not {there!r}"
        line = self.line + self._buffer.count("\n", self.at, error.pos)
        return _InvalidError(self._name, line, reason, is_in_text and line == self.line)

    def _advance(self, to: int) -> None:
        self.line += self._buffer.count("\n", self.at, to)
        self.at = to

    def _read_on(self) -> bool:
        """Add as much as is left, so that a long value is not begun too often."""
        left = len(self._buffer) - self.at
        if left > limits.LONGEST_ROW:
            raise limits.too_long(f"the JSON value in {self._name} line {self.line}")
        more = self._stream.read(max(_CHUNK, left))
        if more:
            self._buffer, self.at = self._buffer[self.at :] + more, 0
        return bool(more)
