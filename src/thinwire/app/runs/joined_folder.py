"""The run folder of a machine that joins, which it finds again wherever ``join`` is typed."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import secrets
import shutil
from pathlib import Path

import msgspec
import xxhash

from thinwire.app.config.config import ConfigError
from thinwire.app.runs import migration
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.app.runs.stored_run import CLAIM
from thinwire.utils import confinement
from thinwire.utils.console.words import is_disk_full
from thinwire.utils.disk import make_private_folder, write_json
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
        run_id: The id of the run, which its copies have too.
        branch: The ``RunInfo.branch`` of the run. Each copy gets a folder of its own.
    """

    def __init__(self, cache: Path, host: str, run_id: str, branch: str = "") -> None:
        self._run_id = run_id
        self._branch = branch
        self._notes = cache / "joined" / xxhash.xxh3_64_hexdigest(repr((host, run_id)).encode())

    def find_earlier(self) -> Place | None:
        """Return a folder that no command uses: one of this working folder, or the newest.

        For a copy of a run that has no folder yet, that of its original is returned.
        """
        places = {}
        for note in self._notes.glob("*"):
            with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
                place = msgspec.convert(json.loads(note.read_bytes()), Place)
                folder = Path(place.working_folder).resolve(strict=True) / place.folder
                is_related = self._is_own(folder) or self._is_original(folder)
                if is_related and not is_held(folder / CLAIM):
                    is_here = place.working_folder == str(Path.cwd())
                    if is_here or _is_worth_returning_to(folder):
                        nearness = len(RunInfo.read(folder).branch)
                        places[place] = nearness, is_here, note.stat().st_mtime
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
        # A copy of a run begins with the files that this machine has of its original.
        known = (Path(out),) if out else (preferred, default)
        original = next((x for x in known if x and self._is_original(x)), None)
        if out and original is not None:  # The copy gets a folder beside the named one.
            default = original
            out = None
        numbered = (Path(f"{default}{-k or ''}") for k in itertools.count())
        for folder in [Path(out)] if out else itertools.chain(filter(None, [preferred]), numbered):
            with contextlib.suppress(ConfigError, FolderInUseError):
                is_new = not folder.exists() or {p.name for p in folder.iterdir()} <= {CLAIM}
                if is_new or self._is_own(folder):
                    make_private_folder(folder)
                    (folder / CLAIM).mkdir(exist_ok=True)
                    with contextlib.ExitStack() as unless_noted:
                        lock = FolderLock(folder / CLAIM)
                        unless_noted.callback(lock.release)
                        if is_new and original is not None:
                            self._copy_original(original, folder)
                        self._identify(folder)
                        unless_noted.pop_all()
                    return folder, lock
        raise ConfigError(f"--out {folder} has other files, or is in use; name a new folder")

    def _is_own(self, folder: Path) -> bool:
        info = RunInfo.read(folder)
        return (info.run, info.branch) == (self._run_id, self._branch)

    def _is_original(self, folder: Path) -> bool:
        info = RunInfo.read_if_any(folder)
        is_related = info.run == self._run_id and self._branch.startswith(info.branch)
        return is_related and info.branch != self._branch

    def _copy_original(self, original: Path, folder: Path) -> None:
        """Give the folder of a run's copy the shards that only this machine may have."""
        ignore = shutil.ignore_patterns(CLAIM, RUN_FILE)
        try:
            shutil.copytree(original, folder, ignore=ignore, dirs_exist_ok=True)
        except shutil.Error as error:
            shutil.rmtree(folder, ignore_errors=True)
            *_, reason = error.args[0][0]
            raise OSError(f"can't copy {original} for the copy of its run: {reason}") from None
        make_private_folder(folder)  # It has been given the mode of the original.
        # The folder belongs to the run only when it is complete.
        migration.copy_entries(original, folder, {"branch": self._branch})

    def _identify(self, folder: Path) -> None:
        """Give a folder the id by which the coordinator knows its machine, and note its place."""
        if not (folder / RUN_FILE).exists():
            RunInfo.create(folder, self._run_id, branch=self._branch)
        if not RunInfo.read(folder).folder_id:
            RunInfo.update(folder, folder_id=secrets.token_hex(8))
        place = Place(str(Path.cwd()), str(folder))
        with contextlib.suppress(OSError):  # Then the folder is only found from here.
            self._notes.mkdir(parents=True, exist_ok=True)
            name = xxhash.xxh3_64_hexdigest(ascii(folder.absolute()).encode())
            write_json(self._notes / name, dataclasses.asdict(place))
