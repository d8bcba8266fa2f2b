"""Records on disk, for files that are too large for memory.

A folder has the concatenated texts in ``content``, and the metadata of each record in ``rows``.
Only the metadata are held in memory, about 40 bytes for each record.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import itertools
import json
import os
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, overload

import numpy as np
import xxhash

from thinwire.app.data.record import Record, RecordList
from thinwire.utils import disk

_FLUSHED, _FLUSHED_SIZE = 1 << 12, 1 << 23  # records, and their characters
LONG = 1 << 16  # characters
#: ``key``: a hash of the content; ``source``: the file, whose row or line has the ``number``.
_ROW = np.dtype(
    [
        *(("start", "<i8"), ("key", "<u8"), ("number", "<i8")),
        *(("size", "<i4"), ("label", "<i4"), ("source", "<i4"), ("kind", "u1")),
    ]
)
#: Messages are stored as JSON. Plain ones, which have only a role and a content, have ``_APART``
#: between these, a byte that UTF-8 lacks.
_TEXT, _UNFINISHED, _MESSAGES, _EXCHANGE, _PLAIN_MESSAGES, _PLAIN_EXCHANGE = range(6)
_APART = b"\xff"
_NO_LABEL = -1
_MOST_HELD, _MOST_HELD_BYTES = 1000, 1 << 18  # the latter of texts without labels
_SPREAD = 0x9E3779B97F4A7C15  # an odd number: multiplying by it mixes the order of hashes


class StoredRecords(Sequence[Record]):
    """The records in ``folder``, read when they are asked for."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        about = json.loads((folder / "about.json").read_text(encoding="utf-8"))
        self._labels: list[str] = about["labels"]
        self._sources: list[tuple[str, str]] = [(path, word) for path, word in about["sources"]]
        self.rows = np.fromfile(folder / "rows", _ROW)
        self._content = disk.open_binary(folder / "content", os.O_RDONLY)
        weakref.finalize(self, os.close, self._content)

    def __len__(self) -> int:
        return len(self.rows)

    @overload
    def __getitem__(self, at: int) -> Record: ...
    @overload
    def __getitem__(self, at: slice) -> list[Record]: ...
    def __getitem__(self, at: int | slice) -> Record | list[Record]:
        if isinstance(at, slice):
            return [self._record(row) for row in self.rows[at]]
        return self._record(self.rows[at])

    def __iter__(self) -> Iterator[Record]:
        return map(self._record, self.rows)

    @property
    def sizes(self) -> np.ndarray:
        """The bytes of each record."""
        sizes: np.ndarray = self.rows["size"]
        return sizes

    @property
    def are_texts(self) -> bool:
        """Whether all are texts, none a conversation."""
        return bool(self.mark_texts().all())

    def mark_texts(self) -> np.ndarray:
        """Return whether each record is a text."""
        are_texts: np.ndarray = self.rows["kind"] < _MESSAGES
        return are_texts

    @property
    def sha256(self) -> str:
        """The hexadecimal digest of the contents, the labels and their order."""
        digest = hashlib.sha256(np.ascontiguousarray(self.rows["key"]).tobytes())
        digest.update(np.ascontiguousarray(self.rows["label"]).tobytes())
        digest.update(json.dumps(self._labels).encode())
        return digest.hexdigest()

    def text(self, at: int) -> bytes:
        """Return the content of a record that is a text, in UTF-8."""
        row = self.rows[at]
        return disk.read_at(self._content, int(row["size"]), int(row["start"]))

    @property
    def are_unfinished(self) -> np.ndarray:
        """Whether each record's text continues in the next record."""
        unfinished: np.ndarray = self.rows["kind"] == _UNFINISHED
        return unfinished

    def is_continued(self, at: int) -> bool:
        """Return whether the next record has the rest of this one's text, and is not held out."""
        row = self.rows[at]
        if row["kind"] != _UNFINISHED or at + 1 == len(self):
            return False
        return bool(self.rows[at + 1]["start"] == row["start"] + row["size"])

    def select(self, indices: np.ndarray) -> StoredRecords:
        """Return some of the records, which can be read as long as this object exists."""
        selected = copy.copy(self)
        selected.rows = self.rows[indices]
        return selected

    def count_labels(self) -> Counter[str | None]:
        """Return how many records have each label, None where they have none."""
        counts = np.bincount(self.rows["label"] + 1, minlength=len(self._labels) + 1).tolist()
        found = Counter[str | None]()
        for label, count in zip([None, *self._labels], counts, strict=True):
            if count:
                found[label] += count
        return found

    def rename(self, names: Mapping[str, str]) -> None:
        """Give each label its name of ``names``, in the folder too."""
        self._labels = [names.get(label, label) for label in self._labels]
        _describe(self.folder, self._labels, self._sources)

    def hold_out(self, folder: Path, fraction: float, seed: int, leaders: np.ndarray) -> None:
        """Move ``fraction`` of the records into ``folder``, but no more than an exact loss needs.

        They are chosen by their content, and records that occur only once are preferred. Each goes
        where the record goes whose index it has in ``leaders``, and stays if that is negative.
        """
        order = (self.rows["key"][leaders] ^ np.uint64(seed)) * np.uint64(_SPREAD)
        order[leaders < 0] = np.iinfo(np.uint64).max
        count = min(max(1, round(fraction * len(order))), len(order) - 1, _MOST_HELD)
        first = np.flatnonzero(order <= np.partition(order, count)[count])
        _, places, counts = np.unique(order[first], return_index=True, return_counts=True)
        once = first[places[counts == 1] if (counts == 1).any() else places][:count]
        if not self._labels:
            most = int(np.searchsorted(self.sizes[once].cumsum(), _MOST_HELD_BYTES))
            once = once[: max(1, most)]
        are_held = np.isin(order, order[once])
        if are_held.all() and len(once) > 1:  # One of a few long conversations is left to train.
            are_held = np.isin(order, order[once[:-1]])
        folder.mkdir()
        os.link(self.folder / "content", folder / "content")
        _describe(folder, self._labels, self._sources)
        self.rows[are_held].tofile(folder / "rows")
        self.keep(~are_held)

    def files(self) -> tuple[list[str], np.ndarray]:
        """Return the names of the files, and the number of each record's file."""
        return [path for path, _ in self._sources], self.rows["source"]

    def keep(self, which: np.ndarray) -> None:
        """Keep the records that are true in ``which``, in the folder too."""
        self.rows = self.rows[which]
        self.rows.tofile(self.folder / "rows")

    def _record(self, row: np.void) -> Record:
        start, _, number, size, label, source, kind = row.item()
        stored = disk.read_at(self._content, size, start)
        content: Any = _unpack(stored) if kind >= _PLAIN_MESSAGES else stored.decode()
        if kind in (_MESSAGES, _EXCHANGE):
            content = json.loads(content)
        name = None if label == _NO_LABEL else self._labels[label]
        path, word = self._sources[source]
        place = f"{word} {number}" if word else ""
        is_exchange = kind in (_EXCHANGE, _PLAIN_EXCHANGE)
        return Record(content, name, path, place, is_exchange, kind == _UNFINISHED)


