"""Lays text out in the rows of a terminal, so that no word and no command is broken.

It needs no library, since ``thinwire relay`` runs without any.
"""

from __future__ import annotations

import os
import re
import sys
import unicodedata
from typing import TextIO

#: By convention, a command that is to be typed follows a colon, and ends its clause.
_COMMAND = re.compile(
    r"(?<=[a-z]:)(?<!error:)(?<!note:)(?<!^thinwire:) "
    r"((?:thinwire|torchrun|ollama|llama-server|rm -r|cmd /c) "
    r"(?:'[^']*'|\"[^\"]*\"|[^'\"])+?)(?:$|  # |[,;] )"
)
_SHELL_WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
_INDENT = "  "


def get_columns(stream: TextIO) -> int | None:
    """Return the width of the terminal behind ``stream``, or None if it is no terminal."""
    try:
        return os.get_terminal_size(stream.fileno()).columns or 80
    except (OSError, ValueError):
        return None


def to_stderr(line: str) -> None:
    """Print a message on stderr: in rows on a terminal, and elsewhere as one line."""
    columns = get_columns(sys.stderr)
    print(line if columns is None else laid_out(line, columns), file=sys.stderr, flush=True)


def laid_out(text: str, columns: int) -> str:
    """Return ``text`` wrapped between its words, with each command on a row of its own."""
    rows = []
    for line in text.split("\n"):
        # The pieces alternate between prose and commands.
        for number, piece in enumerate(_COMMAND.split(line)):
            if number % 2:
                rows.append(_command(piece, columns))
            elif piece or not number:
                rows += wrap_line(piece, columns)
    return "\n".join(rows)


def wrap_line(line: str, columns: int, indent: str = _INDENT) -> list[str]:
    """Return the rows of a line. A word that is wider than a row, such as a path, stays whole."""
    rows = [""]
    for word in re.findall(r" *[^ ]+", line):
        if rows[-1] and _width(rows[-1] + word) > columns:
            rows.append(indent + word.lstrip(" "))
        else:
            rows[-1] += word
    return rows


class Stream:
    """Prints a text that comes in pieces. A terminal gets whole words, and no control codes.

    With ``is_dim``, the text is printed in the terminal's faint style.
    """

    def __init__(self, file: TextIO, is_dim: bool = False) -> None:
        self._file = file
        self._is_dim = is_dim
        self._columns = get_columns(file)
        self._column = 0
        self._word = ""  # It is held back, with the blanks before it, until it is complete.

    def write(self, piece: str) -> None:
        """Print the next piece; the last one has to end the line."""
        if self._columns is not None:
            piece = "".join(self._take(letter, self._columns) for letter in piece)
        if self._is_dim and piece.strip():  # Each piece ends the style, since it may be the last.
            piece = f"\x1b[2m{piece}\x1b[0m"
        print(piece, end="", file=self._file, flush=True)

    def _take(self, letter: str, columns: int) -> str:
        text = ""
        # Chinese and Japanese have no blanks, and may be broken before any letter.
        if letter.isspace() or _width(letter) > 1 or len(self._word) >= columns:
            text = self._word
            self._word = ""
            if self._column + _width(text) > columns:
                text = "\n" + text.lstrip(" ")
                self._column = 0
            self._column += _width(text.lstrip("\n"))
        if letter == "\n":
            self._column = 0
            return text + letter
        if letter == "\t":
            letter = "    "
        elif unicodedata.category(letter) == "Cc":
            letter = ascii(letter)[1:-1]
        self._word += letter
        return text


def _command(line: str, columns: int) -> str:
    """Return a command as one line, so that it can be copied whole."""
    if _width(_INDENT + line) <= columns:
        return _INDENT + line
    text = ""
    for word in _SHELL_WORD.findall(line):
        room = columns - _width(text) % columns
        if room < _width(word) <= columns:  # Blanks move it to where the terminal begins a row.
            text += " " * room
        text += f"{word} "
    return text.rstrip()


def _width(text: str) -> int:
    return sum(2 if unicodedata.east_asian_width(letter) in "WF" else 1 for letter in text)
