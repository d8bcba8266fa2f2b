"""What is trained on: texts or conversations, their labels, and the part that each belongs to."""

from __future__ import annotations

import dataclasses
import itertools
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.data import (
    columns,
    conversations,
    files,
    hub,
    labels,
    pairs,
    places,
    plain_csv,
    tables,
    tagged,
)
from thinwire.data.columns import Columns, NoColumnError, Wanted
from thinwire.data.record import Record, RecordList
from thinwire.data.splits import PARTS, Part, part_of
from thinwire.data.stored import StoredRecords, Writer
from thinwire.data.table import Contents, Document, LeftOut, Row, Span, Table, by_reason
from thinwire.errors import DataError

_HEAD = 200  # rows by which columns are recognised
_BETWEEN = "\n\n"  # an instruction and what it is about


@dataclasses.dataclass(frozen=True)
class Records:
    """All records that are kept; ``validation`` and ``test`` are None where there is no such part.

    ``columns``: of all tables, as in the files; ``formats``: of the files; ``complete``: whether
    all rows were read.
    """

    train: RecordList | StoredRecords
    validation: RecordList | StoredRecords | None = None
    test: RecordList | StoredRecords | None = None
    columns: tuple[str, ...] = ()
    formats: tuple[str, ...] = ()
    left_out: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()
    complete: bool = True

    @property
    def parts(self) -> dict[str, RecordList | StoredRecords]:
        """Those that are there, by their names."""
        found = {"train": self.train, "validation": self.validation, "test": self.test}
        return {name: part for name, part in found.items() if part is not None}

    @property
    def classes(self) -> dict[str, int]:
        """How often each class is trained on, in the order of the classes."""
        counts = self.train.label_counts()
        if isinstance(self.train, RecordList) and None in counts:
            counts |= self.train.tag_counts()
        return labels.counted(counts)

    @property
    def skipped(self) -> dict[str, int]:
        """How many things were left out, by the reason."""
        return by_reason(self.left_out)


def load(
    path: str,
    wanted: Wanted = Wanted(),  # noqa: B008  it is frozen
    form: str | None = None,
    validation: str | None = None,
    known: Sequence[str] = (),
    seconds: float | None = None,
    folder: Path | None = None,
) -> Records:
    """The records of ``--data.path``. Raises DataError, one line.

    ``form``: the format that the files are in, None to find out; ``validation``: another path, to
    validate on; ``known``: classes whose names stay as they are; ``seconds``: after which reading
    ends with what there is; ``folder``: where the records are to be, None: in memory.
    """
    contents = tables.read(path, form, wanted.tagged, wanted.rules)
    try:
        others = validation and tables.read(validation, form, wanted.tagged, wanted.rules, True)
    except DataError as error:  # callers tell by the path in it which setting is at fault
        raise (
            error if str(validation) in str(error) else DataError(f"{validation}: {error}")
        ) from None
    reader = _Reader(wanted, None if seconds is None else time.monotonic() + seconds, folder)
    reader.read(path, contents)
    if validation and others:
        reader.read(validation, reader.held_out(validation, others), "validation")
    return reader.records(path, known)


def made_of(contents: Contents, path: str, wanted: Wanted) -> Records:
    """The records of what was found under ``path`` already, as ``load`` gives them."""
    reader = _Reader(wanted, None)
    reader.read(path, contents)
    return reader.records(path, ())