@dataclasses.dataclass(frozen=True)
class Position:
    """How much a writer has written."""

    count: int
    size: int


class Writer:
    """Writes records into a new ``folder``; ``close`` ends it."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self._folder = folder
        self._content, self._rows = (folder / "content").open("wb"), (folder / "rows").open("wb")
        self._labels: dict[str, int] = {}
        self._sources: dict[tuple[str, str], int] = {}
        self._pending: list[Record] = []
        self._waiting = 0
        self._at = Position(0, 0)

    def __len__(self) -> int:
        return self._at.count + len(self._pending)

    def append(self, record: Record, more: Iterable[str] = ()) -> None:
        """Write a record whose text goes on with ``more``; a long text without a label as several,
        so that parts can be read."""
        if not isinstance(record.content, str) or record.label is not None:
            rest = "".join(more)
            self._add(
                dataclasses.replace(record, content=record.content + rest) if rest else record
            )
            return
        text, first = "", 0
        for part in itertools.chain([record.content], more):
            text, first = text[first:] + part, 0
            while len(text) - first > LONG:
                last = text.find("\n", first + LONG // 2, first + LONG) + 1 or first + LONG
                self._add(dataclasses.replace(record, content=text[first:last], unfinished=True))
                first = last
        is_whole = not first and text is record.content
        self._add(record if is_whole else dataclasses.replace(record, content=text[first:]))

    def clear(self) -> None:
        """Forget all records."""
        self.truncate(Position(0, 0))

    def position(self) -> Position:
        """Where the next record will be."""
        self._flush()
        return self._at

    def truncate(self, position: Position) -> None:
        """Discard the records after ``position``."""
        self._flush()
        for file, size in (
            (self._content, position.size),
            (self._rows, position.count * _ROW.itemsize),
        ):
            file.seek(size)
            file.truncate()
        self._at = position

    def close(self) -> StoredRecords:
        """Return the records that were written."""
        self._flush()
        self._content.close()
        self._rows.close()
        _describe(self._folder, [*self._labels], [*self._sources])
        return StoredRecords(self._folder)

    def _add(self, record: Record) -> None:
        self._pending.append(record)
        self._waiting += record.size
        if len(self._pending) == _FLUSHED or self._waiting > _FLUSHED_SIZE:
            self._flush()

    def _flush(self) -> None:
        """Write the pending records."""
        records, self._pending, self._waiting = self._pending, [], 0
        start = self._at.size
        rows = []
        for record in records:
            content, kind = _encode(record)
            key = xxhash.xxh3_64_intdigest(content)
            word, _, number = record.place.partition(" ")
            source = self._sources.setdefault((record.path, word), len(self._sources))
            label = _NO_LABEL
            if record.label is not None:
                label = self._labels.setdefault(record.label, len(self._labels))
            rows.append((start, key, int(number or 0), len(content), label, source, kind))
            start += self._content.write(content)
        self._rows.write(np.array(rows, _ROW).tobytes())
        self._at = Position(self._at.count + len(rows), start)


def _describe(folder: Path, labels: Sequence[str], sources: Sequence[tuple[str, str]]) -> None:
    about = {"labels": labels, "sources": sources}
    (folder / "about.json").write_text(json.dumps(about), encoding="utf-8")


def _encode(record: Record) -> tuple[bytes, int]:
    """Return the bytes and the kind of a record."""
    if isinstance(content := record.content, str):
        return content.encode(), _UNFINISHED if record.unfinished else _TEXT
    if all(len(message) == 2 for message in content):
        texts = (message[key].encode() for message in content for key in ("role", "content"))
        return _APART.join(texts), _PLAIN_EXCHANGE if record.exchange else _PLAIN_MESSAGES
    written = json.dumps(content, ensure_ascii=False, default=str)
    return written.encode(errors="backslashreplace"), _EXCHANGE if record.exchange else _MESSAGES


def _unpack(content: bytes) -> list[dict[str, str]]:
    """Return plain messages from their stored form."""
    texts = [text.decode() for text in content.split(_APART)]
    return [{"role": r, "content": c} for r, c in zip(texts[::2], texts[1::2], strict=True)]


def hash_records(records: RecordList | StoredRecords) -> np.ndarray:
    """Return a hash of each record's content."""
    if isinstance(records, StoredRecords):
        keys: np.ndarray = records.rows["key"]
        return keys
    contents = (_encode(record)[0] for record in records)
    return np.fromiter(map(xxhash.xxh3_64_intdigest, contents), np.uint64, len(records))
