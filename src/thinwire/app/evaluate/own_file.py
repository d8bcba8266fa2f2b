"""Recognizes a run's own data in the file that ``thinwire eval`` was given, whatever its name."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from thinwire import ranks
from thinwire.app.config import by_name
from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.data import files
from thinwire.app.runs.checkpoint.latest import scan_shards
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.checkpoint.earlier_samples import load_scored_data
from thinwire.app.train.checkpoint.run_data import describe_data_change, has_outlived_files


def prefer_held_out(
    config: Config, data: Data, run_folder: RunFolder, log: Callable[[str], None]
) -> tuple[Config, Data]:
    """Return the settings and the data to score: with the run's splits, if they are its own.

    This is collective.
    """
    own = _load_as_trained(config, run_folder) if config.data.is_whole else None
    if own is None:
        return config, data
    if own[0].data.validation == 0:
        log(f"note: the run has held nothing out, so it was trained on {data.source}")
        return config, data
    if describe_data_change(*own, run_folder.folder) is None:  # The scores' notes name a change.
        log(f"note: {data.source} has the run's own data, so the held-out ones are scored")
    return own


def _load_as_trained(config: Config, run_folder: RunFolder) -> tuple[Config, Data] | None:
    """Return the settings and the data with the run's own splits, or None for other data."""
    trained = by_name.build(StoredRun(run_folder.folder).read_values())
    if trained.data.own and not config.data.own:  # Other machines may get only the named file.
        return None
    is_copy = files.is_same(str(config.data.path), trained.data.path, by_content=True)
    is_named = files.is_same(str(config.data.path), trained.data.path)
    path = trained.data.path if is_copy else config.data.path
    train = dataclasses.replace(
        config.train, samples=trained.train.samples, quick=trained.train.quick
    )
    model = dataclasses.replace(config.model, context=trained.model.context)
    encoding = config.data.encoding or (trained.data.encoding if is_copy else None)
    files_read = dataclasses.replace(trained.data, path=path, encoding=encoding)
    config = ResolvedConfig.freeze(config, data=files_read, model=model, train=train)
    try:
        if is_named or (is_copy and not has_outlived_files(trained.data, run_folder.folder)):
            config, data = load_scored_data(config, run_folder.folder, None)
        else:
            data = task_of(config).load_data(config.with_sampled_data())
    except ConfigError:  # The run could not have been trained on them.
        data = None

    # The run's file may have moved, or have been edited before it was copied. Then only the digest
    # in the checkpoint tells.
    checkpoints = scan_shards(run_folder, with_backup=True).shards.values()
    digests = [shard.manifest.get("text") for shards in checkpoints for shard in shards.values()]
    is_own = data is not None and (
        is_named or not {data.sha256, *config.data.earlier_digests}.isdisjoint(digests)
    )
    answers = ranks.gather_json([data is not None, is_own])
    if data is None or not all(is_read for is_read, _ in answers):
        return None
    return (config, data) if any(is_own for _, is_own in answers) else None
