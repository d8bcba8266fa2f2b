"""Reads CoNLL files: a word and its tags on each line, an empty line after each sentence."""

from __future__ import annotations

import io
import itertools
from collections.abc import Iterator, Sequence

from thinwire.app.data import encodings
from thinwire.app.data.broken_rows import BrokenRow
from thinwire.app.data.files import File
from thinwire.app.data.table import Row, Table

WORDS, TAGS = "tokens", "ner_tags"
OUTSIDE = "O"  # the tag of a word that is in no entity
_SAMPLE = 2000  # lines by which a file is recognised
_DOCUMENT = "-DOCSTART-"


def read(file: File) -> Table | None:
    """Return the sentences in a file as rows of lists; None where it is no such file.

    The tags are the last column, the words the first that has no numbers; columns between them are
    called ``column 2``, ….
    """
    with encodings.open_text(file, errors="replace") as text:
        sample = [fields for _, fields in itertools.islice(_iter_lines(text), _SAMPLE) if fields]
    widths = set(map(len, sample))
    if len(widths) != 1 or min(widths) < 2 or OUTSIDE not in {fields[-1] for fields in sample}:
        return None
    width = len(sample[0])
    numbered = all(fields[0].isdecimal() for fields in sample)
    names = [f"column {number}" for number in range(1, width + 1)]
    names[int(numbered and width > 2)], names[-1] = WORDS, TAGS

    def rows() -> Iterator[Row]:
        with encodings.open_text(file) as text:
            for number, sentence in _iter_sentences(text):
                odd = next((at for at, fields in enumerate(sentence) if len(fields) != width), None)
                if odd is not None:
                    problem = f"has {len(sentence[odd])} columns, not {width} as those above"
                    yield f"line {number + odd}", BrokenRow(problem, "another number of columns")
                    continue
                columns = map(list, zip(*sentence, strict=True))
                yield f"line {number}", dict(zip(names, columns, strict=True))

    return Table(file.name, "conll", tuple(names), rows)


def _iter_lines(text: io.TextIOWrapper) -> Iterator[tuple[int, list[str]]]:
    """Yield the fields of each line with its number; none where a sentence ends."""
    for number, line in enumerate(text, 1):
        fields = line.rstrip("\r\n").split("\t") if "\t" in line else line.split()
        is_comment = line.startswith("# ") or fields[:1] == [_DOCUMENT]
        yield number, [] if is_comment or not any(map(str.strip, fields)) else fields


def _iter_sentences(text: io.TextIOWrapper) -> Iterator[tuple[int, Sequence[list[str]]]]:
    """Yield the fields of all words of each sentence, with the number of its first line."""
    for has_words, lines in itertools.groupby(_iter_lines(text), key=lambda line: bool(line[1])):
        if has_words:
            found = list(lines)
            yield found[0][0], [fields for _, fields in found]
