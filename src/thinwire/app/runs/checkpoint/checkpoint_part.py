"""One rank's shard of a checkpoint: a folder that is written atomically, and verified when read.

A shard is ``<rank folder>/step-00000200/``. It is written under a temporary name; its files and
folders are flushed to the disk, then it is renamed. ``manifest.json`` lists its content, with the
size and the digest of each file, and has a digest of its own, so that damage is always noticed.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import functools
import hashlib
import itertools
import json
import logging
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from thinwire.app.config.spelling import BACKUP
from thinwire.app.runs import migration
from thinwire.app.runs.checkpoint.manifest import find_manifest_fault
from thinwire.app.runs.checkpoint.weights import MODEL_FILE
from thinwire.app.runs.migration import FORMAT
from thinwire.store.flush import flush
from thinwire.utils.disk import make_private_folder, patiently
from thinwire.utils.lock import LOCK_FILE

_LOG = logging.getLogger(__name__)
MANIFEST = "manifest.json"
REFERENCES = "references"  # in a rank's folder: rows that its shards name
COPY = "copy"  # beside the ranks' folders: all shards of one step, on the machine of thinwire start
BEST_COPY = "best-copy"  # beside them too: in a folder for each step, the weights of best models
HELD = ".held-{}"  # in a rank's folder: the shard of this step is being copied
_STEP = re.compile(r"step-(\d{8,})")
_RANK = re.compile(r"rank-(\d+)")
#: The names that a shard or a copy of shards may have although no manifest lists them, as after
#: damage or an interrupted transfer. Hidden files are temporary, or those of a file manager.
_OWN_NAME = re.compile(
    r"\..*|rank-\d+|manifest\.json"
    r"|(model|optimizer|progress|exchange|frozen|tied|link-.*|learned-.*)\.safetensors"
)


class DamagedError(ValueError):
    """Raised for a damaged shard; the message describes the damage."""


class CopyLevel(enum.IntEnum):
    """How much of a shard a copy holds. Each level includes the lower ones."""

    COUNTERS = 0  # the manifest alone
    WEIGHTS = 1  # enough to export, evaluate and generate
    TRAINING = 2  # everything but references
    WHOLE = 3

    @classmethod
    def from_file_name(cls, name: str) -> CopyLevel:
        """Return the lowest level that includes a file of a shard, or a file of reference rows."""
        file = name.rpartition("/")[2]
        if file == MANIFEST:
            return cls.COUNTERS
        if file == MODEL_FILE or file.startswith("learned-"):
            return cls.WEIGHTS
        return cls.WHOLE if file.startswith("link-") or file.endswith(".rows") else cls.TRAINING


@dataclasses.dataclass(frozen=True)
class Shard:
    """A shard whose manifest is intact; its files are checked by ``verify_files``."""

    folder: Path
    manifest: dict[str, Any]

    @property
    def nbytes(self) -> int:
        """Total size of its files in bytes, without the manifest."""
        return sum(file["bytes"] for file in self.manifest["files"].values())

    @property
    def content(self) -> CopyLevel:
        """How much of the shard is here; only a copy is ever less than whole."""
        return CopyLevel(self.manifest.get("content", CopyLevel.WHOLE))


def rank_folder(parent: Path, rank: int) -> Path:
    """Return the folder for a rank's shards, to which only that rank writes."""
    return parent / f"rank-{rank}"


def rank_folders(parent: Path) -> dict[int, Path]:
    """Return the rank folders on this machine, by rank."""
    return _list_numbered(parent, _RANK)


def step_folders(rank_path: Path) -> dict[int, Path]:
    """Return the shards in a rank's folder by step, oldest first, including damaged ones."""
    return _list_numbered(rank_path, _STEP)


def list_best_copies(parent: Path) -> dict[int, Path]:
    """Return the copies of best models by step. Each is a folder with the folders of its ranks."""
    return step_folders(parent / BEST_COPY)


