"""Notes what the jobs of a staying machine have written, and lists what is left of that.

The paths in a record are relative to the work folder, which is the working folder of each job.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import xxhash

from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.launch.agent.leftovers import count_bytes
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.transfer.inputs import RECEIVED
from thinwire.app.runs import migration
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import CLAIM, StoredRun
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import printable
from thinwire.utils.disk import write_json
from thinwire.utils.units import bytes_text

#: The folder with a record for each run, and a log for each job.
JOBS = Path("thinwire-jobs")
RUNS = "runs"


@dataclasses.dataclass(frozen=True)
class Record:
    """What the jobs of one run have written.

    Attributes:
        folders: The run folder, and the folders with received files.
        is_unfinished: Whether the run's training has yet to end.
        step: The last step of the training that has ended.
        files: The size of each file that has been received, or copied into the run folder.
        models: The folders in Hugging Face's cache that the jobs have used.
    """

    folders: Sequence[str] = ()
    is_unfinished: bool = False
    step: int = 0
    files: Mapping[str, int] = dataclasses.field(default_factory=dict)
    models: Sequence[str] = ()


def locate_record(identity: object) -> Path:
    """Return the record's file for a run's id, or for the sources of a job without a run."""
    return JOBS / f"{xxhash.xxh3_64_hexdigest(ascii(identity).encode())}.json"


def read_record(path: Path) -> Record | None:
    """Return a record, or None if the file is missing or is none."""
    with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
        values = json.loads(path.read_bytes())
        if re.fullmatch(r"[0-9a-f]{16}", path.stem) and "folders" in {**values}:
            return msgspec.convert(_migrate_record(values), Record)
    return None


def _migrate_record(values: dict[str, Any]) -> dict[str, Any]:
    """Let a record of 2b6fd98b, which has no step, cover all steps of its run."""
    if values.get("step") is None:
        return values | {"step": sys.maxsize}
    return values


def write_record(path: Path, record: Record) -> None:
    with contextlib.suppress(OSError):  # The job reports a full disk by itself.
        write_json(path, dataclasses.asdict(record))


def read_records(work: Path) -> dict[Path, Record]:
    """Return the records in a work folder by their files."""
    records = {path: read_record(path) for path in (work / JOBS).glob("*.json")}
    return {path: record for path, record in records.items() if record is not None}


def is_folder_of(folder: Path, path: Path) -> bool:
    """Return whether a folder has the run of the record at ``path``. Names are used again."""
    return locate_record(RunInfo.read_if_any(folder).run).name == path.name


def is_result_elsewhere(folder: Path, record: Record) -> bool:
    """Return whether the starting machine has got the result of the run in ``folder``."""
    # A join without --stay may have trained the run further.
    has_ended = RunInfo.read_if_any(folder).committed <= record.step
    # In elastic training, the machine with the summary has the result.
    is_here = StoredRun(folder).is_complete or not _is_copied(folder)
    return has_ended and not record.is_unfinished and not is_here


def _is_copied(folder: Path) -> bool:
    """Return whether the starting machine copies the checkpoints in a run folder."""
    with contextlib.suppress(ConfigError):
        return bool(migration.read_settings(folder).get("checkpoint.copy", True))
    return not (folder / CONFIG_FILE).exists()  # A machine that has not trained has no settings.


class Leftover(NamedTuple):
    """A folder that jobs have left on this machine, its bytes, and a few words on its content."""

    path: Path
    nbytes: int
    content: str


def list_leftovers(pair: Pair) -> list[Leftover]:
    """Return what the jobs in a pair's work folder have left on this machine."""
    if not pair.work_folder:
        return []
    work = Path(pair.work_folder)
    records = read_records(work)
    contents = {}
    for folder in sorted((work / RUNS).glob("*-joined*")):
        record = records.get(work / locate_record(RunInfo.read_if_any(folder).run))
        if record is not None and is_result_elsewhere(folder, record):
            contents[folder] = "a finished run, whose result the other machine has got"
        elif any(folder.glob("**/step-*")):
            kind = "an unfinished run" if record and record.is_unfinished else "a run"
            contents[folder] = f"the checkpoints of {kind}, perhaps their only copy"
        elif os.path.exists(folder / CLAIM):  # noqa: PTH110  It may not be readable.
            contents[folder] = "a run without checkpoints"
        else:
            contents[folder] = "files that no job has written"
    for root in pair.options.get("checkpoint.dir", ()):
        contents[Path(root)] = "the folder of --checkpoint.dir"
    contents[work / RECEIVED] = "received data and weights"
    for record in records.values():
        contents |= dict.fromkeys(map(Path, record.models), "a model in Hugging Face's cache")
    sized = (Leftover(path, count_bytes(path), content) for path, content in contents.items())
    return [leftover for leftover in sized if leftover.nbytes]


def format_leftovers(leftovers: Sequence[Leftover]) -> Iterator[str]:
    """Yield an indented row for each folder."""
    for path, nbytes, content in leftovers:
        yield f"  {bytes_text(nbytes):>8}  {printable(str(path))}: {content}"


def describe_leftovers(pair: Pair) -> str:
    """Return the lines that name what is left on this machine, or "" if nothing is."""
    rows = [*format_leftovers(list_leftovers(pair))]
    return "\n".join(["left on this machine:", *rows]) if rows else ""
