"""Mixes data sets by weight, so that the records of each are trained on equally often."""

from __future__ import annotations

import dataclasses
import itertools
import statistics
from collections.abc import Callable, Iterator, Sequence

from thinwire.app.config.config import DataConfig
from thinwire.app.data import leaks
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks.batches import Pool, spaced_indices
from thinwire.app.tasks.pretrained.documents import split_passages
from thinwire.app.tasks.pretrained.earlier_runs import EarlierRuns
from thinwire.app.tasks.pretrained.validation import list_images, split_validation


@dataclasses.dataclass(frozen=True)
class Mix(Records):
    """The records of several data sets.

    ``train`` begins with the whole copies of data sets that each epoch takes. A data set whose
    share is no multiple of its size follows once more, as one of ``pools``.
    """

    pools: tuple[Pool, ...] = ()

    def list_sections(self) -> list[Sequence[Record]]:
        """Return the records that each epoch takes, and then those of each pool."""
        sizes = [pool.count for pool in self.pools]
        bounds = itertools.accumulate([len(self.train) - sum(sizes), *sizes], initial=0)
        return [self.train[start:stop] for start, stop in itertools.pairwise(bounds)]


def list_usual_epoch(dataset: Records) -> RecordList | StoredRecords:
    """Return the training records; of a mix, as many of each data set as an epoch takes."""
    if not isinstance(dataset, Mix):
        return dataset.train
    fixed, *sections = dataset.list_sections()
    epoch = RecordList(fixed)
    for pool, records in zip(dataset.pools, sections, strict=True):
        epoch += [records[at] for at in spaced_indices(pool.count, pool.drawn).tolist()]
    return epoch


def mix_datasets(
    data: DataConfig,
    earlier: EarlierRuns,
    read: Callable[[str], Records],
    splits: bool = False,
    count_samples: Callable[[Sequence[Record]], int] = len,
) -> Mix:
    """Mix data sets by repeating or thinning each to its share of the samples.

    The validation records are taken out first. With ``splits``, a long text counts as its passages.
    The total size stays the same, unless that would thin documents of at least the mean weight.
    """
    sets = {path: read(path) for path in data.weights}
    training: dict[str, Sequence[Record]] = {}
    validation, notes = RecordList(), [note for dataset in sets.values() for note in dataset.notes]
    for path, dataset in sets.items():
        training[path] = [*split_passages(dataset.train)] if splits else dataset.train
        if dataset.validation is None and data.validation != 0 and len(training[path]) > 1:
            training[path], held_out = split_validation(training[path], data, earlier)
            validation += held_out
        elif not (validation and data.validation_path):  # which all have read
            validation += dataset.validation or ()
    left_out = [item for dataset in sets.values() for item in dataset.left_out]
    test = RecordList(record for dataset in sets.values() for record in dataset.test or ())
    for path, records in training.items():
        cleaned = RecordList(records)
        training[path] = cleaned
        left_out += leaks.remove_held_out(cleaned, [validation, test]) or []
    if not (data.pinned or data.validation_path):
        left_out += _remove_held_out_images(training, validation)
    samples = {path: count_samples(records) for path, records in training.items()}
    unit = sum(samples.values()) / sum(data.weights.values())
    for path, weight in data.weights.items():
        # The pieces of a manual outnumber the chats beside it, but are all meant to be learned.
        if samples[path] > len(training[path]) and weight >= statistics.mean(data.weights.values()):
            unit = max(unit, samples[path] / weight)
    placed = []
    pools = []
    pooled: list[Record] = []
    for path, records in training.items():
        count = max(1, round(unit * data.weights[path] * (len(records) / samples[path])))
        notes.insert(0, f"{path}: {count:,} records an epoch, from its {len(records):,}")
        copies, rest = divmod(count, len(records))
        fixed = [*records] * copies
        if rest:
            pools.append(Pool(len(records), rest))
            pooled += records
        # The data sets take turns, so that packing puts no copies of a record into one sample.
        placed += [((k + 0.5) / len(fixed), record) for k, record in enumerate(fixed)]
    placed.sort(key=lambda pair: pair[0])
    return Mix(
        RecordList([*(record for _, record in placed), *pooled]),
        validation or None,
        test or None,
        left_out=tuple(left_out),
        unused=tuple(item for dataset in sets.values() for item in dataset.unused),
        fields=tuple(item for dataset in sets.values() for item in dataset.fields),
        notes=tuple(dict.fromkeys(notes)),
        unused_images=next(filter(None, (x.unused_images for x in sets.values())), None),
        pools=tuple(pools),
    )


def _remove_held_out_images(
    training: dict[str, Sequence[Record]], validation: Sequence[Record]
) -> Iterator[LeftOut]:
    """Leave out the chats whose images another data set has held out, unless they are most."""
    for path, records in training.items():
        paths = {record.path for record in records}
        held = list_images(chat for chat in validation if chat.path not in paths)
        others = [record for record in records if held.isdisjoint(list_images([record]))]
        if len(records) / 2 <= len(others) < len(records):
            training[path] = others
            yield LeftOut(path, "an image that is validated on", len(records) - len(others))