def _list_numbered(parent: Path, pattern: re.Pattern[str]) -> dict[int, Path]:
    """Return the entries of a folder that match ``pattern``, sorted by the number in their name."""
    if not parent.is_dir():
        return {}
    folders = {}
    for path in parent.iterdir():
        match = pattern.fullmatch(path.name)
        if match:
            folders[int(match[1])] = path
    return dict(sorted(folders.items()))


def step_folder_name(step: int) -> str:
    """Return the name of a shard's folder."""
    return f"step-{step:08d}"


def list_unfinished(rank_path: Path) -> list[Path]:
    """List partly written or partly deleted shards, left by a process that was killed."""
    return sorted(rank_path.glob(".step-*")) if rank_path.is_dir() else []


def create_rank_folder(rank_path: Path) -> None:
    """Create a rank's private folder, and sync it and its parents to disk. Raises OSError."""
    make_private_folder(rank_path.parent, own_names=rf"\..*|{_RANK.pattern}|{COPY}|{BEST_COPY}")
    make_private_folder(rank_path)
    for folder in (rank_path, *rank_path.absolute().parents[:2]):
        flush(folder)


def begin_write(
    rank_path: Path, step: int, write_files: Callable[[Path], dict[str, Any]]
) -> Callable[[], Shard]:
    """Begin to write the shard of ``step``, and return the function that completes it.

    ``write_files`` puts files into a folder and returns the manifest's values; training has to
    pause only for this. A shard of the same step is replaced.
    """
    for leftover in list_unfinished(rank_path):
        _remove_path(leftover)
    name = step_folder_name(step)
    temporary = rank_path / f".{name}"
    target = rank_path / name
    temporary.mkdir()
    # The values are copied, since training may change them before the manifest is written.
    values = {"step": step, **copy.deepcopy(write_files(temporary))}
    return functools.partial(_commit_shard, temporary, target, values)


def _commit_shard(temporary: Path, target: Path, values: dict[str, Any]) -> Shard:
    files = sorted(path for path in temporary.rglob("*") if path.is_file())
    listing = {
        path.relative_to(temporary).as_posix(): {
            "bytes": path.stat().st_size,
            "xxh3": _hash_file(path),
        }
        for path in files
    }
    manifest = {"format": FORMAT, **values, "files": listing}
    _write_manifest(temporary / MANIFEST, manifest)
    for path in [*files, temporary / MANIFEST, *{path.parent for path in files}, temporary]:
        flush(path)
    if os.path.lexists(target):
        delete_shard(target)
    patiently(temporary.rename, target)
    flush(target.parent)
    return Shard(target, manifest)


def _write_manifest(path: Path, manifest: dict[str, Any]) -> None:
    text = json.dumps({"xxh3": _hash_manifest(manifest), "manifest": manifest}, allow_nan=False)
    path.write_text(text + "\n", encoding="utf-8")


def trim_copy(folder: Path, content: CopyLevel) -> None:
    """Make the copy of a shard in ``folder`` an intact shard that holds at most ``content``.

    The files that are left out need not be there. Raises DamagedError or OSError.
    """
    manifest = read_shard(folder).manifest
    left_out = [name for name in manifest["files"] if CopyLevel.from_file_name(name) > content]
    if left_out:
        _remove_files(folder, manifest | {"content": int(content)}, left_out)


def trim_to_model(folder: Path) -> Shard:
    """Like ``trim_copy``, but keep only the model's weights, without the links' predictors."""
    manifest = read_shard(folder).manifest
    manifest["pipeline"]["learned"] = []
    left_out = [name for name in manifest["files"] if name != MODEL_FILE]
    _remove_files(folder, manifest | {"content": int(CopyLevel.WEIGHTS)}, left_out)
    return read_shard(folder)


def delete_references(rank_path: Path) -> None:
    """Delete the references in a rank's folder, as if its shards had been saved without them."""
    for shard in iter_shards(rank_path):
        files = shard.manifest["files"]
        names = [name for name in files if CopyLevel.from_file_name(name) is CopyLevel.WHOLE]
        if names:
            with contextlib.suppress(OSError):  # That must not fail a run that is complete.
                _remove_files(shard.folder, shard.manifest, names)
    _delete_rows(rank_path)


