"""Keeps a copy of a run's data files, which is read instead of them once they have changed.

The copy is taken into the command's scratch folder before the data are first read. It moves into
the run folder once there is one, and the scratch folder then names its place. The settings always
have the user's own paths.
"""

from __future__ import annotations

import contextlib
import dataclasses
import filecmp
import json
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.config.config import Config, DataConfig
from thinwire.app.data import files, hub
from thinwire.app.data.places import make_absolute, use_slashes
from thinwire.utils.console.words import printable
from thinwire.utils.console.wrapping import to_stderr
from thinwire.utils.disk import write_atomically, write_json
from thinwire.utils.units import bytes_text

#: It is hidden, since a run folder may lie in a folder of data, which would gain the copies.
KEPT_DATA = ".data"
MAX_BYTES = 256_000_000
MAX_FILES = 10_000  # More would delay the start by many seconds.
_RECORD = "record.json"
_JOINED = "joined.json"
_POINTER = "data-folder"  # in the scratch folder
_NOTED = "data-noted"  # there too
_ROOT = "\0"  # No path has this character, so it can stand for the folder of the copies.


@dataclasses.dataclass(frozen=True)
class KeptData:
    """The data files as a run has first read them. All paths are absolute, and have slashes.

    Attributes:
        folder: The folder with this record and the copies.
        stamps: The size and the times of each file, which are also recorded without copies.
        base: The folder above all files, with a slash at its end; "" if they are not copied.
        paths: The result of ``list_paths``, with ``_ROOT`` in place of ``base``.
    """

    folder: str
    stamps: dict[str, list[int]]
    base: str = ""
    paths: tuple[str, ...] = ()

    @property
    def root(self) -> str:
        """The folder of the copies that corresponds to ``base``."""
        return f"{self.folder}/files/"

    def locate_copy(self, path: str) -> Path:
        """Return the place of the copy of a file below ``base``."""
        return Path(self.root + path.removeprefix(self.base))

    def restore_paths(self, text: str) -> str:
        """Return a text that names the user's files wherever it has named their copies."""
        for root in (self.root, str(Path(self.root)) + os.sep):
            text = text.replace(root, self.base)
        return text

    def redirect(self, config: Config) -> Config:
        """Return the settings that read the copies."""
        data = config.data
        copies = [path.replace(_ROOT, self.root) for path in self.paths]
        moved = dict(zip(list_paths(data), copies, strict=True))
        mix = [entry.rpartition(":") for entry in data.mix]
        data = dataclasses.replace(
            data,
            path=moved[str(data.path)],
            mix=tuple(f"{moved[path]}:{weight}" for path, _, weight in mix),
            validation=moved[data.validation_path] if data.validation_path else data.validation,
            copied_from=(self.root, self.base),
        )
        return config.replace_data(data)

    def is_intact(self) -> bool:
        """Return whether all files have their copies, which a power cut may have truncated."""
        copies = {self.locate_copy(path): stamp[0] for path, stamp in self.stamps.items()}
        return bool(self.base) and all(_stamp(c)[:1] == [size] for c, size in copies.items())

    def find_change(self, data: DataConfig) -> str | None:
        """Say how the files that ``data`` names differ now, or return None if they don't."""
        stamps = stamp_files(data)
        if stamps.keys() != self.stamps.keys():
            path = min(self.stamps.keys() - stamps or stamps.keys() - self.stamps)
            return f"{shorten_path(path)} is {'new' if path in stamps else 'gone'}"
        touched = [path for path, stamp in stamps.items() if stamp != self.stamps[path]]
        # Without a copy, only another size proves a change.
        for path in sorted(touched, key=lambda path: stamps[path][0] == self.stamps[path][0]):
            if not self._equals_copy(path):
                return f"{shorten_path(path)} has changed"
        return None

    def _equals_copy(self, path: str) -> bool:
        filecmp.clear_cache()  # It goes by the time of the last write, which programs can set.
        with contextlib.suppress(OSError):
            return bool(self.base) and filecmp.cmp(path, self.locate_copy(path), shallow=False)
        return False


