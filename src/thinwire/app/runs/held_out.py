"""Keeps the held-out samples of a run, since an edited file would be split in another way."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.config.config import ConfigError, DataConfig
from thinwire.app.data.record import ImageFile, Record, RecordList
from thinwire.app.runs import kept_data
from thinwire.utils.console.errors import blame

#: It is hidden for the same reason as ``KEPT_DATA``.
HELD_OUT = ".held-out.json"
_MAX_CHARACTERS = 8_000_000  # Every process that reads the samples parses them.


def serialize_records(records: Sequence[Record]) -> str:
    """Return records as JSON, or "" if there are none or they are too large to keep."""
    if not 0 < sum(record.size for record in records) <= _MAX_CHARACTERS:
        return ""
    return json.dumps([*map(dataclasses.asdict, records)], default=str)


def hash_run_files(data: DataConfig, folder: Path) -> str:
    """Return ``hash_files`` of the data that a run has read, or "" if they have changed since."""
    kept = kept_data.read_kept_data(folder)
    if kept is not None and kept.base:
        return hash_files(map(kept.locate_copy, kept.stamps))
    if kept is not None and kept.find_change(data):
        return ""
    return hash_files(kept_data.stamp_files(data))


def store_records(serialized: str, digest: str, folder: Path) -> None:
    """Write the result of ``serialize_records`` into a run folder, with the digest of its data."""
    # Without this file, eval says that the scored samples may have been trained on.
    with contextlib.suppress(OSError):
        document = {"sha256": digest, "records": json.loads(serialized)}
        (folder / HELD_OUT).write_text(json.dumps(document), encoding="utf-8")


def read_records(path: Path) -> tuple[RecordList, str]:
    """Return the records in such a file, and the digest of the run's data. Raises ConfigError."""
    with blame(f"can't read {path}", OSError, ValueError, LookupError, TypeError):
        document = json.loads(path.read_bytes())
        return parse_records(document["records"]), document["sha256"]


def parse_records(values: Iterable[Any]) -> RecordList:
    """Return the records from the JSON values that ``serialize_records`` has written."""
    records = RecordList(Record(**fields) for fields in values)
    for record in records:
        record.images = msgspec.convert(record.images, tuple[ImageFile, ...])
    return records


def replaces_files(data: DataConfig, folder: Path) -> bool:
    """Return whether the run in ``folder`` has kept its samples, and its files have changed."""
    digest = read_digest(folder)
    return digest is not None and digest != hash_files(kept_data.stamp_files(data))


def read_digest(folder: Path) -> str | None:
    """Return the digest of the files that a run was trained on, if it has kept its samples."""
    try:
        return read_records(folder / HELD_OUT)[1]
    except ConfigError:
        return None


def hash_files(paths: Iterable[str | Path]) -> str:
    """Return the SHA-256 of a file, or that of the sorted digests of several; "" of none."""
    digests = []
    for path in paths:
        # The readers say why a file can't be read.
        with contextlib.suppress(OSError), Path(path).open("rb") as file:
            digests.append(hashlib.file_digest(file, "sha256").hexdigest())
    joined = "".join(sorted(digests))
    return hashlib.sha256(joined.encode()).hexdigest() if len(digests) > 1 else joined
