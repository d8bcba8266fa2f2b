"""Reads data files of any format. Each is a table or a text, or is left out with a reason."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Iterator, Sequence
from typing import TypeVar

from thinwire.app.data import (
    cards,
    columnar,
    conll,
    delimited,
    encodings,
    files,
    formats,
    json_rows,
    workbook,
)
from thinwire.app.data.files import Entry, File, LeftOver
from thinwire.app.data.splits import find_split
from thinwire.app.data.table import WHOLE, Contents, Document, Row, Span, Table
from thinwire.utils.errors import DataError

FORMATS = ("csv", "tsv", "json", "jsonl", "parquet", "arrow", "xlsx", "text")
_NAMED_TABLE = re.compile(r"\.(csv|tsv|tab|psv|xlsx?|ods)(\.|$)", re.IGNORECASE)
_FORMAT = re.compile(
    r"(\.(csv|tsv|tab|txt|jsonl?|ndjson|parquet|arrow|feather|xlsx|gz|bz2|xz|zstd?|zip))*$",
    re.IGNORECASE,
)
_JSON = (".json", ".jsonl", ".ndjson")
_DESCRIBES = "describes other files"
_COMPARED = 3  # rows
_PART = 1 << 20  # characters of a text that are read at a time
#: Texts that are never a table, however many commas they have.
_PROSE = re.compile(
    r"\.(md|markdown|rst|tex|html?|xml|py|ipynb|js|ts|java|c|h|cpp|hpp|cc|rs|go|rb|php|sh|sql|r|toml"
    r"|ya?ml|ini|cfg|css|srt|vtt)"
)
_POINTER = b"version https://git-lfs.github.com/spec/"
#: The names of files that accompany tables and describe them.
_COMPANION = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog|authors|contributing|contents?"
    r"|(data_?set_?)?card|datasheet|croissant|requirements)\b.*",
    re.IGNORECASE,
)
_DESCRIPTION = re.compile(r"(dataset_(infos?|dict)|state|croissant|package|config)\.json")
AN_IMAGE = "a picture"
#: Formats that are neither tables nor texts, by their first bytes, each with a remedy.
_OTHERS = {
    rb"%PDF": "a PDF; save its text as .txt",
    rb"\x89PNG|\xff\xd8\xff|GIF8|BM.{4}\0{4}|RIFF....WEBP|II\*\0|MM\0\*": AN_IMAGE,
    rb"SQLite format 3": "a database; export its table as .csv",
    rb"\xd0\xcf\x11\xe0": "a document of an older office program; save it as .xlsx or .txt",
    rb"PK\x03\x04|\{\\rtf": "a document of an office program; save it as .xlsx or .txt",
    rb"\x80[\x02-\x05]": "a pickle, which may run code when it is read; save it as .parquet",
    rb"\x93NUMPY": "an array of NumPy; save it as .csv",
}
_ARCHIVE = re.compile(r"[^/]+\.(zip|tgz|tar(\.\w+)?)/", re.IGNORECASE)
_WEB_PAGE = re.compile(rb"\s*<(!doctype|html|table|\?xml)", re.IGNORECASE)


_Content = TypeVar("_Content", Table, Document)
_Found = tuple[File, Table | Document]


class _Unreadable(Exception):
    """A file is neither a table nor a text. The message says what it is."""


def read(
    path: str,
    format: str | None = None,
    tagged: bool = False,
    validating: bool = False,
    encoding: str | None = None,
) -> Contents:
    """Read the files that ``files.find`` finds for ``path``.

    ``format`` is one of ``FORMATS``, for files that would be detected as something else. With
    ``tagged``, words with tags are looked for, as in CoNLL files. ``encoding`` is the value of
    ``--data.encoding``. Raises a one-line DataError if there is nothing to read, or if a file has
    an obvious fault.
    """
    if format not in (None, *FORMATS):
        raise DataError(f"'{format}' is not a file format; there are {', '.join(FORMATS)}")
    left_out = LeftOver()
    found: list[tuple[File, Table | Document]] = []
    faults: dict[str, DataError] = {}
    for file in files.find(path, left_out, True, validating):
        if not file.named and _DESCRIPTION.fullmatch(_get_basename(file)):
            left_out.add(file.name, _DESCRIBES)
            continue
        try:
            form = None if _is_companion(file) else format
            content = _read_content(file, form, encoding, left_out, tagged)
        except _Unreadable as error:
            if file.named:
                raise DataError(f"{file.name} is {error}") from None
            left_out.add(file.name, str(error))
            continue
        except DataError as error:
            if file.named or file.ending != ".json" or isinstance(error, encodings.EncodingError):
                raise
            faults[file.name] = error
            continue
        every: Sequence[Table | Document] = [content] if isinstance(content, Document) else content
        for number, one in enumerate(every):
            span = Span(f"{file.origin} {number}")
            found.append((file, dataclasses.replace(one, span=span, sources=file.sources)))
    found = _drop_settings(found, faults, left_out)
    has_tables = any(isinstance(content, Table) for _, content in found)
    kept: list[Table | Document] = []
    for entry, group in itertools.groupby(found, lambda pair: pair[0].entry.spec and pair[0].entry):
        some = _mark_named(_drop_copies([*group], has_tables, left_out))
        kept += _select_rows(entry, some) if entry else _iter_declared(some, validating)
    if not kept:
        reasons = ", ".join(f"{thing.count} {thing.why}" for thing in left_out)
        raise DataError(f"{path} has nothing to read" + (f": {reasons}" if reasons else ""))
    tables = tuple(content for content in kept if isinstance(content, Table))
    documents = tuple(content for content in kept if isinstance(content, Document))
    return Contents(tables, documents, tuple(left_out))


def _drop_settings(
    found: list[_Found], faults: dict[str, DataError], left_out: LeftOver
) -> list[_Found]:
    """Leave out the damaged JSON files that lie beside code and pages, since they are settings.

    ``faults`` has the errors of JSON files that could not be read. Others of them are raised.
    """
    has_code = any(_PROSE.fullmatch(f.ending) and not _is_companion(f) for f, _ in found)
    for name, fault in faults.items():
        is_empty = isinstance(fault, json_rows.EmptyError)
        if not (found if is_empty else has_code):
            raise fault
        left_out.add(name, "empty" if is_empty else "not valid JSON")
    kept: list[_Found] = []
    for file, content in found:
        may_be_settings = has_code and not file.named and file.ending == ".json"
        if may_be_settings and isinstance(content, Table) and json_rows.has_broken_start(content):
            left_out.add(file.name, "not valid JSON")
        else:
            kept.append((file, content))
    return kept


def _mark_named(found: list[_Found]) -> list[_Found]:
    """Mark all contents as named, except those of a folder that has both tables and texts."""
    with_tables = {(file.entry, file.root) for file, one in found if isinstance(one, Table)}
    with_texts = {(file.entry, file.root) for file, one in found if isinstance(one, Document)}
    with_both = with_tables & with_texts
    return [
        (file, dataclasses.replace(one, is_named=(file.entry, file.root) not in with_both))
        for file, one in found
    ]


def _iter_declared(found: Sequence[_Found], validating: bool) -> Iterator[Table | Document]:
    """Yield the contents in the splits that their data sets give them."""
    divided = {file.entry for file, _ in found if file.part not in (None, "train")}
    for file, content in found:
        if isinstance(content, Document) or validating or file.entry in divided:
            yield dataclasses.replace(content, split=file.part)
        else:  # the rows of a data set's only split may still name their own
            yield dataclasses.replace(content, part=content.part or file.part)


def _select_rows(entry: Entry, found: Sequence[_Found]) -> list[Table | Document]:
    """Return the rows that ``#SPLIT`` names; the rows of a text are its lines."""
    assert entry.spec is not None
    splits: dict[str, list[Table | Document]] = {}
    for file, content in found:
        own = content.part if isinstance(content, Table) else None
        # As for datasets, plain files are one split, train. They answer to their own names too.
        by_name = find_split(_get_basename(file)) or "train"
        for split in dict.fromkeys(
            [file.split or own] if file.split or own else ["train", by_name]
        ):
            splits.setdefault(str(split), []).append(content)
    cards.pick_splits(entry.place, splits, entry.spec, False)

    counted: set[str] = set()  # the files whose lengths decide where a slice lies

    def count(split: str) -> int:
        counted.update(*(content.sources for content in splits[split]))
        return sum(1 for content in splits[split] for _ in _iter_rows(content))

    kept: list[Table | Document] = []
    for split, first, end in cards.parse_spans(entry.place, entry.spec, count):
        for content in splits[split]:
            if (first, end) == (WHOLE.first, WHOLE.end):
                kept.append(dataclasses.replace(content, split="train"))
            elif first < end:
                counted.update(content.sources)
                size = sum(1 for _ in itertools.islice(_iter_rows(content), end))
                kept += [_slice_rows(content, first, size)] if first < size else []
                first, end = max(0, first - size), end - size
    if not kept:
        raise DataError(f"{entry.place}{entry.suffix} has no rows")
    sources = frozenset(counted)
    return [
        one if one.span.end == WHOLE.end else dataclasses.replace(one, sources=sources)
        for one in kept
    ]


