"""Reads texts with a row in each line and a separator between its fields: CSV, TSV and the like."""

from __future__ import annotations

import csv
import dataclasses
import functools
import io
import itertools
import re
from collections.abc import Generator, Iterator, Sequence

from thinwire.app.data import column_names, encodings, grid, limits
from thinwire.app.data.broken_rows import BrokenRow
from thinwire.app.data.files import File
from thinwire.app.data.table import Row, Table

_SAMPLE = 1 << 18  # characters at the start from which the dialect is detected
_SEPARATORS = ",;\t|"
_NONE = "\x1f"  # stands for the separator of a table with one column
_SIGHT = 3  # lines
_BLOCK = 1 << 16  # characters
_WHOLE = 0.5  # of the rows of a table, at least
_LONGEST_NAME = 40  # characters, of a column
_LONGEST_RECORD = 10_000  # lines; a quote that is open for longer was never closed
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_QUOTED = re.compile(r'"[^"]*"( "[^"]*")+\s*')  # a header as R writes it, with blanks between names
csv.field_size_limit(limits.LONGEST_ROW)
_SPANS_LINES = "lines with tabs are inside one quoted cell; write quotes that are text twice"
_REPEATED = "the header once more"


@dataclasses.dataclass(frozen=True)
class Form:
    """The dialect of a delimited table.

    Attributes:
        separator: The character between fields.
        spaced: Whether a blank follows the separator.
        escaped: Whether quotes within texts have a backslash instead of being doubled.
        above: The number of lines above the first row with values.
        is_valid: Whether Python's ``csv`` reads rows of one length, which are then taken unchanged.
    """

    separator: str
    spaced: bool
    escaped: bool
    above: int
    header: grid.Header
    is_valid: bool = False


def read(file: File, is_named_so: bool, has_texts: bool = True) -> Table | None:
    """Return the table in a text file, or None if it has none.

    ``is_named_so`` says that the file is named as a table, which may then have a single column.
    Without ``has_texts``, no cell is expected to have line breaks or quotes, so that even a table
    that is valid CSV is repaired.
    """
    # A text that proves to be no table may be left out, whatever its encoding is.
    with encodings.open_text(file, errors="replace") as text:
        sample = text.read(_SAMPLE)
    lines = list(io.StringIO(sample, newline=""))
    is_cut = len(sample) == _SAMPLE and len(lines) > 1
    lines = lines[:-1] if is_cut else lines
    if is_named_so and lines:
        limits.check_columns(file.name, 1 + max(map(lines[0].count, _SEPARATORS)))
    form = _detect_form(lines, file.ending, is_named_so)
    if form is None:
        return None
    if has_texts:
        others = _SEPARATORS if is_named_so else ""
        form = _find_valid_form(lines, form, others, len(sample) == _SAMPLE) or form
    omitted: dict[str, str] = {}
    usual = {",": "csv", "\t": "tsv"}
    notes = list(form.header.notes)
    if form.separator not in (*usual, _NONE):
        notes.insert(0, f"separator {form.separator}")

    def rows() -> Iterator[Row]:
        above: int | None = form.above
        if form.is_valid:
            with encodings.open_text(file) as text:
                above = yield from _iter_valid_rows(text, form, file.name, omitted)
        if above is not None:
            with encodings.open_text(file) as text:
                yield from _iter_rows(
                    text, dataclasses.replace(form, above=above), file.name, omitted
                )

    form_name = usual.get(form.separator, "csv")
    return Table(file.name, form_name, form.header.names, rows, notes=tuple(notes), omitted=omitted)


def _find_valid_form(lines: list[str], guess: Form, separators: str, is_cut: bool) -> Form | None:
    """Return the form in which Python's ``csv`` reads the lines consistently, if there is one."""
    single = None
    for separator in dict.fromkeys(guess.separator.replace(_NONE, "") + separators):
        reader = csv.reader(lines, delimiter=separator, strict=True)
        rows, ends = [], [0]
        try:
            for row in reader:
                rows.append(row)
                ends.append(reader.line_num)
        except csv.Error:
            if not is_cut or reader.line_num < len(lines):
                continue
        if len({*map(len, rows)} - {0}) != 1 or not (header := grid.find_header(rows)):
            continue
        rows = [*filter(None, rows)]
        spaced = _is_spaced(rows) and (len(rows) > 1 or guess.spaced)
        form = Form(separator, spaced, False, ends[header.first], header, is_valid=True)
        if len(rows[0]) > 1:
            return form
        if guess.header.width == 1 or rows[0][0].casefold() in column_names.TEXTS:
            single = single or (form if separator in ",\t" else None)  # else it is a title
    return single


