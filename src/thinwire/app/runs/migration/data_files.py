"""Stands in for what the releases up to 3cc7fdf6 did not record of a run's data.

They kept neither a digest of the files nor the held-out records. Both are needed only if today's
reader makes other samples of the files.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.runs.migration.folder import EARLIER, find_earlier_settings, read_earlier_format

if TYPE_CHECKING:
    from thinwire.app.config.config import Config, DataConfig
    from thinwire.app.data.record import Record
    from thinwire.app.data.records import Records

_CONFIRMED = "data-confirmed"  # among the earlier files
_MIN_PROMPTS = 10  # From this many on, the pairs of one prompt were held out together.


def confirm_files(folder: Path) -> None:
    """Note that the user has named the data of a run that is migrating. Raises OSError."""
    if (folder / EARLIER).is_dir():
        (folder / EARLIER / _CONFIRMED).touch()


def is_vouched_for(folder: Path, paths: Sequence[str]) -> bool:
    """Return whether the user or the dates of its files say that a run's data are unchanged.

    An earlier release has compared the samples at each start, and has then written its settings.
    """
    settings = find_earlier_settings(folder)
    if settings is None:
        return False
    if (folder / EARLIER / _CONFIRMED).exists():
        return True
    start = settings.stat().st_mtime_ns
    return bool(paths) and all(Path(path).stat().st_mtime_ns <= start for path in paths)


def recall_held_out(
    folder: Path, config: Config, read_candidates: Callable[[Config], Records | None]
) -> list[Record]:
    """Return the records that a run has held out without storing them, by drawing them again.

    The draw depends on their content, so it misses those that today's reader converts otherwise.

    Args:
        folder: The run's folder.
        config: Its settings.
        read_candidates: Returns the records among which a run with some settings draws, as the
            training split, or None if it draws none.
    """
    if read_earlier_format(folder) > 7:
        return []
    dataset = read_candidates(config)
    if dataset is None:
        return []
    if not (config.train.dpo and "prompt" in dataset.columns):
        return draw_held_out(dataset.train, config.data)
    # TRL's pairs of texts got no chat template, as they get none under this loss.
    data = dataclasses.replace(config.data, loss="completion")
    plain = read_candidates(dataclasses.replace(config.draft(), data=data)) or dataset
    places = {pair.where for pair in draw_held_out(plain.train, data)}
    return [pair for pair in dataset.train if pair.where in places]


def draw_held_out(records: Sequence[Record], data: DataConfig) -> list[Record]:
    """Return the records with the lowest seeded hashes. Each counted alone, and none was cut."""

    def hash_content(content: object) -> bytes:
        text = f"{data.seed}:{json.dumps(content, sort_keys=True)}"
        return hashlib.sha256(text.encode()).digest()

    keys = [hash_content(record.content) for record in records]
    if records[0].rejected is not None:
        prompts = [hash_content(x.content[: x.prompt_length] or x.content) for x in records]
        if len(set(prompts)) >= _MIN_PROMPTS:
            keys = prompts
    distinct = sorted(set(keys))
    count = min(max(1, round(data.held_out * len(distinct))), len(distinct) - 1)
    held = set(distinct[:count])
    return [record for record, key in zip(records, keys, strict=True) if key in held]
