"""The run folder of a machine that joins, which it finds again wherever ``join`` is typed."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import secrets
from pathlib import Path

import xxhash

from thinwire.app.config.config import ConfigError
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.app.runs.stored_run import CLAIM
from thinwire.utils import confinement
from thinwire.utils.console.words import is_disk_full
from thinwire.utils.disk import write_json
from thinwire.utils.json_records import parse_record
from thinwire.utils.lock import FolderInUseError, FolderLock, is_held


@dataclasses.dataclass(frozen=True)
class Place:
    """The working folder in which a machine has joined a run, and its run folder from there."""

    working_folder: str
    folder: str


def _is_worth_returning_to(folder: Path) -> bool:
    """Return False if the user seems to have left the folder because it can't be written."""
    if confinement.is_confined():  # A staying machine does not leave its work folder.
        return False
    try:
        write_json(folder / CLAIM / "trial.json", {})
    except OSError as error:
        # A new folder on the same disk would have no more room, and no checkpoints.
        return is_disk_full(error) and folder.stat().st_dev == Path.cwd().stat().st_dev
    return True


class JoinedFolders:
    """The folders of one run on this machine.

    Args:
        cache: The folder in which their places are noted.
        host: The machine's name, since several machines may share a home folder.
    """

    def __init__(self, cache: Path, host: str, run_id: str) -> None:
        self._run_id = run_id
        self._notes = cache / "joined" / xxhash.xxh3_64_hexdigest(repr((host, run_id)).encode())

    def find_earlier(self) -> Place | None:
        """Return a folder that no command uses: one of this working folder, or the newest."""
        places = {}
        for note in self._notes.glob("*"):
            with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
                place = parse_record(Place, json.loads(note.read_bytes()))
                folder = Path(place.working_folder).resolve(strict=True) / place.folder
                if RunInfo.read(folder).run == self._run_id and not is_held(folder / CLAIM):
                    is_here = place.working_folder == str(Path.cwd())
                    if is_here or _is_worth_returning_to(folder):
                        places[place] = is_here, note.stat().st_mtime
        return max(places, key=places.__getitem__, default=None)

    def claim(
        self, default: Path, preferred: Path | None, out: str | None
    ) -> tuple[Path, FolderLock | None]:
        """Lock and return the run's existing or new folder. Machines on one disk get one each.

        Args:
            default: The folder for a new one, to whose name a number is added if it is taken.
            preferred: A folder to try first.
            out: The folder that the user has named, if any.

        Raises:
            ConfigError: The named folder can't be used.
            OSError: The folder can't be written.
        """
        if self._run_id == STAND_IN:  # Its jobs write nothing, so they share a folder in the cache.
            self._notes.mkdir(parents=True, exist_ok=True)
            if not RunInfo.read_if_any(self._notes).run:
                RunInfo.create(self._notes, STAND_IN)
            return self._notes, None
        numbered = (Path(f"{default}{-k or ''}") for k in itertools.count())
        for folder in [Path(out)] if out else itertools.chain(filter(None, [preferred]), numbered):
            with contextlib.suppress(ConfigError, FolderInUseError):
                is_new = not folder.exists() or {p.name for p in folder.iterdir()} <= {CLAIM}
                if is_new or RunInfo.read(folder).run == self._run_id:
                    (folder / CLAIM).mkdir(parents=True, exist_ok=True)
                    with contextlib.ExitStack() as unless_noted:
                        lock = FolderLock(folder / CLAIM)
                        unless_noted.callback(lock.release)
                        self._identify(folder, is_new)
                        unless_noted.pop_all()
                    return folder, lock
        raise ConfigError(f"--out {folder} has other files, or is in use; name a new folder")

    def _identify(self, folder: Path, is_new: bool) -> None:
        """Give a folder the id by which the coordinator knows its machine, and note its place."""
        if is_new:
            RunInfo.create(folder, self._run_id)
        if not RunInfo.read(folder).folder_id:
            RunInfo.update(folder, folder_id=secrets.token_hex(8))
        place = Place(str(Path.cwd()), str(folder))
        with contextlib.suppress(OSError):  # Then the folder is only found from here.
            self._notes.mkdir(parents=True, exist_ok=True)
            name = xxhash.xxh3_64_hexdigest(ascii(folder.absolute()).encode())
            write_json(self._notes / name, dataclasses.asdict(place))