class _Reader:
    """Collects the records of all files by their parts."""

    def __init__(self, wanted: Wanted, until: float | None, folder: Path | None = None) -> None:
        self._wanted, self._until = wanted, until
        self._parts: dict[Part, RecordList | Writer] = {
            name: RecordList() if folder is None else Writer(folder / name) for name in PARTS
        }
        self._lacking = Counter[tuple[str, str]]()  # records of a path that lack something
        self._left_out: list[LeftOut] = []
        self._columns: dict[str, None] = {}
        self._formats: dict[str, None] = {}
        self._notes: dict[str, None] = {}
        self._recognised: dict[tuple[str, ...], Columns] = {}
        self._complete = True
        self._trained: dict[str, list[Span]] = {}  # by their files

    def held_out(self, path: str, contents: Contents) -> Contents:
        """Return what is validated on of ``--data.validation``: of a folder with splits one split.

        Raises DataError if rows of it are trained on, unless it is a plain path.
        """
        if self._wanted.rules < 3:
            return contents
        every: Sequence[Table | Document] = contents.tables or contents.documents
        parts = self._parts_of(path, contents)
        if len(files.entries(path)) == 1 and {*parts} > {"train"}:
            taken = "validation" if "validation" in parts else "test"
            every = [
                dataclasses.replace(one, split="train")
                for one, part in zip(every, parts, strict=True)
                if part == taken
            ]
            self._notes[f"{path}: its {taken} split is validated on"] = None
            chosen: dict[str, Any] = {"tables" if contents.tables else "documents": tuple(every)}
            contents = dataclasses.replace(contents, **chosen)
        for one in every:
            if any(map(one.span.overlaps, self._trained.get(one.span.file, ()))):
                if one.split or hub.is_id(path):
                    raise DataError(
                        f"{path} has rows that are trained on, in {one.path}; name another split "
                        "after a #, or a fraction to hold out, as 0.05"
                    )
                self._notes[f"{one.path} is validated on, but trained on too"] = None
        return contents

    def _parts_of(self, path: str, contents: Contents) -> list[Part]:
        """Return the split of each table, or of each text if there are no tables. A file that was
        named itself is trained on, whatever its name."""
        rules, root = self._wanted.rules, files.roots(path, self._wanted.rules)
        every: Sequence[Table | Document] = contents.tables or contents.documents
        below = [places.below(one.path, root) for one in every]
        named = (places.parts_of_tables if contents.tables else places.parts_of_texts)(below, rules)
        if len(every) == 1 and every[0].path == places.slashed(root):
            named = [None]
        if not contents.tables and self._wanted.exact:
            named = [None] * len(every)
        for place, table in enumerate(contents.tables):
            if table.part is not None:
                named[place] = part_of(table.part)
        return [one.split or part or "train" for one, part in zip(every, named, strict=True)]

    def read(self, path: str, contents: Contents, into: Part | None = None) -> None:
        """Add what was found under ``path``; ``into``: the part that all of it belongs to."""
        if into is not None and (before := self._parts[into]):
            why = f"{path} takes its place"
            self._left_out.append(LeftOut(f"the {into} part", why, len(before)))
            before.clear()
        if self._wanted.pairs:
            opened = tuple(pairs.spread(table, self._wanted.text) for table in contents.tables)
            contents = dataclasses.replace(contents, tables=opened)
        self._left_out += contents.left_out
        every: Sequence[Table | Document] = contents.tables or contents.documents
        parts = [into] * len(every) if into else self._parts_of(path, contents)
        for one, part in zip(every, parts, strict=True):
            if part == "train":
                self._trained.setdefault(one.span.file, []).append(one.span)
        ordered = sorted(zip(parts, contents.tables, strict=False), key=lambda p: p[0] != "train")
        without_text: list[tuple[Table, NoColumnError]] = []
        for part, table in ordered:  # what is trained on says which columns there are
            self._note(table)
            try:
                self._read_table(table, part, into or table.split)
            except NoColumnError as error:
                without_text.append((table, error))
        for table, fault in without_text:
            if not self._recognised or self._wanted.exact:
                raise fault
            self._left_out.append(LeftOut(table.path, fault.reason))
        if not contents.tables:
            self._read_texts(path, contents.documents, parts)
        if contents.tables and (texts := contents.documents):
            what = texts[0].path + (" and others" if len(texts) > 1 else "")
            self._left_out.append(LeftOut(what, "a text beside tables", len(texts)))

    def _note(self, table: Table) -> None:
        self._formats[table.format] = None
        self._columns |= dict.fromkeys(table.columns)
        self._notes |= dict.fromkeys(f"{table.path}: {note}" for note in table.notes)

    def _read_table(self, table: Table, part: Part, into: Part | None) -> None:
        rows = iter(table.rows())
        head = list(itertools.islice(rows, _HEAD))
        if not head:
            self._left_out.append(LeftOut(table.path, "no records"))
            return
        found = self._columns_of(table, head, part)
        if self._copied(table, found, part):
            return
        make = _Maker(table, found, self._wanted)
        for number, (place, row) in enumerate(itertools.chain(head, rows), 1):
            if self._until is not None and number % 100 == 0 and time.monotonic() > self._until:
                self._complete = False
                return
            own = part_of(str(row.get(found.part))) if found.part and not into else None
            record = make.record(place, row)
            if isinstance(record, Record):
                self._parts[own or part].append(record)
            else:
                self._lacking[table.path, record] += 1

    def _copied(self, table: Table, found: Columns, part: Part) -> bool:
        """Whether the table was one that can be copied onto the disk as a whole, and is there."""
        writer = self._parts[part]
        if not isinstance(writer, Writer) or table.plain is None:
            return False
        if found.kind != "text" or found.part is not None:
            return False
        lacking = plain_csv.copy(table.plain, table.path, found.text[0], found.label, writer)
        for what, count in (lacking or {}).items():
            self._lacking[table.path, what] += count
        return lacking is not None

    def _columns_of(self, table: Table, head: Sequence[Row], part: Part) -> Columns:
        """The columns of a table; tables with the same ones are read alike."""
        if table.columns in self._recognised:
            return self._recognised[table.columns]
        where, wanted = table.path, self._wanted
        if table.format.startswith("json"):
            where += f" {head[0][0]}"
        if wanted.tagged:
            found = tagged.recognised(table.columns, [row for _, row in head], wanted, where)
            self._recognised[table.columns] = found
            self._notes[f"{table.path}: {found.described}"] = None
            return found
        if wanted.pairs and wanted.text is None:
            wanted = dataclasses.replace(wanted, text=pairs.usual(table.columns))
        if part != "train" and wanted.labelled is not False and self._recognised:
            label = next(iter(self._recognised.values())).label
            if label not in table.columns and not wanted.exact:
                # it may be for others to judge a model by
                wanted = dataclasses.replace(wanted, label=None, labelled=None, by_name=True)
        found = columns.recognised(table.columns, [row for _, row in head], wanted, where)
        self._recognised[table.columns] = found
        if not wanted.exact:
            self._notes[f"{table.path}: {found.described}"] = None
        return found

    def _read_texts(self, path: str, documents: Sequence[Document], parts: Sequence[Part]) -> None:
        """Texts that are files of their own, whose folders may be classes."""
        exact, labelled = self._wanted.exact, self._wanted.labelled
        if self._wanted.tagged and documents:
            raise DataError(
                f"{documents[0].path} is a plain text, whose words have no tags; give a CoNLL "
                "file, or a table with 'tokens' and 'ner_tags'"
            )
        rules, root = self._wanted.rules, files.roots(path, self._wanted.rules)
        below = [places.below(document.path, root) for document in documents]
        classes = places.classes_of_texts(below, exact, rules)
        if all(document.split for document in documents):  # whatever their splits' folders are
            classes = places.classes_of_texts([("train", *place[-2:]) for place in below])
        if labelled is False or (not labelled and len({*classes} - {None}) < 2):
            classes = [None] * len(below)
        elif not any(classes):
            raise DataError(
                f"{path} is a plain text, which has no classes; give a table with a column for "
                "them, or a folder of texts for each class"
            )
        has_classes = any(classes)
        self._formats |= dict.fromkeys(["text"] if documents else [])
        for document, part, label in zip(documents, parts, classes, strict=True):
            self._notes |= dict.fromkeys(f"{document.path}: {note}" for note in document.notes)
            if has_classes and label is None:
                self._lacking[path, "in no folder of a class"] += 1
            else:
                record = Record(document.text, label, document.path)
                self._parts[part].append(record)

    def records(self, path: str, known: Sequence[str]) -> Records:
        """All that was read, equal labels as one class."""
        if not self._parts["train"]:
            raise DataError(self._nothing(path))
        parts = {name: part.close() for name, part in self._parts.items() if part}
        if not self._wanted.exact:
            _name_classes(parts.values(), known)
            for name in _unlabelled(parts):
                unlabelled = len(parts.pop(name))
                self._left_out.append(LeftOut(f"the {name} part", "no labels", unlabelled))
        self._left_out += [
            LeftOut(where, why, count) for (where, why), count in self._lacking.items() if count
        ]
        found = Records(
            parts["train"],
            parts.get("validation"),
            parts.get("test"),
            tuple(self._columns),
            tuple(self._formats),
            tuple(self._left_out),
            complete=self._complete,
        )
        doubts = [] if self._wanted.exact or self._wanted.tagged else labels.doubts(found.classes)
        return dataclasses.replace(found, notes=(*self._notes, *doubts))

    def _nothing(self, path: str) -> str:
        if any(self._parts.values()):
            return f"{path} has nothing to train on, only parts to validate or test on"
        lacking = [f"{count:,} with {why}" for (_, why), count in self._lacking.items()]
        return f"{path} has no records" + (f" but {', '.join(lacking)}" if lacking else "")


