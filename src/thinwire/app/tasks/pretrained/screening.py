"""Finds the records that a model's template or processor refuses, and leaves them out."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Sequence
from typing import TypeVar

import numpy as np

from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.unusable import Fault, Faults, TooManyUnusableError, Tried
from thinwire.app.tasks.base import NO_LIMIT
from thinwire.app.tasks.batches import spaced_indices
from thinwire.app.tasks.pretrained.image_chats.catalog import find_unusable_images, show_images
from thinwire.app.tasks.pretrained.preferences.tokens import encode_pairs
from thinwire.app.tasks.pretrained.tokens import Tokenizer, iter_chunks
from thinwire.utils.console.words import printable
from thinwire.utils.errors import is_caused_by

T = TypeVar("T")
_CHUNK = 64  # records that are tried together, and one by one only if that fails
_NUM_INSPECTED = 501  # records that are looked at if the data are on disk


def keep_usable(
    config: Config, tokenizer: Tokenizer, records: Sequence[Record], faults: Faults | None = None
) -> RecordList:
    """Return the records that can be tokenized, and add the others to ``faults``.

    Raises ConfigError for a fault that is not that of a row.
    """
    usable = RecordList()
    for chunk in iter_chunks(records, _CHUNK):
        if _find_error(config, tokenizer, chunk) is None:
            usable += chunk
            continue
        for record in chunk:
            error = _find_error(config, tokenizer, [record])
            if error is None:
                usable.append(record)
                continue
            # The error of a row begins with its place.
            before, _, rest = str(error).partition(printable(record.where))
            if before:
                raise error
            if faults is not None:
                reason = rest.removeprefix(": ") if rest.startswith(":") else f"it{rest}"
                faults.add(Fault.of_row(record.path, record.place, reason))
    return usable


def _find_error(
    config: Config, tokenizer: Tokenizer, records: Sequence[Record]
) -> ConfigError | None:
    chats = [record for record in records if not isinstance(record.content, str)]
    try:
        if config.train.dpo:
            collections.deque(encode_pairs(chats, tokenizer), maxlen=0)
        elif KINDS[config.model.kind] == CAUSAL:
            tokenizer.encode_rows(chats, config.data.loss, config.model.context or None)
        else:
            tokenizer.encode_for_classifier(chats, NO_LIMIT)
    except ConfigError as error:
        return error
    return None


def select_inspected(
    config: Config, tokenizer: Tokenizer, records: Sequence[Record]
) -> Sequence[Record]:
    """Return records in memory as they are, and of others a tuple of some that are usable."""
    if isinstance(records, list):
        return records
    sample = [records[at] for at in spaced_indices(len(records), _NUM_INSPECTED).tolist()]
    return tuple(keep_usable(config, tokenizer, sample))


def screen_dataset(config: Config, tokenizer: Tokenizer, dataset: Records) -> Records:
    """Return a data set without its unusable records. Raises DataError if they are too many.

    A training split on disk stays as it is, since it is screened while it is tokenized.
    """
    faults = Faults()
    parts = dict(dataset.parts)
    reasons = find_unusable_images(config, tokenizer, dataset.list_image_chats())
    if reasons:
        parts = {name: _drop_images(part, reasons, faults) for name, part in parts.items()}
    in_memory = [part for part in parts.values() if isinstance(part, RecordList)]
    show_images(config, tokenizer, [chat for part in in_memory for chat in part if chat.images])
    for name, part in parts.items():
        if name != "train" or isinstance(part, RecordList):
            parts[name] = keep_usable(config, tokenizer, part, faults)
    tokenizer.images = None  # The images of the chats that are left are numbered anew.
    if not parts["train"]:  # The fault is that of the model or of the settings.
        return dataset
    validation = parts.get("validation")
    if not validation and isinstance(parts["train"], RecordList):
        validation = None  # Others are held out instead, which records on disk do not allow.
    screened = dataclasses.replace(
        add_faults(dataset, faults),
        train=parts["train"],
        validation=validation,
        test=parts.get("test") or None,
    )
    tried = Tried.ALL if dataset.complete else Tried.FIRST
    Faults(screened.unusable).check(count_other_rows(screened), tried)
    return screened


def add_faults(dataset: Records, faults: Faults) -> Records:
    """Return a data set that also counts these rows as left out, in one entry for each reason."""
    known = Faults(dataset.unusable).list_left_out()
    others = [item for item in dataset.left_out if item not in known]
    joined = Faults([*dataset.unusable, *faults.to_tuple()])
    left_out = (*joined.list_left_out(), *others)
    return dataclasses.replace(dataset, left_out=left_out, unusable=joined.to_tuple())


def retry_screened(
    action: Callable[[Records], T], dataset: Records, read_screened: Callable[[], Records]
) -> T:
    """Return ``action`` of a data set or, if that fails, of the same without unusable records.

    Most files have none, and are not tokenized a second time to look for them.
    """
    try:
        return action(dataset)
    except ConfigError as error:
        if is_caused_by(error, TooManyUnusableError):
            raise
        screened = read_screened()
        if screened.left_out == dataset.left_out:
            raise
    return action(screened)


def _drop_images(records: Sequence[Record], reasons: dict[str, str], faults: Faults) -> RecordList:
    """Return the records without an image that ``reasons`` has, and count the others."""
    usable = RecordList()
    for record in records:
        reason = next((reasons[x.digest] for x in record.images if x.digest in reasons), None)
        if reason is None:
            usable.append(record)
        else:
            faults.add(Fault.of_row(record.path, record.place, reason))
    return usable


def check_faults(
    earlier: Sequence[Fault], faults: Faults, rows: collections.Counter[str], tried: Tried
) -> None:
    """Apply the rule for unusable rows to ``faults`` among so many ``rows`` of each file."""
    others = rows.copy()
    for fault in faults.to_tuple():
        others[fault.path] -= fault.count
    if faults.to_tuple():
        Faults([*earlier, *faults.to_tuple()]).check(others, tried)


def count_other_rows(dataset: Records) -> collections.Counter[str]:
    """Return how many rows of each file are records, or are left out although they are usable."""
    counts = sum(map(count_by_file, dataset.parts.values()), collections.Counter[str]())
    for item in dataset.left_out:
        if item.what in counts:
            counts[item.what] += item.count
    for fault in dataset.unusable:  # These are among the rows that are left out.
        if fault.path in counts:
            counts[fault.path] -= fault.count
    return counts


def count_by_file(records: RecordList | StoredRecords) -> collections.Counter[str]:
    """Return how many records each file has."""
    counts = collections.Counter[str]()
    if len(records):
        paths, numbers = records.files()
        for path, count in zip(paths, np.bincount(numbers), strict=False):
            counts[path] += int(count)
    return counts