def _iter_valid_rows(
    text: io.TextIOWrapper, form: Form, name: str, omitted: dict[str, str]
) -> Generator[Row, None, int | None]:
    """Yield rows as Python's ``csv`` reads them; return the lines above the first faulty one."""
    header, done = form.header, form.above
    lines = itertools.islice(_iter_lines(text, name), done, None)
    reader = csv.reader(lines, delimiter=form.separator, skipinitialspace=form.spaced, strict=True)
    names, length = [*header.names], max(header.width, header.shape.length)
    try:
        for fields in reader:
            where = f"line {done + 1}"
            if fields and len(fields) != length:
                is_one_line = form.above + reader.line_num == done + 1
                values = header.values(fields)
                if not (is_one_line and len(fields) > length and isinstance(values, BrokenRow)):
                    return done
                yield where, values  # The rows after it need no repair.
                done = form.above + reader.line_num
                continue
            cells = (
                fields if length == len(names) or not fields else [fields[p] for p in header.places]
            )
            if form.separator == "\t" and any("\t" in c and "\n" in c for c in cells):
                omitted[where] = _SPANS_LINES
            if cells == names:
                omitted[where] = _REPEATED
            elif cells:
                yield where, dict(zip(names, cells, strict=True))
            done = form.above + reader.line_num
    except csv.Error:
        return done
    return None


def _iter_lines(text: io.TextIOWrapper, name: str) -> Iterator[str]:
    for number, line in enumerate(iter(functools.partial(text.readline, limits.LONGEST_ROW), "")):
        if len(line) == limits.LONGEST_ROW:
            raise limits.too_long(f"{name} line {number + 1}")
        yield line


def _iter_rows(
    text: io.TextIOWrapper, form: Form, name: str, omitted: dict[str, str]
) -> Iterator[Row]:
    header, names, width = form.header, form.header.names, form.header.width
    is_plain = header.is_plain
    for number, fields in _iter_records(text, form, name):
        where = f"line {number}"
        if isinstance(fields, BrokenRow):
            yield where, fields
        elif is_plain and len(fields) == width and fields[0].strip() not in ("", names[0]):
            yield where, dict(zip(names, fields, strict=True))
        elif (values := header.values(fields)) is not None:
            if isinstance(values, BrokenRow) and len(fields) < width:
                # If a line break has cut a text, a row next to this one is only a piece too.
                raise values.refuse_file(name, where)
            yield where, values
        elif header.repeats(fields):
            omitted[where] = _REPEATED


def _iter_records(
    text: io.TextIOWrapper, form: Form, name: str
) -> Iterator[tuple[int, list[str] | BrokenRow]]:
    """Each row's first line, counted from 1, and its fields.

    Quotes go around fields, which may have line breaks then. Where that can't be, as in a table
    with tabs whose texts begin with a quote, they are a part of the text.
    """
    every = _iter_lines(text, name)
    number = sum(1 for _ in itertools.islice(every, form.above)) + 1

    def read_on() -> list[str]:
        lines, size = [], 0
        while size < _BLOCK and (line := next(every, "")):
            lines.append(line)
            size += len(line)
        return _unescape(lines) if form.escaped else lines

    lines = read_on()
    while lines:
        reader = csv.reader(
            lines, delimiter=form.separator, skipinitialspace=form.spaced, strict=True
        )
        start = 0
        try:
            for fields in reader:
                end = reader.line_num
                if end > start + 1 and (rows := _separate(lines[start:end], form)):
                    yield from enumerate(rows, number + start)
                else:
                    yield number + start, fields
                start = end
            more = read_on()
        except csv.Error as error:
            is_open = reader.line_num == len(lines) and len(lines) - start < _LONGEST_RECORD
            more = read_on() if is_open else []
            if not more:
                fields = _split_line(lines[start], form.separator)
                broken = BrokenRow(
                    f"has a quote that can't be read: {error}; write quotes within a text twice"
                )
                if len(fields) == form.header.width:
                    yield number + start, fields
                elif reader.line_num == start + 1 and lines[start].count('"') % 2 == 0:
                    yield number + start, broken  # No quote stays open, so the row ends here.
                else:
                    raise broken.refuse_file(name, f"line {number + start}") from None
                start += 1
        number += start
        lines = lines[start:] + more