def _iter_rows(content: Table | Document) -> Iterator[Row | str]:
    return content.rows() if isinstance(content, Table) else _iter_lines(content)


def _iter_lines(document: Document) -> Iterator[str]:
    rest = ""
    for part in document.parts():
        *lines, rest = (rest + part).split("\n")
        yield from (f"{line}\n" for line in lines)
    yield from filter(None, [rest])


def _slice_rows(content: Table | Document, first: int, end: int) -> Table | Document:
    span = Span(content.span.file, first, end)
    if isinstance(content, Document):
        text = "".join(itertools.islice(_iter_lines(content), first, end))
        return dataclasses.replace(content, parts=lambda: iter([text]), split="train", span=span)
    rows = content.rows
    return dataclasses.replace(
        content, rows=lambda: itertools.islice(rows(), first, end), split="train", span=span
    )


def read_labels(file: File, encoding: str | None, left_out: LeftOver) -> list[Table]:
    """Return the tables in a file that may list images with their classes; none if it has none."""
    try:
        content = _read_content(file, None, encoding, left_out, has_texts=False)
    except _Unreadable:
        return []
    if isinstance(content, Document):
        return []
    return [dataclasses.replace(table, sources=file.sources) for table in content]


def _get_basename(file: File) -> str:
    return file.name.rpartition("/")[2]


