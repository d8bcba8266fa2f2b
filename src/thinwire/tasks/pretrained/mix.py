"""Selects the training records: holds out a validation split, and mixes data sets by weight."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
import statistics
from collections.abc import Callable, Iterator, Sequence

from thinwire.config.config import ConfigError, DataConfig
from thinwire.data import leaks
from thinwire.data.record import Record, RecordList
from thinwire.data.records import Records
from thinwire.data.rules import switches

_PASSAGE = re.compile(r".{1,2000}[^\n]{0,2000}\n*", re.DOTALL)
_MIN_PROMPTS = 10  # With fewer, one prompt's pairs would be too much to hold out.


def split_validation(
    records: Sequence[Record], fraction: float, seed: int
) -> tuple[list[Record], list[Record]]:
    """Return the training and validation texts. Equal texts are always in the same split.

    So are preference pairs with equal prompts, unless there are only a few prompts.
    """

    def hash_content(content: object) -> bytes:
        return hashlib.sha256(f"{seed}:{json.dumps(content, sort_keys=True)}".encode()).digest()

    keys = [hash_content(record.content) for record in records]
    if records[0].rejected is not None:
        prompts = [
            hash_content(pair.content[: pair.prompt_length] or pair.content) for pair in records
        ]
        if len(set(prompts)) >= _MIN_PROMPTS:
            keys = prompts
    distinct = sorted(set(keys))
    held_keys = set(distinct[: min(max(1, round(fraction * len(distinct))), len(distinct) - 1)])
    if not held_keys:
        repeats = f", {len(records)} times" if len(records) > 1 else ""
        raise ConfigError(
            f"{records[0].where}: there is one text only{repeats}; give more, so that some can "
            "be kept for validation, or others with --data.validation, or set that to 0"
        )
    return (
        [record for record, at in zip(records, keys, strict=True) if at not in held_keys],
        [record for record, at in zip(records, keys, strict=True) if at in held_keys],
    )


def mix_datasets(
    data: DataConfig,
    read: Callable[[str], Records],
    splits: bool = False,
    count_samples: Callable[[Sequence[Record]], int] = len,
) -> Records:
    """Mix data sets by repeating or thinning each to its share of the samples.

    The validation records are taken out first. With ``splits``, a long text counts as its passages.
    The total size stays the same, unless that would thin documents of at least the mean weight.
    """
    sets = {path: read(path) for path in data.weights}
    training: dict[str, Sequence[Record]] = {}
    validation, notes = RecordList(), [note for dataset in sets.values() for note in dataset.notes]
    for path, dataset in sets.items():
        training[path] = [*_split_passages(dataset.train)] if splits else dataset.train
        if dataset.validation is None and data.validation != 0 and len(training[path]) > 1:
            training[path], held_out = split_validation(training[path], data.held_out, data.seed)
            validation += held_out
        elif not (validation and data.validation_path):  # which all have read
            validation += dataset.validation or ()
    left_out = [item for dataset in sets.values() for item in dataset.left_out]
    test = RecordList(record for dataset in sets.values() for record in dataset.test or ())
    if switches(data.rules).removes_leaks:
        for path, records in training.items():
            cleaned = RecordList(records)
            training[path] = cleaned
            left_out += leaks.remove_held_out(cleaned, [validation, test], data.rules) or []
    samples = {path: count_samples(records) for path, records in training.items()}
    unit = sum(samples.values()) / sum(data.weights.values())
    for path, weight in data.weights.items():
        # The pieces of a manual outnumber the chats beside it, but are all meant to be learned.
        if samples[path] > len(training[path]) and weight >= statistics.mean(data.weights.values()):
            unit = max(unit, samples[path] / weight)
    placed = []
    for path, records in training.items():
        count = max(1, round(unit * data.weights[path] * (len(records) / samples[path])))
        rounds = -(-count // len(records)) * len(records)
        placed += [
            ((k + 0.5) / count, records[k * rounds // count % len(records)]) for k in range(count)
        ]
        notes.insert(0, f"{path}: {count:,} records an epoch, from its {len(records):,}")
    return Records(
        RecordList(record for _, record in sorted(placed, key=lambda pair: pair[0])),
        validation or None,
        test or None,
        left_out=tuple(left_out),
        unused=tuple(item for dataset in sets.values() for item in dataset.unused),
        fields=tuple(item for dataset in sets.values() for item in dataset.fields),
        notes=tuple(dict.fromkeys(notes)),
    )


def _split_passages(records: Sequence[Record]) -> Iterator[Record]:
    for record in records:
        if isinstance(record.content, str):
            for passage in _PASSAGE.finditer(record.content):
                goes_on = passage.end() < len(record.content)
                yield dataclasses.replace(record, content=passage[0], unfinished=goes_on)
        else:
            yield record