def _delete_rows(rank_path: Path) -> None:
    """Delete a rank's files of reference rows, and their folder if it has nothing else."""
    folder = rank_path / REFERENCES
    with contextlib.suppress(OSError):
        for file in {*folder.glob("*.rows"), *folder.glob(".*.rows.*")}:  # also partly received
            file.unlink()
        (folder / LOCK_FILE).unlink(missing_ok=True)
        folder.rmdir()


def _remove_files(folder: Path, manifest: dict[str, Any], names: list[str]) -> None:
    """Take files, and with them all references, out of a shard that stays intact meanwhile."""
    for name in names:
        del manifest["files"][name]
    manifest["pipeline"]["references"] = []
    manifest["pipeline"].pop("plugins", None)
    # The manifest is replaced, since it may be a hard link to that of the whole shard.
    temporary = folder / f".{MANIFEST}.{os.getpid()}"
    _write_manifest(temporary, manifest)
    flush(temporary)
    patiently(temporary.replace, folder / MANIFEST)
    for name in names:
        (folder / name).unlink(missing_ok=True)


def count_saved_bytes(parent: Path) -> int:
    """Return the disk space that the shards, references and copies in ``parent`` take."""
    folders = [*rank_folders(parent).values(), parent / COPY, parent / f".{COPY}", parent / BACKUP]
    folders.append(parent / BEST_COPY)
    sizes = {}
    for folder in folders:
        for directory, _, names in os.walk(folder):
            for name in names:
                with contextlib.suppress(OSError):  # A copy may be under way.
                    status = Path(directory, name).lstat()
                    # Files of references have holes, and Windows does not count blocks.
                    size = 512 * getattr(status, "st_blocks", 0) or status.st_size
                    sizes[status.st_ino] = size  # A hard link takes no further space.
    return sum(sizes.values())


def has_other_run(rank_path: Path, run_id: str | None, branch: str = "") -> bool:
    """Return whether a rank's folder has a shard of another run, or of a copy of this one."""
    return any(
        shard.manifest["run"] != run_id or not branch.startswith(shard.manifest.get("branch", ""))
        for shard in iter_shards(rank_path)
    )


def delete_rank_folder(rank_path: Path) -> None:
    """Delete all that a rank writes, as far as possible, and its folder if that is empty then.

    A folder such as ``rank-16`` may as well be the user's, named after the rank of an adapter.
    """
    for folder in step_folders(rank_path).values():
        with contextlib.suppress(OSError):
            delete_shard(folder)
    _delete_rows(rank_path)
    delete_if_unused(rank_path)


def delete_if_unused(folder: Path) -> None:
    """Delete the unfinished shards, marks and lock in a folder, then the folder if it is empty."""
    for path in [*list_unfinished(folder), *folder.glob(HELD.format("*")), folder / LOCK_FILE]:
        with contextlib.suppress(OSError):
            _remove_path(path)
    with contextlib.suppress(OSError):
        folder.rmdir()


def delete_shard(folder: Path) -> None:
    """Delete a shard; an interrupted deletion leaves nothing that looks like one.

    Files that the user has put into it are moved to a folder beside it.
    """
    _rescue_foreign_files(folder)
    hidden = folder.with_name(f".{folder.name}.deleted")
    if os.path.lexists(hidden):
        _remove_path(hidden)
    patiently(folder.rename, hidden)
    _remove_path(hidden)


def _rescue_foreign_files(folder: Path) -> None:
    """Move everything that is no part of a shard out of its folder, and say where it is."""
    if folder.is_symlink() or not folder.is_dir():
        return
    names = {path.name for path in folder.iterdir() if not _OWN_NAME.fullmatch(path.name)}
    if names:
        with contextlib.suppress(DamagedError):
            names -= {name.partition("/")[0] for name in read_shard(folder).manifest["files"]}
    if not names:
        return
    numbered = (folder.with_name(f"kept-from-{folder.name}{-k or ''}") for k in itertools.count())
    target = next(path for path in numbered if not os.path.lexists(path))
    target.mkdir()
    for name in names:
        patiently((folder / name).rename, target / name)
    _LOG.warning("note: the checkpoint %s is deleted; your files in it are in %s", folder, target)


