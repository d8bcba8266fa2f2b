"""Tokenizes the training records of a run, in the way that their size and their mix ask for."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from thinwire.app.config.config import CAUSAL, KINDS
from thinwire.app.data.record import Record
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.unusable import Faults, Tried
from thinwire.app.tasks.pretrained.earlier_runs import hash_trained
from thinwire.app.tasks.pretrained.large_split import tokenize_stored
from thinwire.app.tasks.pretrained.mix import Mix
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit, concat_splits
from thinwire.app.tasks.pretrained.screening import check_faults, count_other_rows, keep_usable
from thinwire.app.tasks.pretrained.shares import count_targets_by_file, describe_shares


@dataclasses.dataclass(frozen=True)
class Training:
    """A training split, and what has been found while it was made.

    Attributes:
        hashes: The result of ``hash_trained`` for the records that it has.
        faults: The unusable records of large data, which no screening has found before.
        digest: For large data, the bytes that stand for the split in the digest of the run's data.
        largest_token: For large data, the highest id.
    """

    split: TextSplit
    notes: Sequence[str]
    hashes: np.ndarray | None = None
    faults: Faults = dataclasses.field(default_factory=Faults)
    digest: bytes | None = None
    largest_token: int = 0


def build_training_split(
    builder: SplitBuilder, dataset: Records, records: Sequence[Record], scratch: Path | None
) -> Training:
    """Tokenize the ``records`` of ``dataset`` that are not held out. Raises DataError.

    ``scratch`` is the argument of ``tokenize_stored``.
    """
    faults = Faults()
    if isinstance(records, StoredRecords):
        if records is not dataset.validation:  # Scores need the records whole and in order.
            return _build_large(builder, dataset, scratch)
        records = keep_usable(builder.config, builder.tokenizer, records, faults)
        check_faults(dataset.unusable, faults, count_other_rows(dataset), Tried.ALL)
    if isinstance(dataset, Mix) and dataset.pools:
        split, targets = _build_mix(builder, dataset)
    else:
        split = builder.build_split(records)
        targets = count_targets_by_file(split)
    return Training(split, _describe_shares(builder, targets), hash_trained(records), faults)


def _build_large(builder: SplitBuilder, dataset: Records, scratch: Path | None) -> Training:
    large = tokenize_stored(builder, dataset, scratch)
    notes = []
    if large.split.is_partial and not large.split.is_sampled:
        notes.append(
            f"the steps need only a part of the data, so {large.num_taken:,} of "
            f"{len(dataset.train):,} records are drawn at random and tokenized; the counts are of "
            "these"
        )
    notes += _describe_shares(builder, large.targets)
    return Training(
        large.split, notes, large.hashes, large.faults, large.digest, large.largest_token
    )


def _build_mix(builder: SplitBuilder, mix: Mix) -> tuple[TextSplit, collections.Counter[str]]:
    """Return the split of a mix, and the targets that an epoch takes from each file.

    Each pool is packed alone, so that a sample has the same tokens in every epoch that takes it.
    """
    sections = []
    pools = []
    targets = collections.Counter[str]()
    for records, pool in zip(mix.list_sections(), [None, *mix.pools], strict=True):
        if not records:
            continue
        section = builder.pack_split(builder.build_split(records))
        count = section.count_samples()
        share = 1.0
        if pool is not None and count:
            pools.append(pool.rescale(count))
            share = pools[-1].drawn / count
        sections.append(section)
        for path, size in count_targets_by_file(section).items():
            targets[path] += round(share * size)
    return dataclasses.replace(concat_splits(sections), pools=pools), targets


def _describe_shares(builder: SplitBuilder, by_file: collections.Counter[str]) -> list[str]:
    config = builder.config
    if KINDS[config.model.kind] != CAUSAL:
        return []
    return describe_shares(by_file, config.data.is_whole)
