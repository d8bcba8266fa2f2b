"""Builds the records of a run: texts or conversations, with their labels and their splits."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from thinwire.app.data import (
    column_detection,
    column_names,
    columns,
    files,
    hub,
    image_values,
    json_rows,
    labels,
    leaks,
    limits,
    odd_cells,
    pairs,
    places,
    record_notes,
    row_chats,
    tables,
    tagged,
    unused_images,
)
from thinwire.app.data.broken_rows import PATIENCE, BrokenRow, UnusableRowError, take_intact
from thinwire.app.data.columns import Columns, NoColumnError, Rows, Wanted
from thinwire.app.data.encodings import EncodingError
from thinwire.app.data.images import path_ends
from thinwire.app.data.record import ImageFile, Record, RecordList
from thinwire.app.data.rows import Field, RowReader, Sample, is_filled
from thinwire.app.data.splits import PARTS, Part, find_plain_split, find_split
from thinwire.app.data.stored import StoredRecords, Writer
from thinwire.app.data.table import (
    Contents,
    Document,
    LeftOut,
    Row,
    Span,
    Table,
    count_causes,
    unite_sets,
)
from thinwire.app.data.unusable import MAX_PLACES, Fault, Faults, Tried
from thinwire.utils.console.words import Detail
from thinwire.utils.errors import DataError

_HEAD = 200  # rows by which columns are recognised
_SEARCHED_S = 3  # for rows that would explain a fault in the first ones
_LEAST_PREVIEWED = 500  # rows, so that a busy machine does not hide the faults of a small file
_MOST_PREVIEWED = 1 << 25  # characters
_OF_A_RECORD = 50  # characters that each record counts for beyond its own
_MOST_NAMED = 200  # unused columns
_Item = TypeVar("_Item")
_Mark = tuple[dict[Part, Any], int]  # the position in each split, and the characters in memory


class TooLargeError(DataError):
    """More records than are to be held in memory."""


class HasImagesError(DataError):
    """Chats with images were to be stored on disk. They are small, and stay in memory instead."""


@dataclasses.dataclass(frozen=True)
class Records:
    """All records that are kept. ``validation`` and ``test`` are None if there is no such split.

    Attributes:
        columns: The columns of all tables, as the files name them.
        formats: The formats of the files.
        complete: Whether all rows were read.
        left_out: The files and rows that are not used.
        unused: The columns that are not used.
        fields: The fields of messages that a chat template may leave out.
        sources: The files on disk that it takes to read the same records again.
        unusable: The rows that can't be used, which ``left_out`` has too.
        unused_images: The refusal for a model that sees, if a file's images would not reach it.
    """

    train: RecordList | StoredRecords
    validation: RecordList | StoredRecords | None = None
    test: RecordList | StoredRecords | None = None
    columns: tuple[str, ...] = ()
    formats: tuple[str, ...] = ()
    left_out: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()
    complete: bool = True
    unused: tuple[LeftOut, ...] = ()
    fields: tuple[Field, ...] = ()
    sources: frozenset[str] = frozenset()
    unusable: tuple[Fault, ...] = ()
    unused_images: str | None = None

    @property
    def parts(self) -> dict[str, RecordList | StoredRecords]:
        """The splits that exist, by name."""
        found = {"train": self.train, "validation": self.validation, "test": self.test}
        return {name: part for name, part in found.items() if part is not None}

    def list_image_chats(self) -> list[Record]:
        """Return the records of all splits that have images."""
        in_memory = [part for part in self.parts.values() if isinstance(part, RecordList)]
        return [record for part in in_memory for record in part if record.images]

    @property
    def classes(self) -> dict[str, int]:
        """How often each class is trained on, in the order of the classes."""
        counts = self.train.count_labels()
        if isinstance(self.train, RecordList) and None in counts:
            counts |= self.train.count_tags()
        return labels.sort_counts(counts)

    def account(self, is_lost: Callable[[Field], str | None]) -> tuple[LeftOut, ...]:
        """Return all that is left out; ``is_lost`` gives the reason if a field of messages is."""
        lost = Counter[tuple[str, str]]()
        for field in self.fields:
            if why := is_lost(field):
                lost[field.what, why] += field.count
        return *self.left_out, *self.unused, *(LeftOut(*key, n) for key, n in lost.items())

    @property
    def skipped(self) -> dict[str, int]:
        """How many things were left out, by the reason."""
        return count_causes(self.left_out)


def load(
    path: str,
    wanted: Wanted = Wanted(),  # noqa: B008  it is frozen
    form: str | None = None,
    validation: str | None = None,
    known: Sequence[str] = (),
    encoding: str | None = None,
    seconds: float | None = None,
    folder: Path | None = None,
    most: int = limits.MOST_IN_MEMORY,
) -> Records:
    """Read the records of ``--data.path``. Raises a one-line DataError.

    Args:
        path: The value of ``--data.path``.
        wanted: The kind of records to read.
        form: The format of the files. By default, it is detected.
        validation: Another path to validate on.
        known: The classes whose names stay unchanged.
        encoding: The value of ``--data.encoding``.
        seconds: The time after which reading stops with the records so far.
        folder: The folder in which the records are stored. By default, they stay in memory.
        most: The number of characters in memory above which TooLargeError is raised.
    """
    contents = tables.read(path, form, wanted.tagged, encoding=encoding)
    try:
        others = validation and tables.read(validation, form, wanted.tagged, True, encoding)
    except DataError as error:  # callers tell by the path in it which setting is at fault
        raise (
            error if str(validation) in str(error) else DataError(f"{validation}: {error}")
        ) from None
    until = math.inf if seconds is None else time.monotonic() + seconds
    reader = _Reader(wanted, until, folder, most)
    reader.read(path, contents)
    if validation and others:
        reader.read(validation, reader.select_held_out(validation, others), "validation")
    return reader.records(path, known)


class _Reader:
    """Collects the records of all files by split."""

    def __init__(self, wanted: Wanted, until: float, folder: Path | None, most: float) -> None:
        self._wanted, self._until, self._most, self._size = wanted, until, most, 0
        self._parts: dict[Part, RecordList | Writer] = {
            name: RecordList() if folder is None else Writer(folder / name) for name in PARTS
        }
        self._lacking = Counter[tuple[str, str]]()  # records of a path that lack something
        self._lacking_places: dict[tuple[str, str], list[str]] = {}
        self._faults = Faults()
        self._other_rows = Counter[str]()  # of each file, beside those of the faults
        self._guessed: set[ImageFile] = set()  # as in Account
        self._unused_images: str | None = None
        self._unused = Counter[tuple[str, str]]()  # rows by their column and the reason
        self._fields: dict[tuple[str, str, bool], Field] = {}
        self._pairs = Counter[str]()  # as in Account
        self._described: list[Columns] = []
        self._left_out: list[LeftOut] = []
        self._columns: dict[str, None] = {}
        self._formats: dict[str, None] = {}
        self._notes: dict[str, None] = {}
        self._recognised: dict[tuple[str, ...], Columns] = {}
        self._complete = True
        self._has_given_system = False
        self._trained: dict[str, list[Span]] = {}  # by their files
        self._sources: dict[Part, list[frozenset[str]]] = {name: [] for name in PARTS}

    def select_held_out(self, path: str, contents: Contents) -> Contents:
        """Return the validation data of ``--data.validation``: one split, if it has several.

        Raises DataError if some of its rows are trained on, unless it is a plain path.
        """
        every: Sequence[Table | Document] = contents.tables or contents.documents
        parts = self._find_splits(path, contents)
        if len(files.parse_path(path)) == 1 and {*parts} > {"train"}:
            taken = "validation" if "validation" in parts else "test"
            every = [
                dataclasses.replace(one, split="train")
                for one, part in zip(every, parts, strict=True)
                if part == taken
            ]
            self._notes[f"{path}: its {taken} split is validated on"] = None
            chosen: dict[str, Any] = {"tables" if contents.tables else "documents": tuple(every)}
            contents = dataclasses.replace(contents, **chosen)
        beside = self._select_named_texts(contents) if contents.tables else ()
        for one in (*every, *beside):
            if any(map(one.span.overlaps, self._trained.get(one.span.file, ()))):
                if one.split or hub.is_id(path):
                    raise DataError(
                        f"{path} has rows that are trained on, in {one.path}; name another split "
                        "after a #, or a fraction to hold out, as 0.05"
                    )
                self._notes[f"{one.path} is validated on, but trained on too"] = None
        return contents

    def _find_splits(self, path: str, contents: Contents) -> list[Part]:
        """Return the split of each table, or of each text if there are no tables. A file that was
        named itself is trained on, whatever its name."""
        root = files.get_roots(path)
        every: Sequence[Table | Document] = contents.tables or contents.documents
        below = [places.split_below(one.path, root) for one in every]
        named = (places.assign_tables if contents.tables else places.assign_texts)(below)
        if len(every) == 1 and every[0].path == places.use_slashes(root):
            named = [None]
        for place, table in enumerate(contents.tables):
            if table.part is not None:
                named[place] = find_split(table.part)
        return [one.split or part or "train" for one, part in zip(every, named, strict=True)]

    def read(self, path: str, contents: Contents, into: Part | None = None) -> None:
        """Add the contents of ``path``; with ``into``, all of them belong to that split."""
        if into is not None:
            self._drop_split(into, path)
        contents = self._prepare(contents)
        self._left_out += contents.left_out
        texts = contents.documents
        if contents.tables:
            texts = self._select_named_texts(contents)
            self._read_tables(path, contents, self._assign_splits(path, contents, into), into)
            self._leave_out_texts([x for x in contents.documents if not (texts and x.is_named)])
        if texts:
            self._read_texts(path, texts, self._assign_splits(path, Contents((), texts), into))

    def _select_named_texts(self, contents: Contents) -> tuple[Document, ...]:
        """Return the texts that are read even if there are tables."""
        return tuple(x for x in contents.documents if x.is_named and self._wanted.takes_documents)

    def _assign_splits(self, path: str, contents: Contents, into: Part | None) -> list[Part]:
        """Return the splits of the tables, or else of the texts, and record the trained rows."""
        every: Sequence[Table | Document] = contents.tables or contents.documents
        parts = [into] * len(every) if into else self._find_splits(path, contents)
        for one, part in zip(every, parts, strict=True):
            if part == "train":
                self._trained.setdefault(one.span.file, []).append(one.span)
        return parts

    def _drop_split(self, part: Part, path: str) -> None:
        """Drop the records that a split has so far, since those of ``path`` replace them."""
        before = self._parts[part]
        if before:
            why = f"{path} takes its place"
            self._left_out.append(LeftOut(f"the {part} split", why, len(before)))
            before.clear()
            self._sources[part].clear()

    def _prepare(self, contents: Contents) -> Contents:
        """Return the tables or the texts that are to be read, with one record in each row."""
        wanted = self._wanted
        may_be_messages = not (wanted.labelled or wanted.text or wanted.tagged)
        if may_be_messages:
            contents = row_chats.gather_chats(contents)
        contents = self._choose_contents(contents)
        if wanted.pairs:
            opened = tuple(pairs.spread_languages(table, wanted.text) for table in contents.tables)
            contents = dataclasses.replace(contents, tables=opened)
        return contents

    def _read_tables(
        self, path: str, contents: Contents, parts: Sequence[Part], into: Part | None
    ) -> None:
        """Read each table into its split. One without texts is left out if another has some."""
        ordered = sorted(zip(parts, contents.tables, strict=True), key=lambda p: p[0] != "train")
        without_text: list[tuple[Table, NoColumnError]] = []
        last_tables = {table.path: table for _, table in ordered}  # A file may have several.
        begin = self._mark()
        for part, table in ordered:  # the training split determines the columns
            self._note(table)
            if into is None:
                self._note_split(table, part)
            try:
                self._read_table(table, part, into or table.split)
            except NoColumnError as error:
                without_text.append((table, error))
            if table is last_tables[table.path]:
                self._check_faults()
        has_texts = bool(self._select_named_texts(contents))
        if without_text and not (has_texts or (self._recognised and self._parts["train"])):
            # Nothing else is trained on, so a few odd cells must not hide the columns.
            if not self._recognised:
                self._rewind(begin)
            for part, table in ordered:
                if any(table is other for other, _ in without_text):
                    with contextlib.suppress(NoColumnError):
                        self._read_table(table, part, into or table.split, is_needed=True)
                        without_text = [pair for pair in without_text if pair[0] is not table]
        has_records = self._recognised or has_texts
        for table, fault in without_text:
            if not has_records:
                raise fault
            self._left_out.append(LeftOut(table.path, fault.reason))
        if without_text and into is None:
            self._keep_siblings(path, contents, parts, [table for table, _ in without_text])

    def _note_split(self, table: Table, part: Part) -> None:
        """Tell the user if a table is held out only because of one word in a longer name."""
        name = table.path.rpartition("/")[2]
        is_evident = table.split or table.part or find_plain_split(name)
        if not is_evident and part != "train" and find_split(name) == part:
            self._notes[f"{table.path} is the {part} split, by its name"] = None

    def _leave_out_texts(self, texts: Sequence[Document]) -> None:
        """Count the texts that are not read because they lie beside tables."""
        if texts:
            what = texts[0].path + (" and others" if len(texts) > 1 else "")
            why = "a text beside tables"
            if self._wanted.takes_documents:
                why += "; to use it, name the file too"
            self._left_out.append(LeftOut(what, why, len(texts)))

    def _keep_siblings(
        self, path: str, contents: Contents, parts: Sequence[Part], unused: Sequence[Table]
    ) -> None:
        """Count ``unused`` tables as sources if their names decide the splits of the others."""
        kept = [pair for pair in zip(contents.tables, parts, strict=True) if pair[0] not in unused]
        alone = Contents(tuple(table for table, _ in kept), ())
        if self._find_splits(path, alone) != [part for _, part in kept]:
            self._sources["train"] += [table.sources for table in unused]

    def _note(self, table: Table) -> None:
        self._formats[table.format] = None
        self._columns |= dict.fromkeys(table.columns)
        self._notes |= dict.fromkeys(f"{table.path}: {note}" for note in table.notes)

    def _mark(self) -> _Mark:
        """Return how much has been read, for ``_rewind``."""
        return {name: one.position() for name, one in self._parts.items()}, self._size

    def _rewind(self, mark: _Mark) -> None:
        """Forget the records since ``mark``."""
        positions, self._size = mark
        for name, one in self._parts.items():
            one.truncate(positions[name])

    def _check_faults(self) -> None:
        self._faults.check(self._other_rows, Tried.ALL if self._complete else Tried.FIRST)

    def _read_table(
        self, table: Table, part: Part, into: Part | None, is_needed: bool = False
    ) -> None:
        """Read a table; once more if its later rows show that it has other columns.

        With ``is_needed``, its texts are also looked for in columns that have a few odd cells.
        """
        head = take_intact(table.path, _iter_abridged_rows(table), _HEAD)
        if not head:
            self._left_out.append(LeftOut(table.path, "no records"))
            return
        sample = Sample(table, head)
        begin = self._mark()

        def detect() -> Columns:
            try:
                return self._detect(table, sample, head[0][0], part)
            except DataError as error:
                if is_needed or not isinstance(error, NoColumnError):
                    with contextlib.suppress(DataError):
                        return self._detect(table, sample, head[0][0], part, skips_odd=True)
                raise

        def read_again(found: Columns) -> RowReader:
            self._rewind(begin)
            reader = RowReader(table, found, self._wanted)
            self._read_rows(reader, sample, part, into)
            return reader

        reader: RowReader | None = None
        try:
            reader = RowReader(table, detect(), self._wanted)
            self._read_rows(reader, sample, part, into)
        except (TooLargeError, HasImagesError, EncodingError):
            raise
        except DataError:
            with contextlib.suppress(DataError):  # The first fault is the one to report.
                for _, row in self._iter_until(table.rows(), time.monotonic() + _SEARCHED_S):
                    sample.add(row)
            if reader is not None and reader.columns == detect():
                raise
            reader = None
        if reader is None or (len(sample.rows) > len(head) and reader.columns != detect()):
            reader = read_again(detect())
        if reader.account.unusable:  # Such rows must not decide how the others are read.
            found = reader.columns
            with contextlib.suppress(DataError):
                found = self._detect(table, sample, head[0][0], part, skips_odd=True)
            if found != reader.columns:
                reader = read_again(found)
        self._recognised.setdefault(table.columns, reader.columns)
        self._add_account(reader, sample)
        # Rows that name their own splits still count if the table's split is dropped.
        self._sources["train" if reader.columns.part and not into else part].append(table.sources)

    def _read_rows(self, reader: RowReader, sample: Sample, part: Part, into: Part | None) -> None:
        table = reader.table
        split = reader.columns.part
        account = reader.account
        for place, row in self._iter_until(table.rows()):
            sample.add(row)
            account.rows += 1
            own = find_split(str(row.get(split))) if split and not into else part
            if own is None and split and is_filled(row.get(split)):
                account.leave_out(f"the split '{row[split]}'", [place])
                continue
            try:
                record = reader.record(place, row)
            except UnusableRowError as error:
                account.faults.add(error.fault)
                account.unusable += 1
                if account.unusable % PATIENCE == 0:
                    others = account.rows - account.unusable
                    account.faults.check({table.path: others}, Tried.FIRST)
                continue
            if record is not None:
                self._append(own or part, record)

    def _iter_until(self, items: Iterable[_Item], end: float = math.inf) -> Iterator[_Item]:
        """Yield items until the time ``end``, or until a preview has read enough."""
        for number, item in enumerate(items, 1):
            is_full = self._until < math.inf and self._size > _MOST_PREVIEWED
            is_late = number % 100 == 0 and time.monotonic() > min(self._until, end)
            if is_full or (is_late and self._other_rows.total() + number >= _LEAST_PREVIEWED):
                self._complete &= end < math.inf
                return
            yield item

    def _append(self, part: Part, record: Record, more: Iterable[str] = ()) -> None:
        """Add a record, whose text goes on with ``more``."""
        if isinstance(writer := self._parts[part], Writer):
            if record.images:
                raise HasImagesError(record.where)
            writer.append(record, more)
            return
        self._count(record.size + _OF_A_RECORD, record)
        texts = []
        for text in self._iter_until(more):
            self._count(len(text), record)
            texts.append(text)
        if texts:
            record.content += "".join(texts)
        writer.append(record)

    def _count(self, size: int, record: Record) -> None:
        self._size += size
        if self._size > self._most:
            raise TooLargeError(
                f"{record.path}: the data have more than {self._most:,} characters, which this run "
                "would have to hold in memory; take a part of them, as with FILE#train[:100000]"
            )

    def _add_account(self, reader: RowReader, sample: Sample) -> None:
        table, account = reader.table, reader.account
        self._columns |= dict.fromkeys(sample.columns)
        if reader.columns not in self._described:
            self._described.append(reader.columns)
            note = f"{table.path}: {reader.columns.described}"
            self._notes[Detail(note) if reader.columns.is_usual else note] = None
        advice = column_detection.describe_unlearned_preferences(
            reader.columns, sample.columns, sample.rows, self._wanted
        )
        if advice is not None:  # It goes first, since a run shows only a few notes.
            self._notes = {advice: None} | self._notes
        for why, count in (account.lacking + Counter(table.omitted.values())).items():
            self._lacking[table.path, why] += count
            first_places = self._lacking_places.setdefault((table.path, why), [])
            first_places += account.lacking_places.get(why, ())
        self._faults.extend(account.faults.to_tuple())
        self._other_rows[table.path] += account.rows - account.unusable
        self._guessed |= account.guessed
        self._unused_images = self._unused_images or unused_images.describe(reader)
        self._has_given_system |= account.has_given_system
        self._pairs += account.pairs
        self._unused += account.unused
        for key, field in account.fields.items():
            if self._fields.setdefault(key, field) is not field:
                self._fields[key].count += field.count

    def _detect(
        self, table: Table, sample: Sample, place: str, part: Part, skips_odd: bool = False
    ) -> Columns:
        """Return the columns that a sample shows; with ``skips_odd``, that its usual cells show."""
        rows: Rows = sample.rows
        if skips_odd:
            rows = odd_cells.blank_odd_cells(rows)
        return odd_cells.detect_beside_media(
            lambda some: self._find_columns(table, sample.columns, some, place, part), rows
        )

    def _find_columns(
        self, table: Table, names: tuple[str, ...], rows: Rows, place: str, part: Part
    ) -> Columns:
        """Return the columns of a table; tables with the same ones are read alike."""
        earlier = self._recognised.get(names)
        where, wanted = table.path, self._wanted
        if table.format.startswith("json"):
            where += f" {place}"
        if wanted.tagged:
            return earlier or tagged.detect_columns(names, rows, wanted, where)
        if earlier:
            return column_detection.extend_columns(earlier, names, rows, wanted, where)
        if wanted.pairs and wanted.text is None:
            wanted = dataclasses.replace(wanted, text=pairs.find_usual(names))
        if part != "train" and wanted.labelled is not False and self._recognised:
            label = next(iter(self._recognised.values())).label
            if label not in names:
                # it may be for others to judge a model by
                wanted = dataclasses.replace(wanted, label=None, labelled=None, by_name=True)
        return column_detection.detect_columns(names, rows, wanted, where)

    def _choose_contents(self, contents: Contents) -> Contents:
        """Leave out the tables of a folder that has texts too, if the texts are the larger."""
        wanted = self._wanted
        texts = [text for text in contents.documents if not text.is_named]
        unnamed = [table for table in contents.tables if not table.is_named]
        needs_tables = wanted.text or not wanted.takes_documents
        has_both = unnamed and texts
        if needs_tables or not has_both:
            return contents
        rest = sum(len(next(text.parts(), "")) for text in texts)
        for table in unnamed:
            try:
                head = [row for _, row in itertools.islice(_iter_weighed_rows(table), _HEAD)]
                found = column_detection.detect_columns(table.columns, head, wanted, "")
                is_chat = found.kind != "text" and wanted.labelled is False and not wanted.plain
                has_usual_name = found.kind != "text" or column_names.is_usual(found.text[0])
                is_usual = has_usual_name or found.label
                # A table goes before the texts only if its first image is where it says.
                reader = RowReader(table, found, wanted, guesses_files=False)
                for place, row in _iter_weighed_rows(table) if is_usual else ():
                    rest -= record.size if (record := reader.record(place, row)) else 0
                    if is_chat or rest < 0:
                        return contents
            except EncodingError:
                raise
            except DataError:
                continue
        what = unnamed[0].path + (" and others" if len(unnamed) > 1 else "")
        beside = LeftOut(what, "tables beside texts", len(unnamed))
        return Contents(
            tuple(table for table in contents.tables if table.is_named),
            # The texts have won in their folder, so they are read beside named tables too.
            tuple(dataclasses.replace(text, is_named=True) for text in contents.documents),
            (*contents.left_out, beside),
        )

    def _read_texts(self, path: str, documents: Sequence[Document], parts: Sequence[Part]) -> None:
        """Texts that are files of their own, whose folders may be classes."""
        labelled = self._wanted.labelled
        if self._wanted.preferences and documents:
            raise columns.NoPairsError(
                f"{documents[0].path} is a plain text; --dpo needs a table with the columns "
                "'chosen' and 'rejected'"
            )
        if self._wanted.tagged and documents:
            raise DataError(
                f"{documents[0].path} is a plain text, whose words have no tags; give a CoNLL "
                "file, or a table with 'tokens' and 'ner_tags'"
            )
        root = files.get_roots(path)
        below = [places.split_below(document.path, root) for document in documents]
        classes = places.find_text_classes(below)
        if all(document.split for document in documents):  # whatever their splits' folders are
            classes = places.find_text_classes([("train", *place[-2:]) for place in below])
        # A loose text lies beside the folders.
        is_loose = any(len(place) == 1 for place in below)
        if labelled is False or (not labelled and (is_loose or len({*classes} - {None}) < 2)):
            classes = [None] * len(below)
        elif not any(classes):
            raise DataError(
                f"{path} is a plain text, which has no classes; give a table with a column for "
                "them, or a folder of texts for each class"
            )
        has_classes = any(classes)
        self._formats |= dict.fromkeys(["text"] if documents else [])
        every = sorted(zip(documents, parts, classes, strict=True), key=lambda x: x[1] != "train")
        for document, part, label in self._iter_until(every):
            self._notes |= dict.fromkeys(f"{document.path}: {note}" for note in document.notes)
            if has_classes and label is None:
                self._lacking[path, "in no folder of a class"] += 1
            else:
                text = document.parts()
                self._append(part, Record(next(text, ""), label, document.path), text)
                self._sources[part].append(document.sources)

    def records(self, path: str, known: Sequence[str]) -> Records:
        """Return all records that were read; equal labels become one class."""
        if self._guessed:
            self._drop_unclear_guesses()
        self._check_faults()
        if not self._parts["train"]:
            raise DataError(self._explain_empty(path))
        parts = {name: part.close() for name, part in self._parts.items() if part}
        _name_classes(parts.values(), known)
        for name in _find_unlabelled(parts):
            unlabelled = len(parts.pop(name))
            self._left_out.append(LeftOut(f"the {name} split", "no labels", unlabelled))
        held = [part for name, part in parts.items() if name != "train"]
        if (leaked := leaks.remove_held_out(parts["train"], held)) is None:
            self._notes[f"{path}: all that is trained on is also validated or tested on"] = None
        self._left_out += leaked or []
        needs_classes = self._wanted.labelled and not self._wanted.has_classes
        if needs_classes:
            labels.check_classes([*parts["train"].count_labels()] * 2, f"{path}: the label")
        for (where, why), count in self._lacking.items():
            first_places = self._lacking_places.get((where, why), [])[:MAX_PLACES]
            self._left_out.append(LeftOut(where, why, count, tuple(first_places)))
        # These go first, since a run shows only a few entries.
        self._left_out[:0] = self._faults.list_left_out()
        found = Records(
            parts["train"],
            parts.get("validation"),
            parts.get("test"),
            tuple(self._columns),
            tuple(self._formats),
            tuple(self._left_out),
            complete=self._complete,
            unused=_list_unused(self._unused),
            fields=(*self._fields.values(),),
            sources=unite_sets(one for name in parts for one in self._sources[name]),
            unusable=self._faults.to_tuple(),
            unused_images=self._unused_images,
        )
        if found.list_image_chats():  # The image files in a folder are then used by its chats.
            left_out = tuple(item for item in found.left_out if item.why != tables.AN_IMAGE)
            found = dataclasses.replace(found, left_out=left_out)
        # These go first, since a run shows only a few notes.
        notes = (
            [record_notes.describe_system(self._wanted.system)] if self._has_given_system else []
        )
        if self._guessed:
            notes += path_ends.describe_guesses(found.list_image_chats(), self._guessed)
        notes += record_notes.describe_pairs(self._pairs)
        if not self._wanted.labelled:
            notes += record_notes.list_odd_contents(found.train)
        notes += self._notes
        if not self._wanted.tagged:
            notes += labels.list_warnings(found.classes)
        return dataclasses.replace(found, notes=tuple(notes))

    def _drop_unclear_guesses(self) -> None:
        """Leave out the chats whose image was guessed to be a file that another path names too."""
        parts = [part for part in self._parts.values() if isinstance(part, RecordList)]
        faults = path_ends.find_clashes([*itertools.chain(*parts)], self._guessed)
        self._faults.extend(faults.values())
        self._other_rows.subtract(fault.path for fault in faults.values())
        indices = itertools.count()
        for part in parts:
            part[:] = [record for record in part if next(indices) not in faults]

    def _explain_empty(self, path: str) -> str:
        if any(self._parts.values()):
            return f"{path} has nothing to train on, only validation or test splits"
        lacking = [f"{count:,} with {why}" for (_, why), count in self._lacking.items()]
        line = f"{path} has no records" + (f" but {', '.join(lacking)}" if lacking else "")
        return "; ".join([line, *map(str, self._faults.list_left_out()[:1])])


def _iter_abridged_rows(table: Table) -> Iterator[Row]:
    for place, row in table.rows():
        yield place, row if isinstance(row, BrokenRow) else image_values.abridge(row)


def _iter_weighed_rows(table: Table) -> Iterator[Row]:
    """Yield the rows that count against the texts in a table's folder. Raises DataError.

    Only the rows above the first broken one count. Among the first rows of JSON, by which its
    columns are found, a broken one is skipped instead.
    """
    for number, (place, row) in enumerate(table.rows()):
        if not isinstance(row, BrokenRow):
            yield place, row
        elif number >= json_rows.SAMPLE or not table.format.startswith("json"):
            raise row.refuse_file(table.path, place)


def _list_unused(counts: Counter[tuple[str, str]]) -> tuple[LeftOut, ...]:
    """Return an entry for each column; those of a very wide table share one."""
    found = [LeftOut(f"the column '{name}'", why, n) for (name, why), n in counts.items() if n]
    if len(found) <= _MOST_NAMED:
        return (*found,)
    rest = found[_MOST_NAMED:]
    what = f"{len(rest):,} more columns, up to {rest[-1].what}"
    return *found[:_MOST_NAMED], LeftOut(what, "not used", max(one.count for one in rest))


def _name_classes(parts: Collection[RecordList | StoredRecords], known: Sequence[str]) -> None:
    counts = Counter[str]()
    for part in parts:
        counts.update({name: n for name, n in part.count_labels().items() if name is not None})
    names = labels.assign_classes(counts, known)
    for part in parts:
        part.rename(names)


def _find_unlabelled(parts: Mapping[Part, RecordList | StoredRecords]) -> list[Part]:
    """Return the splits without labels, or with -1 for all, if the training split has labels."""
    trained = parts["train"].count_labels().keys()
    none = {None} if "-1" in trained else {None, "-1"}
    if trained == {None}:
        return []
    others = (name for name in parts if name != "train")
    return [name for name in others if parts[name].count_labels().keys() <= none]