def _separate(lines: list[str], form: Form) -> list[list[str]] | None:
    """The rows of lines with quotes around them all, where these are no text with line breaks."""
    rows = [_split_line(line, form.separator) for line in lines]
    are_rows = form.separator != _NONE and all(
        len(fields) == form.header.width and not any(field.startswith(" ") for field in fields[1:])
        for fields in rows
    )
    return rows if are_rows else None


def _unescape(lines: list[str]) -> list[str]:
    return [line.replace('\\"', '""') for line in lines]


def _is_intact(lines: list[str], separator: str) -> bool:
    """Return whether all quotes are where they belong."""
    try:
        return bool(list(csv.reader(lines, delimiter=separator, strict=True)))
    except csv.Error:
        return False


def _split_line(line: str, separator: str) -> list[str]:
    return line.rstrip("\r\n").split(separator)


def _detect_form(lines: list[str], ending: str, is_named_so: bool) -> Form | None:
    """Return the form in which the first lines are a table."""
    skipped, candidates, escaped = 0, _SEPARATORS, False
    if any('\\"' in line for line in lines):
        plain = _unescape(lines)
        escaped = any(_is_intact(plain, s) and not _is_intact(lines, s) for s in _SEPARATORS)
        lines = plain if escaped else lines
    if lines and (match := _SEPARATOR_LINE.fullmatch(lines[0])):
        skipped, candidates, is_named_so = 1, match[1], True
    elif lines and _QUOTED.fullmatch(lines[0]):
        candidates, is_named_so = " ", True
    elif ending in (".tsv", ".tab"):
        candidates = "\t" + _SEPARATORS.replace("\t", "")
    elif not is_named_so:
        candidates = "".join(s for s in _SEPARATORS if _may_separate(s, lines))
    forms: list[tuple[float, int, bool, int, Form]] = []
    for rank, separator in enumerate([*candidates, *([_NONE] if is_named_so else [])]):
        reader = csv.reader(lines[skipped:], delimiter=separator)
        rows, ends = [], [skipped]
        for row in reader:
            rows.append(row)
            ends.append(skipped + reader.line_num)
        header = grid.find_header(rows)
        if header is None:
            return None
        below = [row for row in rows[header.first :] if any(map(grid.has_value, row))]
        spaced = _is_spaced(below)
        if spaced and any(map(grid.has_value, rows[0])) and header.first > 1:
            continue  # a column of texts with commas, whose name is no title
        form = Form(separator, spaced, escaped, ends[header.first], header)
        columns = len(header.names) + len(header.ignored)
        if is_named_so and header.shape.length > 1:
            columns += 1
        if separator == _NONE:
            forms += [] if forms else [(0.0, 0, False, 0, form)]
        elif columns > 1:
            fitting = sum(map(header.fits, below)) / len(below) if below else 1.0
            if is_named_so or (fitting >= _WHOLE and _is_clearly_table(header, below)):
                # where both fit, as with 9,91 between semicolons, the header tells which it is
                forms.append((fitting, -form.above, header.has_names, -rank, form))
    return max(forms, key=lambda form: form[:4])[-1] if forms else None


def _may_separate(separator: str, lines: Sequence[str]) -> bool:
    """Return whether a text may be a table, at first sight: prose has blanks after its commas."""
    start = [line.split(separator)[1:] for line in lines[:_SIGHT] if line.strip()]
    return len(start) > 1 and all(any(not f.startswith(" ") for f in fields) for fields in start)


def _is_spaced(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether a blank follows each separator."""
    fields = [field for row in rows for field in row[1:] if field]
    return bool(fields) and all(field.startswith(" ") for field in fields)


def _is_clearly_table(header: grid.Header, rows: Sequence[Sequence[str]]) -> bool:
    """Whether a text whose name doesn't say so is a table: prose has blanks after its commas."""
    return (
        len(rows) > 0
        and all(header.fits(row) or header.shape.is_begun(row) for row in rows)
        and not any(field.startswith(" ") for row in rows for field in row[1:])
        and all(len(name) < _LONGEST_NAME for name in header.names)
    )
