"""Deletes the old files of a staying machine: only those of its jobs, and no result's only copy.

Files are deleted one by one, and folders only once they are empty, since the owner may have put
something anywhere. The work folder is the working folder. The files of checkpoints are named here
again, since the modules that write them import torch.
"""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from thinwire.app.config.spelling import BACKUP, BASE_ROWS, CONFIG_FILE
from thinwire.app.launch.agent.leftovers import is_in_use
from thinwire.app.launch.pairing import folders
from thinwire.app.launch.pairing.folders import JOBS, Record
from thinwire.app.launch.pairing.options import Limits
from thinwire.app.launch.protocol.conversation import partial_path
from thinwire.app.launch.transfer.inputs import RECEIVED
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.stored_run import CLAIM
from thinwire.utils.console.words import counted, printable
from thinwire.utils.lock import LOCK_FILE
from thinwire.utils.units import bytes_text

LOG_NAME = "%Y-%m-%d-%H%M%S.log"
_LOG = re.compile(r"\d{4}-\d\d-\d\d-\d{6}\.log")
_LOGS = 20
_DAY_S = 86400
_MANIFEST = "manifest.json"
#: The files of the shards that a killed rank was writing or deleting.
_UNFINISHED = (".step-????????/*", ".step-????????.deleted/*")
#: The files of a machine's stages, which no list names, and the lock of a received folder.
_STAGE_FILE = re.compile(
    r"\.?[0-9a-f]{16}\.safetensors(\.xxh3)?(\.part)?|thinwire-partial\.json|\.slot|\.lock"
)


def delete_old_files(limits: Limits) -> Iterator[str]:
    """Delete what is older than the limits allow, and yield a line for each folder and log."""
    records = folders.read_records(Path())
    used_at = {path: path.stat().st_mtime for path in records}
    paths = sorted(records, key=used_at.__getitem__, reverse=True)
    finished = [path for path in paths if not records[path].is_unfinished]
    reasons = dict.fromkeys(finished[limits.runs :], f"beyond --keep-runs {limits.runs}")
    for path in paths:
        if path not in finished and time.time() > used_at[path] + limits.days * _DAY_S:
            reasons[path] = f"beyond --keep-days {limits.days:g}"
    # Runs of one model share its weights.
    needed = {folder for path in records.keys() - reasons for folder in records[path].folders}
    for path, reason in reasons.items():
        own = [Path(folder) for folder in records[path].folders if folder not in needed]
        if not any(map(is_in_use, own)):
            yield from _tidy_run(path, records[path], own, reason)
    logs = sorted(path for path in JOBS.glob("*.log") if _LOG.fullmatch(path.name))
    for log in logs[:-_LOGS]:
        log.unlink()
        yield f"deleted {log}, since the last {_LOGS} logs are kept"


def _tidy_run(path: Path, record: Record, own: list[Path], reason: str) -> Iterator[str]:
    """Delete the dispensable files in a record's ``own`` folders, and in the end the record."""
    for folder in own:
        if folder.parent == RECEIVED:
            files = [*_iter_received(folder, record)]
        elif not folders.is_folder_of(folder, path):
            continue
        elif folders.is_result_elsewhere(folder, record):
            files = [*_iter_finished_run(folder, record)]
        else:
            files = [*_iter_backed_up(folder)]
        nbytes = _delete_files(files, folder)
        if nbytes:
            line = f"deleted {bytes_text(nbytes)} in {printable(str(folder))}, {reason}"
            left = sum(file.is_file() for file in folder.rglob("[!.]*"))
            yield f"{line}; it keeps {counted(left, 'other file')}" if left else line
    if not any(folders.is_folder_of(Path(folder), path) for folder in record.folders):
        path.unlink()


def _iter_recorded(folder: Path, record: Record) -> Iterator[Path]:
    """Yield the files of a record that are in ``folder``, unless somebody has edited them."""
    for name, size in record.files.items():
        file = Path(name)
        if file.is_relative_to(folder):
            yield partial_path(file)
            if file.is_file() and file.stat().st_size == size:
                yield file


def _iter_received(folder: Path, record: Record) -> Iterator[Path]:
    yield from _iter_recorded(folder, record)
    yield from (file for file in folder.rglob("*") if _STAGE_FILE.fullmatch(file.name))


def _iter_finished_run(folder: Path, record: Record) -> Iterator[Path]:
    """Yield all files that jobs have written in a run folder."""
    yield from _iter_recorded(folder, record)
    yield from (folder / CLAIM / name for name in (LOCK_FILE, "trial.json"))
    for parent in (folder / BACKUP, folder):
        for rank in _list_ranks(parent):
            yield from _iter_rank(rank, _list_shards(rank))
        # The run's id goes last, so that the folder is still recognized after an interruption.
        yield from (parent / name for name in (BASE_ROWS, CONFIG_FILE, RUN_FILE))


def _iter_backed_up(folder: Path) -> Iterator[Path]:
    """Yield the checkpoints of an unfinished run that would add nothing to its backup.

    A backup is made from the starting machine's copy, which may be missing without one.
    """
    backup = [{*_list_shards(rank)} for rank in _list_ranks(folder / BACKUP)]
    backup_step = max(set.intersection(*backup), default=0) if backup else 0
    ranks = _list_ranks(folder)
    is_whole_model = len(ranks) >= len(backup)
    for rank in ranks if backup_step else ():
        shards = _list_shards(rank)
        if is_whole_model:
            shards = {step: shard for step, shard in shards.items() if step <= backup_step}
        yield from _iter_rank(rank, shards)


def _list_ranks(parent: Path) -> list[Path]:
    return [path for path in parent.glob("rank-*") if re.fullmatch(r"rank-\d+", path.name)]


def _list_shards(rank: Path) -> dict[int, list[Path]]:
    """Return the files of a rank's shards by their steps, as their manifests list them."""
    shards = {}
    for path in rank.glob(f"step-*/{_MANIFEST}"):
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
            manifest = json.loads(path.read_bytes())["manifest"]
            # The owner may have kept a copy under another name.
            if path.parent.name == f"step-{manifest['step']:08d}":
                shards[manifest["step"]] = [*(path.parent / x for x in manifest["files"]), path]
    return shards


def _iter_rank(rank: Path, shards: dict[int, list[Path]]) -> Iterator[Path]:
    """Yield the files of some shards of a rank, and its other files if no shard is left."""
    for files in shards.values():
        yield from files
    if shards.keys() == _list_shards(rank).keys():
        for pattern in ("references/*.rows", f"**/{LOCK_FILE}", ".held-*", *_UNFINISHED):
            yield from rank.glob(pattern)


def _delete_files(files: Iterable[Path], folder: Path) -> int:
    """Delete files in ``folder``, and the folders that this empties. Return the bytes."""
    root = folder.parent.resolve() / folder.name  # All runs may lie on another disk.
    nbytes = 0
    for file in files:
        # A link, or a name in a manifest, may lead to files of the owner.
        if not file.is_relative_to(folder) or file.resolve() != root / file.relative_to(folder):
            continue
        with contextlib.suppress(OSError):  # Most of these files need not exist.
            size = file.stat().st_size
            file.unlink()
            nbytes += size
            for parent in file.parents[: len(file.parts) - len(folder.parts)]:
                parent.rmdir()
    return nbytes