def _is_companion(file: File) -> bool:
    return not file.named and _COMPANION.fullmatch(_get_basename(file)) is not None


def _drop_copies(found: Sequence[_Found], has_tables: bool, left_out: LeftOver) -> list[_Found]:
    """Return the contents without texts that describe tables, and without second copies of tables,
    which are unpacked or in another format."""
    kept: list[_Found] = []
    seen: dict[tuple[str | None, ...], Table] = {}
    for file, content in found:
        if isinstance(content, Table):
            folder, _, base = _ARCHIVE.sub("", content.path).rpartition("/")
            key = (folder, _FORMAT.sub("", base), file.split, content.part, *content.columns)
            other = seen.setdefault(key, content)
            if other is not content and _start(other) == _start(content):
                left_out.add(content.path, f"the same rows as {other.path}")
                continue
        elif has_tables and _is_companion(file):
            left_out.add(file.name, _DESCRIBES)
            continue
        kept.append((file, content))
    return kept


def _start(table: Table) -> list[list[str]]:
    rows = itertools.islice(table.rows(), _COMPARED)
    return [[str(value) for value in row.values()] for _, row in rows]


def _read_content(
    file: File,
    form: str | None,
    encoding: str | None,
    left_out: LeftOver,
    tagged: bool = False,
    has_texts: bool = True,
) -> list[Table] | Document:
    """Return the tables or the text in a file.

    ``has_texts`` says that cells may be texts or chats, which have to stay as they were written.
    Otherwise they are only short names, in which a line break or a control character is damage.
    """
    head = file.head()
    if not head:
        raise _Unreadable("empty")
    if head.startswith(_POINTER):
        raise DataError(f"{file.name} is only a Git LFS pointer: run git lfs pull in its folder")
    if form in ("parquet", "arrow") or (form is None and columnar.is_columnar(head)):
        return [columnar.read(file, head, restores_values=has_texts)]
    book = workbook.detect_format(file, head) if form in (None, "xlsx") else None
    if book is not None or form == "xlsx":
        return workbook.read(file, left_out, book or "xlsx")
    if form is None and (table := formats.read_table(file, head)):
        return [table]
    for start, kind in _OTHERS.items():
        if re.match(start, head, re.DOTALL):
            raise _Unreadable(kind)
    file = dataclasses.replace(file, encoding=encodings.find_declared(head) or encoding or "utf-8")
    content = _read_text_file(file, head, form, tagged, has_texts)
    if isinstance(content, Document):
        return _note_encoding(content, file.encoding)
    return [_note_encoding(table, file.encoding) for table in content]


def _read_text_file(
    file: File, head: bytes, form: str | None, tagged: bool, has_texts: bool
) -> list[Table] | Document:
    """Return the tables or the text in a file that has no binary format."""
    start = head.decode(file.encoding, "replace")
    is_table = form is not None or _NAMED_TABLE.search(_get_basename(file)) is not None
    if encodings.is_binary(start, has_texts and is_table and form != "text"):
        if is_table or file.ending in (".txt", ".md", ".conll", *_JSON):
            raise encodings.EncodingError.at_line(file, 1)
        raise _Unreadable("neither a table nor a text")
    if tagged and form in (None, "text") and (table := conll.read(file)):
        return [table]
    if form == "text" or (form is None and _PROSE.fullmatch(file.ending)):
        return _make_document(file)
    if form in ("json", "jsonl") or (form is None and _is_json(file, start)):
        return json_rows.read(file, has_texts)
    if is_table and _WEB_PAGE.match(head):
        raise DataError(f"{file.name} is a web page; open it in a spreadsheet, save it as .xlsx")
    if table := delimited.read(file, is_table, has_texts):
        return [table]
    if is_table:
        raise _Unreadable("a table without a row")
    return _make_document(file)


def _is_json(file: File, start: str) -> bool:
    """Return whether it has JSON in it, by its name, or else by its first value."""
    has_bracket = start.lstrip().startswith(("{", "["))
    return file.ending in _JSON or (has_bracket and json_rows.looks_like_json(file))


def _note_encoding(content: _Content, encoding: str) -> _Content:
    """Return a table or a text with a note on an encoding that is not the usual one."""
    if encoding.startswith("utf-8"):
        return content
    return dataclasses.replace(content, notes=(f"encoding {encoding}", *content.notes))


def _make_document(file: File) -> Document:
    def parts() -> Iterator[str]:
        with encodings.open_text(file) as stream:
            while part := stream.read(_PART):
                yield part

    return Document(file.name, parts)
