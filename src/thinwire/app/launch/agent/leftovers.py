"""Deletes the data that a joining machine has received, and describes what stays on its disk.

Commands that are typed in one folder share the files that they receive. Each marks the folders that
it uses by a lock, which ends with its process. A stopped run has no mark, since it fetches what is
missing when it resumes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import secrets
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from thinwire.app.launch.offer import Source
from thinwire.app.launch.protocol.conversation import partial_path
from thinwire.app.launch.transfer.inputs import (
    RECEIVED,
    SAMPLES_SOURCE,
    download_dir,
    expected_files,
)
from thinwire.app.runs.stored_run import CLAIM
from thinwire.utils.console.words import listed, shell_line
from thinwire.utils.disk import make_private_folder
from thinwire.utils.lock import LOCK_FILE, FolderInUseError, FolderLock, is_held
from thinwire.utils.units import bytes_text

_MARKS = RECEIVED / ".in-use"


class ReceivedInputs:
    """The folders below ``RECEIVED`` that have, or would get, the inputs of one run."""

    def __init__(self, sources: Iterable[Source] = ()) -> None:
        self._sources = [source for source in _migrate_sources([*sources]) if source.is_sent]
        self._data = [source for source in self._sources if source.setting.startswith("data.")]
        self._marks: dict[Path, FolderLock] = {}

    def mark_in_use(self) -> None:
        """Keep other commands from deleting these inputs, until ``release``."""
        for folder in {*map(download_dir, self._sources)}:
            mark = _MARKS / f"{folder.name}-{secrets.token_hex(4)}"
            with contextlib.suppress(OSError):  # A machine that has all inputs needs no folder.
                make_private_folder(RECEIVED)
                mark.mkdir(parents=True)
                self._marks[mark] = FolderLock(mark)

    def release(self) -> None:
        """Remove this command's marks, and those of commands that have died."""
        while self._marks:
            mark, lock = self._marks.popitem()
            lock.release()
            _remove_mark(mark)  # A forked worker may still hold its lock.
        with contextlib.suppress(OSError):
            for mark in _MARKS.iterdir():
                if not is_held(mark):
                    _remove_mark(mark)

    def delete_data(self) -> int:
        """Delete the received data that no other command uses, and return its bytes."""
        self.release()
        deleted = 0
        for source in self._data:
            folder = download_dir(source)
            # The lock lets a command that is just joining wait, and then fetch the files anew.
            with contextlib.suppress(OSError, FolderInUseError):
                lock = FolderLock(folder)
                try:
                    if is_in_use(folder):
                        continue
                    for path in _list_files(source):
                        size = path.stat().st_size
                        path.unlink()
                        deleted += size
                        _remove_empty_parents(path)
                finally:
                    lock.release()
                (folder / LOCK_FILE).unlink()
                _remove_empty_parents(folder / LOCK_FILE)
        return deleted

    def data_folders(self) -> list[Path]:
        """Return the folders that have some of the run's data."""
        return sorted({download_dir(source) for source in self._data if _list_files(source)})

    def folders(self) -> list[Path]:
        """Return the folders that have some of the run's data, model or code."""
        others = {download_dir(source) for source in self._sources if source not in self._data}
        return sorted({*self.data_folders(), *filter(Path.is_dir, others)})


def _migrate_sources(sources: Sequence[Source]) -> Sequence[Source]:
    """Count the data's files as sent, as the releases up to 2b6fd98b did in place of samples."""
    if not any(source.setting == SAMPLES_SOURCE for source in sources):
        return sources
    return [
        dataclasses.replace(source, is_sent=True) if source.setting.startswith("data.") else source
        for source in sources
    ]


def _list_files(source: Source) -> list[Path]:
    """Return the files of a source that have arrived, whole or in part; never any other file."""
    paths = [file.path for file in expected_files(source).values()]
    return [path for path in (*paths, *map(partial_path, paths)) if path.is_file()]


def is_in_use(folder: Path) -> bool:
    """Return whether a running command uses a folder of received files, or a run folder."""
    return any(map(is_held, [*_MARKS.glob(f"{folder.name}-*"), folder / CLAIM]))


def _remove_mark(mark: Path) -> None:
    shutil.rmtree(mark, ignore_errors=True)
    _remove_empty_parents(mark)


def _remove_empty_parents(path: Path) -> None:
    """Remove the folders around a path that are empty, up to ``RECEIVED``."""
    with contextlib.suppress(OSError):
        for parent in path.parents[:-1]:
            parent.rmdir()


def describe_leftovers(
    received: Sequence[Path], own: Sequence[Path], purpose: str, moved_to: Path = Path()
) -> Iterator[str]:
    """Yield the lines on the folders that stay, with their sizes and the command that deletes them.

    Args:
        received: The folders below ``RECEIVED``.
        own: The folders that this machine's ranks have written.
        purpose: What the folders are still good for, with a blank before it.
        moved_to: The working folder, as seen from the user's terminal.
    """
    shared = [folder for folder in received if is_in_use(folder)]
    if shared:
        yield f"another command here still uses {_format_sizes(shared)}"
    unused = [folder for folder in received if folder not in shared]
    if unused and {*RECEIVED.iterdir()} == {*unused}:
        unused = [RECEIVED]
    folders = [moved_to / folder for folder in (*own, *unused)]
    if folders:
        command = ["cmd", "/c", "rmdir", "/s", "/q"] if sys.platform == "win32" else ["rm", "-r"]
        yield (
            f"this machine keeps {_format_sizes(folders)}{purpose}; delete that with: "
            f"{shell_line(*command, *map(str, folders))}"
        )


def locate_cached_model(model_id: str) -> Path:
    """Return the folder that a model has, or would get, in Hugging Face's cache."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE, f"models--{model_id.replace('/', '--')}")


def describe_cached_model(model_id: str) -> Iterator[str]:
    """Yield a line on a model in Hugging Face's cache, which other programs may use as well."""
    folder = locate_cached_model(model_id)
    if folder.is_dir():
        yield f"the model stays in Hugging Face's cache until you delete {_format_sizes([folder])}"


def _format_sizes(folders: Sequence[Path]) -> str:
    return listed([f"{folder} ({bytes_text(count_bytes(folder))})" for folder in folders])


def count_bytes(folder: Path) -> int:
    """Return the bytes of the files below a folder. A file with several names counts once."""
    sizes = {}
    for path in folder.rglob("*"):
        with contextlib.suppress(OSError):  # A rank that is ending may have deleted it.
            if path.is_file():
                facts = path.stat()
                sizes[facts.st_ino or path] = facts.st_size
    return sum(sizes.values())
