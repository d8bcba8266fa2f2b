"""Notes which folders the jobs of a staying machine make, and deletes the old ones.

All paths are relative to the work folder, which is the working folder of this process.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from thinwire.utils.disk import write_json
from thinwire.utils.json_records import parse_record

#: The folder with a record for each run, and a log for each job.
JOBS = Path("thinwire-jobs")
_LOGS = 20
_DAY_S = 86400


@dataclasses.dataclass(frozen=True)
class _Record:
    """The folders that the jobs of one run have used, and whether its training has yet to end."""

    folders: Sequence[str] = ()
    is_unfinished: bool = False


def record_use(name: str, folders: Iterable[Path], is_unfinished: bool | None) -> None:
    """Add folders to the record ``name``. With None for ``is_unfinished``, that stays as it is."""
    path = JOBS / f"{name}.json"
    record = _read_record(path)
    if is_unfinished is None:
        is_unfinished = record.is_unfinished
    record = _Record(sorted({*record.folders, *map(str, folders)}), is_unfinished)
    with contextlib.suppress(OSError):  # The job reports a full disk by itself.
        write_json(path, dataclasses.asdict(record))


def _read_record(path: Path) -> _Record:
    with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
        return parse_record(_Record, json.loads(path.read_bytes()))
    return _Record()


def delete_old_folders(runs: int, days: float, is_in_use: Callable[[Path], bool]) -> None:
    """Keep the folders of the last ``runs`` finished runs, and for ``days`` those of the others."""
    used_at = {path: path.stat().st_mtime for path in JOBS.glob("*.json")}
    records = {path: _read_record(path) for path in sorted(used_at, key=used_at.__getitem__)}
    finished = [path for path, record in records.items() if not record.is_unfinished]
    unfinished = [path for path in records if path not in finished]
    old = finished[: max(0, len(finished) - runs)]
    old += [path for path in unfinished if time.time() > used_at[path] + days * _DAY_S]
    # Runs of one model share its weights.
    kept = {folder for path in records.keys() - old for folder in records[path].folders}
    for path in old:
        folders = [Path(folder) for folder in records[path].folders if folder not in kept]
        if any(map(is_in_use, folders)):
            continue
        for folder in folders:
            if Path.cwd() in folder.resolve().parents:
                shutil.rmtree(folder, ignore_errors=True)
        path.unlink()
    for log in sorted(JOBS.glob("*.log"))[:-_LOGS]:
        log.unlink()