def _name_classes(parts: Collection[RecordList | StoredRecords], known: Sequence[str]) -> None:
    counts = Counter[str]()
    for part in parts:
        counts.update({name: n for name, n in part.label_counts().items() if name is not None})
    names = labels.classes(counts, known)
    for part in parts:
        part.rename(names)


def _unlabelled(parts: Mapping[Part, RecordList | StoredRecords]) -> list[Part]:
    """Parts without labels, or with -1 for all, where what is trained on has some."""
    trained = parts["train"].label_counts().keys()
    none = {None} if "-1" in trained else {None, "-1"}
    if trained == {None}:
        return []
    others = (name for name in parts if name != "train")
    return [name for name in others if parts[name].label_counts().keys() <= none]


@dataclasses.dataclass(frozen=True)
class _Maker:
    """Makes records of the rows of a table."""

    table: Table
    columns: Columns
    wanted: Wanted

    def record(self, place: str, row: Mapping[str, Any]) -> Record | str:
        """The record of a row, or what it lacks."""
        found = self.columns
        if found.kind == "tags":
            try:
                return tagged.record(self.table, place, row, found)
            except ValueError as error:
                raise self._wrong(place, str(found.label), error) from None
        content = self._content(place, row)
        if content is None:
            return "no text"
        label = None
        if found.label is not None:
            names = None if self.wanted.exact else self.table.classes.get(found.label)
            try:
                label = labels.spelled(row.get(found.label), names)
            except ValueError as error:
                raise self._wrong(place, found.label, error) from None
            if label is None:
                return "no label"
        return Record(content, label, self.table.path, place, found.kind == "exchange")

    def _content(self, place: str, row: Mapping[str, Any]) -> Any:
        """The text or the conversation of a row; None where there is none."""
        found = self.columns
        name, value = found.text[0], row.get(found.text[0])
        if _is_empty(value) and not (self.wanted.exact and isinstance(value, str)):
            return None
        try:
            if found.kind == "text" and not isinstance(value, list | dict):
                if not isinstance(value, str):
                    kind = type(value).__name__
                    raise ValueError(
                        f"is {kind}, neither a text nor messages with role and content"
                    )
                content: Any = value
            elif found.kind == "exchange":
                assert found.answer is not None
                name, answer = found.answer, row.get(found.answer)
                if _is_empty(answer):
                    return None
                parts = [row.get(column) for column in found.text]
                texts = [part for part in parts if isinstance(part, str) and part.strip()]
                prompt = _BETWEEN.join(texts) if len(texts) > 1 else value
                content = conversations.exchange(prompt, answer, self.wanted.completions)
            else:
                content = conversations.read(value)
            if found.history is not None and row.get(found.history):
                content = [*conversations.read(row[found.history]), *content]
            if found.system is not None:
                content = conversations.opened(content, row.get(found.system))
            if found.tools is not None:
                name = found.tools
                content = conversations.equipped(content, row.get(name))
            _check_characters(content)
        except conversations.EmptyError:
            return None
        except ValueError as error:
            raise self._wrong(place, name, error) from None
        if self.wanted.plain and not isinstance(content, str):
            content = _BETWEEN.join(str(message["content"]) for message in content)
        return value if self.wanted.exact else content

    def _wrong(self, place: str, column: str, error: ValueError) -> DataError:
        return DataError(f"{self.table.path} {place}: '{column}' {error}")


def _is_empty(value: Any) -> bool:
    return value is None or value == [] or (isinstance(value, str) and not value.strip())


def _check_characters(content: Any) -> None:
    """JSON allows for texts that can't be written."""
    for text in [content] if isinstance(content, str) else [m["content"] for m in content]:
        if text.isascii():
            continue
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueError("has half a character, a lone surrogate") from None
