"""Chooses the folder in which a staying machine works, all of whose files the other one can read.

A folder becomes a work folder only while it has no file of the user, and is then marked. What its
owner puts into it later is meant for the jobs.
"""

from __future__ import annotations

import itertools
import os
import tempfile
from pathlib import Path

from thinwire.app.launch.pairing.folders import JOBS, RUNS
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.transfer.inputs import RECEIVED
from thinwire.app.runs.stored_run import CLAIM
from thinwire.utils.console.errors import blame

_NAME = "thinwire-work"
_MARK = JOBS / ".work-folder"


def choose_work_folder(out: str | None, pair: Pair | None) -> Path:
    """Return the work folder, which need not exist yet. Raises ConfigError.

    It is the folder of ``--out`` or of the pair, unless that has other files. Otherwise it is a
    new folder in there, or for a new pair in the working folder.
    """
    stored = Path(pair.work_folder) if pair is not None and pair.work_folder else None
    with blame("can't find a work folder", OSError, RuntimeError):
        wanted = stored if out is None else Path(out).expanduser().absolute()
        if wanted is None:
            # A service begins in the root folder, in which it can't write.
            is_above_home = Path.home().resolve().is_relative_to(Path.cwd())
            return _name_new_folder(Path.home() if is_above_home else Path.cwd())
        if _is_for_jobs(wanted):
            return wanted
        # The same --out may be typed at each start.
        if stored is not None and stored.parent == wanted and _is_for_jobs(stored):
            return stored
        return _name_new_folder(wanted)


def check_work_folder(work: Path) -> None:
    """Raise OSError if a work folder can't be written or made. This leaves nothing behind."""
    existing = next(path for path in (work / JOBS, work, *work.parents) if path.exists())
    tempfile.TemporaryFile(dir=existing).close()


def enter_work_folder(pair: Pair) -> None:
    """Work in the pair's folder, which its owner may have deleted meanwhile. Raises OSError."""
    work = Path(pair.work_folder)
    work.mkdir(0o700, parents=True, exist_ok=True)
    (work / JOBS).mkdir(exist_ok=True)
    (work / _MARK).touch()
    os.chdir(work)


def _name_new_folder(parent: Path) -> Path:
    names = itertools.chain([_NAME], (f"{_NAME}-{number}" for number in itertools.count(2)))
    return next(parent / name for name in names if not os.path.lexists(parent / name))


def _is_for_jobs(folder: Path) -> bool:
    """Return whether a folder is marked, or has nothing but the files of jobs."""
    if not folder.exists() or (folder / _MARK).exists():
        return True
    # A new folder has no mark yet, nor has one in which a join without --stay has worked.
    has_others = bool({*folder.iterdir()} - {folder / JOBS, folder / RECEIVED, folder / RUNS})
    return not has_others and all((run / CLAIM).exists() for run in (folder / RUNS).glob("*"))