def list_paths(data: DataConfig) -> list[str]:
    """Return the paths, lists and patterns that the settings name."""
    return [*data.weights, *filter(None, [data.validation_path])]


def stamp_files(data: DataConfig) -> dict[str, list[int]]:
    """Return the size and the times of each file on this machine that the settings stand for."""
    stamps = {}
    for place in _iter_local_places(data):
        for root in [Path(place)] if os.path.exists(place) else files.expand_glob(place):  # noqa: PTH110
            for path in files.list_data_files(root):
                if stamp := _stamp(path):
                    stamps[make_absolute(path)] = stamp
    return stamps


def are_local(data: DataConfig) -> bool:
    """Return whether all data are files on this machine, and none is on the hub or built in."""
    entries = [entry for path in list_paths(data) for entry in files.parse_path(path)]
    return bool(entries) and not any(hub.is_id(entry.place) for entry in entries)


def shorten_path(path: str) -> str:
    """Return an absolute path as it is typed in the working folder."""
    return printable(path.removeprefix(f"{Path.cwd().as_posix()}/"))


def keep_data(data: DataConfig, scratch: Path, stores_samples: bool = False) -> None:
    """Copy the data into ``scratch``, unless this command has a copy. A failure is only noted.

    A run that ``stores_samples`` needs no copy to resume, and gets no note that data are too large.
    """
    if find_kept(scratch) is not None:
        return
    stamps = stamp_files(data)
    if not stamps:
        return
    if len(stamps) > MAX_FILES:
        if not stores_samples:
            _note_no_copy(f"they have more than {MAX_FILES:,} files")
        return
    kept = KeptData(make_absolute(scratch / KEPT_DATA), stamps)
    try:
        Path(kept.folder).mkdir()
        if sum(stamp[0] for stamp in stamps.values()) <= MAX_BYTES:
            kept = _copy_files(data, kept)
        elif not stores_samples:
            _note_no_copy(f"they have more than {bytes_text(MAX_BYTES)}")
        write_json(Path(kept.folder, _RECORD), dataclasses.asdict(kept))
    except (OSError, ValueError) as error:  # The latter is raised for paths on several drives.
        delete_kept_data(scratch)
        # The readers say why a file can't be read.
        if all(os.access(path, os.R_OK) for path in stamps):
            _note_no_copy(f"{scratch.parent}: {getattr(error, 'strerror', None) or error}")


def keep_joined_data(data: DataConfig, scratch: Path, identity: str) -> None:
    """Copy the user's files with which a machine has joined, for as long as its command runs.

    ``identity`` stands for the run and the content of its data.
    """
    keep_data(data, scratch)
    kept = read_kept_data(scratch)
    if kept is not None and kept.base:
        paths = {"data.path": data.path, "data.mix": data.mix}
        if data.validation_path:
            paths["data.validation"] = data.validation_path
        with contextlib.suppress(OSError):
            write_json(scratch / KEPT_DATA / _JOINED, {identity: paths})


def recall_joined_paths(scratch: Path, identity: str) -> dict[str, Any]:
    """Return the data's paths if they are kept under ``identity``, or else delete any copy."""
    with contextlib.suppress(OSError, KeyError):
        return dict(json.loads((scratch / KEPT_DATA / _JOINED).read_bytes())[identity])
    delete_kept_data(scratch)
    return {}


def _copy_files(data: DataConfig, kept: KeptData) -> KeptData:
    """Copy the files of a record, and return the record that knows the copies."""
    places = [*map(make_absolute, _iter_local_places(data))]
    base = os.path.commonpath([Path(path).parent for path in (*places, *kept.stamps)])
    base = use_slashes(base).rstrip("/") + "/"

    def move_entry(entry: files.Entry) -> str:
        if hub.is_id(entry.place):
            return entry.place + entry.suffix
        place = make_absolute(os.path.expanduser(entry.place))  # noqa: PTH111
        return _ROOT + place.removeprefix(base) + entry.suffix

    parsed = [files.parse_path(path) for path in list_paths(data)]
    paths = tuple(",".join(map(move_entry, entries)) for entries in parsed)
    kept = dataclasses.replace(kept, base=base, paths=paths)
    for folder in filter(os.path.isdir, places):  # A list may have an empty one.
        kept.locate_copy(folder).mkdir(parents=True, exist_ok=True)
    for path in kept.stamps:
        copy = kept.locate_copy(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)  # A hard link would grow with the file.
    return kept