def _remove_path(path: Path) -> None:
    """Delete a folder, or a file in its place; a symbolic link is not followed."""
    if path.is_symlink() or not path.is_dir():
        path.unlink()
    else:
        shutil.rmtree(path)


def read_shard(folder: Path) -> Shard:
    """Read the manifest of the shard in ``folder``. Raises DamagedError if it is not intact."""
    try:
        if not _is_regular_file(folder / MANIFEST):
            raise DamagedError(f"{MANIFEST} is no file")
        document = json.loads((folder / MANIFEST).read_text(encoding="utf-8"))
        manifest = document["manifest"]
        digest = document["xxh3"]
    except FileNotFoundError:
        raise DamagedError(f"{MANIFEST} is missing") from None
    except OSError as error:
        raise DamagedError(f"{MANIFEST} can't be read: {error.strerror}") from None
    except DamagedError:
        raise
    except (ValueError, KeyError, TypeError, RecursionError):
        raise DamagedError(f"{MANIFEST} is damaged") from None
    if not isinstance(manifest, dict) or digest != _hash_manifest(manifest):
        raise DamagedError(f"{MANIFEST} is damaged: its digest differs")
    manifest = migration.migrate_manifest(manifest)
    if manifest.get("format") != FORMAT:
        raise DamagedError(f"its format is {manifest.get('format')}, this thinwire reads {FORMAT}")
    problem = find_manifest_fault(manifest)
    if problem is not None:
        raise DamagedError(f"{MANIFEST} is damaged: {problem}")
    if manifest.get("content", CopyLevel.WHOLE) not in list(CopyLevel):
        raise DamagedError(f"{MANIFEST} is damaged: its content is not what thinwire writes")
    if folder.name != step_folder_name(manifest["step"]):
        raise DamagedError(f"{MANIFEST} is that of step {manifest['step']}")
    return Shard(folder, manifest)


def verify_files(shard: Shard) -> None:
    """Verify the digest of every file. Raises DamagedError."""
    for name, expected in shard.manifest["files"].items():
        path = shard.folder / name
        try:
            if not _is_regular_file(path):
                raise DamagedError(f"{name} is no file")
            size = path.stat().st_size
            if size != expected["bytes"]:
                raise DamagedError(f"{name} has {size} bytes, not {expected['bytes']}")
            if _hash_file(path) != expected["xxh3"]:
                raise DamagedError(f"{name} is damaged: its digest differs")
        except FileNotFoundError:
            raise DamagedError(f"{name} is missing") from None
        except OSError as error:
            raise DamagedError(f"{name} can't be read: {error.strerror}") from None


def iter_shards(rank_path: Path) -> Iterator[Shard]:
    """Yield the shards in a rank's folder whose manifest is intact, oldest first."""
    for folder in step_folders(rank_path).values():
        try:
            yield read_shard(folder)
        except DamagedError:
            continue


def _is_regular_file(path: Path) -> bool:
    """Return whether this is a regular file: reading a pipe could block forever."""
    return stat.S_ISREG(path.stat().st_mode)


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, xxhash.xxh3_64).hexdigest()


def _hash_manifest(manifest: dict[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(manifest, sort_keys=True).encode())


class Key(NamedTuple):
    """Identifies a checkpoint by its step, attempt, world size and number of lost ranks."""

    step: int
    attempt: str
    world_size: int
    lost: int = 0

    @property
    def num_shards(self) -> int:
        """The number of shards of a complete checkpoint."""
        return self.world_size - self.lost


def checkpoint_key(shard: Shard) -> Key:
    """Return the key of the checkpoint that a shard belongs to."""
    manifest = shard.manifest
    lost = len(manifest.get("lost", ()))
    return Key(manifest["step"], manifest["attempt"], manifest["world_size"], lost)
