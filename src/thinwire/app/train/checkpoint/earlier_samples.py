"""Loads the data of a stored run, whose files today's reader may turn into other samples.

A run that has stored its samples does not notice a mend of reading. Any other run keeps its
held-out records, and takes the new samples if its files can be shown to be unchanged.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
from pathlib import Path
from typing import Any, TypeVar, cast

from thinwire.app.config.config import CAUSAL, KINDS, TEXTS, Config, ConfigError, ResolvedConfig
from thinwire.app.data.record import RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.stored import hash_records
from thinwire.app.runs import held_out, kept_samples, migration, split_hashes
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.checkpoint import run_data
from thinwire.utils.console.wrapping import to_stderr

C = TypeVar("C", bound=Config)


def load_run_data(config: C, folder: Path | None, scratch: Path | None) -> tuple[C, Data]:
    """Return the data of a new run or of that in ``folder``. Raises ConfigError.

    The settings gain the ``data.pinned`` and ``data.earlier_digests`` that go with the data.
    """
    task = task_of(config)
    digests = set() if folder is None else run_data.read_digests(config, folder)
    if folder is not None and digests:
        config = _recall_split(config, folder)
    data = task.load_data(config, scratch)
    if folder is None or digests <= {data.sha256}:
        return replace_data(config, pinned=data.pinned), data
    if config.data.own:  # The checkpoints have the digest of all machines' data.
        is_same = migration.is_migrating(folder) and bool(
            run_data.are_files_unchanged(config, folder)
        )
        return replace_data(config, earlier_digests=sorted(digests) if is_same else []), data
    # A run has checkpoints of two digests only while it migrates.
    is_same = data.sha256 in digests or _are_inputs_unchanged(config, data, folder)
    if data.sha256 not in digests and (is_same or data.images is not None):
        pinned = _read_pinned(config, folder, data)
        if pinned:
            data = task.load_data(replace_data(config, pinned=pinned), scratch)
    config = replace_data(config, pinned=data.pinned)
    if is_same:
        config = replace_data(config, earlier_digests=sorted(digests - {data.sha256}))
    return config, data


def load_scored_data(config: C, folder: Path, scratch: Path | None) -> tuple[C, Data]:
    """Like ``load_run_data``, for ``eval``. A run's own data are its stored held-out samples."""
    from thinwire.app.tasks.pretrained import sample_file
    from thinwire.app.tasks.pretrained.task import CausalTask
    from thinwire.app.tasks.pretrained.texts import Texts

    if config.data.is_whole:
        return config, task_of(config).load_data(config, scratch)
    data: Data | None = None
    path = folder / kept_samples.KEPT_SAMPLES / kept_samples.OWNED
    is_own = Path(str(config.data.path)).name not in (held_out.HELD_OUT, kept_samples.SAMPLES)
    if is_own and path.exists():
        CausalTask().load_facts(config, scratch).check_stages(config)
        try:
            data = sample_file.read_file(path)
        except sample_file.DamagedSamplesError as error:
            to_stderr(f"thinwire: note: {error}; the data are read again")
    if data is None:
        sampled = replace_data(config, is_sampled=True)  # Only held-out samples are scored.
        sampled, data = load_run_data(sampled, folder if is_own else None, scratch)
        config = replace_data(sampled, is_sampled=None)
    else:
        config = _recall_split(config, folder)
        digests = run_data.read_digests(config, folder)
        if data.sha256 not in digests:  # It has begun to migrate.
            config = replace_data(config, earlier_digests=sorted(digests))
    if isinstance(data, Texts) and KINDS[config.model.kind] == CAUSAL:
        data = data.drop_training()
    return config, data


def replace_data(config: C, **changes: Any) -> C:
    """Return settings, final or not, with other values in those of their data."""
    data = dataclasses.replace(config.data, **changes)
    if isinstance(config, ResolvedConfig):
        return cast(C, ResolvedConfig.freeze(config, data=data))
    return dataclasses.replace(config, data=data)


def _recall_split(config: C, folder: Path) -> C:
    """Return settings that split the data as the run did, whatever became of earlier runs."""
    pinned = config.data.pinned
    # Damaged samples are made again, and ``_read_pinned`` then finds the held-out records.
    with contextlib.suppress(ConfigError):
        pinned = pinned or split_hashes.read_split(folder).pinned
    return replace_data(config, pinned=pinned, is_split=True)


def _read_pinned(config: Config, folder: Path, data: Data) -> list[int]:
    """Return the hashes of the records that a run has held out, unless ``data`` hold out these."""
    try:
        records, _ = held_out.read_records(folder / held_out.HELD_OUT)
    except ConfigError:
        records = _draw_again(config, folder)
    hashes = {*hash_records(records).tolist()}
    present = held_out.parse_records(json.loads(data.held_out or "[]"))
    return sorted(hashes) if hashes != {*hash_records(present).tolist()} else []


def _draw_again(config: Config, folder: Path) -> RecordList:
    """Return the held-out texts of a run that has not stored them, as far as they can be found."""
    data = config.data
    if KINDS[config.model.kind] not in TEXTS or data.validation == 0 or kept_samples.is_sent(data):
        return RecordList()
    from thinwire.app.tasks.pretrained.documents import split_passages

    read = functools.partial(_read_candidates, is_mixed=bool(data.mix))
    if not data.mix:
        return RecordList(migration.recall_held_out(folder, config, read))
    held = RecordList()
    for path in data.weights:
        held += migration.recall_held_out(folder, replace_data(config, path=path, mix=()), read)
    return RecordList([*held, *split_passages(held)])  # A mix may hold a text out in passages.


def _read_candidates(config: Config, is_mixed: bool) -> Records | None:
    """Return a data set with the texts among which some are held out, if they are in memory."""
    from thinwire.app.tasks.pretrained import documents, facts, texts, tokens

    dataset = texts.read_records(config)
    if dataset.validation is not None or not isinstance(dataset.train, RecordList):
        return None
    records = [*dataset.train]
    if is_mixed and config.data.pack:
        records = [*documents.split_passages(records)]
    elif not is_mixed and (config.train.dpo or config.data.long_texts == "drop"):
        tokenizer = tokens.Tokenizer.from_config(config)
        limit = facts.load_facts(config).positions
        records = texts.make_builder(config, tokenizer, dataset, limit, None).drop_long(records)
    return dataclasses.replace(dataset, train=RecordList(records)) if records else None


def _are_inputs_unchanged(config: Config, data: Data, folder: Path) -> bool:
    """Return whether the run's records show that only the reader can have changed its samples."""
    if run_data.describe_changed_image(data, folder):
        return False
    # Without its own copy, a run may have been given another tokenizer or template.
    has_tokenizer = KINDS[config.model.kind] not in TEXTS or config.model.kept is not None
    return has_tokenizer and bool(run_data.are_files_unchanged(config, folder))