def store_kept_data(scratch: Path, folder: Path) -> None:
    """Move the copy from ``scratch`` into a run folder, in place of any earlier one."""
    if read_kept_data(scratch) is None:
        return
    delete_kept_data(folder)
    try:
        shutil.move(scratch / KEPT_DATA, folder / KEPT_DATA)
        use_stored_data(scratch, folder)
    except OSError as error:
        delete_kept_data(folder)
        _note_no_copy(f"{folder}: {error.strerror or 'its disk is full, or failing'}")


def use_stored_data(scratch: Path, folder: Path) -> None:
    """Let the processes of this command use the copy in a run folder. Raises OSError."""
    write_atomically(scratch / _POINTER, use_slashes(str(folder.absolute())))


def delete_kept_data(folder: Path) -> None:
    """Delete the copy in a run folder or a scratch folder."""
    shutil.rmtree(folder / KEPT_DATA, ignore_errors=True)


def read_kept_data(folder: Path) -> KeptData | None:
    """Return the record in a run folder or a scratch folder, unless it is missing or damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
        kept = msgspec.convert(json.loads((folder / KEPT_DATA / _RECORD).read_bytes()), KeptData)
        return dataclasses.replace(kept, folder=make_absolute(folder / KEPT_DATA))  # It has moved.
    return None


def find_replacement(data: DataConfig, scratch: Path | None) -> KeptData | None:
    """Return this command's copy if it has to be read instead of the files, and say that once."""
    if scratch is None:
        return None
    kept = find_kept(scratch)
    if kept is None or not kept.base:
        return None
    change = kept.find_change(data)
    if change is None:
        return None
    note_change(change, scratch)
    return kept


def note_change(change: str, scratch: Path) -> None:
    """Say once in a command that the run ignores a result of ``find_change``."""
    with contextlib.suppress(OSError):  # Another process has said it.
        (scratch / _NOTED).touch(exist_ok=False)
        to_stderr(
            f"thinwire: note: {change}, so the run goes on with its copy of the data "
            "that it began with; to train on the new data, begin a new run"
        )


def locate_copies(paths: dict[str, Path], folder: Path | None) -> dict[str, Path]:
    """Return the places of files by their names, with the copies that a run folder has of them."""
    kept = None if folder is None else read_kept_data(folder)
    if kept is None or not kept.base:
        return paths
    absolute = {name: make_absolute(path) for name, path in paths.items()}
    return paths | {n: kept.locate_copy(p) for n, p in absolute.items() if p in kept.stamps}


def find_kept(scratch: Path) -> KeptData | None:
    """Return the record of the copy that the processes of this command use."""
    pointer = scratch / _POINTER
    return read_kept_data(Path(pointer.read_text("utf-8")) if pointer.exists() else scratch)


def _iter_local_places(data: DataConfig) -> Iterator[str]:
    """Yield the files, folders and patterns among the entries of the settings' paths."""
    for path in list_paths(data):
        for entry in files.parse_path(path):
            if not hub.is_id(entry.place):
                yield os.path.expanduser(entry.place)  # noqa: PTH111  Path refuses ~draft.jsonl.


def _stamp(path: Path) -> list[int]:
    """Return the size and the times of a file, or nothing if it is missing or a pipe."""
    with contextlib.suppress(OSError, ValueError):
        facts = path.stat()
        if stat.S_ISREG(facts.st_mode):
            return [facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns]
    return []


def _note_no_copy(reason: str) -> None:
    to_stderr(
        f"thinwire: note: the run keeps no copy of its data ({reason}); leave them unchanged until "
        "it is complete"
    )
