"""Stands in for what the releases up to 3cc7fdf6 did not record of a run's data.

They kept neither a digest of the files nor the held-out records. Both are needed only if today's
reader makes other samples of the files.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.app.runs.migration.folder import EARLIER, find_earlier_settings, read_earlier_format

if TYPE_CHECKING:
    from thinwire.app.config.config import DataConfig
    from thinwire.app.data.record import Record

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
    folder: Path, data: DataConfig, read_data_sets: Callable[[], Iterable[Sequence[Record]]]
) -> list[Record]:
    """Return the records that a run has held out without storing them, by drawing them again.

    ``read_data_sets`` returns the records of each data set from which the run holds some out.
    """
    if read_earlier_format(folder) > 7:
        return []
    return [record for records in read_data_sets() for record in draw_held_out(records, data)]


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
