"""Recognizes a run's own data in the file that ``thinwire eval`` was given, whatever its name."""

from __future__ import annotations

import dataclasses
import filecmp
from pathlib import Path

from thinwire import ranks
from thinwire.config import by_name, resumed_settings
from thinwire.config.config import Config, ConfigError, ResolvedConfig
from thinwire.tasks.base import Data
from thinwire.tasks.registry import task_of
from thinwire.train.checkpoint.latest import LatestCheckpoint


def load_as_trained(
    config: Config, folder: Path, latest: LatestCheckpoint
) -> tuple[Config, Data] | None:
    """Return the settings and the data with the run's own splits (collective).

    Returns None if ``config.data.path`` has other data than those of the run in ``folder``.
    """
    trained = by_name.build(resumed_settings.read_values(folder, ""))
    is_copy = _is_same_file(str(config.data.path), trained.data.path)
    path = trained.data.path if is_copy else config.data.path
    train = dataclasses.replace(
        config.train, samples=trained.train.samples, quick=trained.train.quick
    )
    config = ResolvedConfig.of(
        config, data=dataclasses.replace(trained.data, path=path), train=train
    )
    try:
        data = task_of(config).load_data(config)
    except ConfigError:  # The run could not have been trained on them.
        data = None

    # If the run's file has moved, only the digest in the checkpoint tells.
    digests = [shard.manifest.get("text") for shard in latest.shards.values()]
    is_own = data is not None and (is_copy or data.sha256 in digests)
    answers = ranks.gather_json([data is not None, is_own])
    if data is None or not all(is_read for is_read, _ in answers):
        return None
    return (config, data) if any(is_own for _, is_own in answers) else None


def _is_same_file(path: str, other: str | None) -> bool:
    """Return whether two paths name the same file or folder, or files with the same bytes."""
    try:
        return other is not None and (
            Path(path).samefile(other) or filecmp.cmp(path, other, shallow=False)
        )
    except OSError:
        return False
