"""Lists the files of a script's folder that ``--send code`` sends."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path, PurePath

from thinwire.app.config.config import ConfigError
from thinwire.app.runs import migration
from thinwire.app.runs.run_info import RunInfo
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import counted, printable
from thinwire.utils.units import bytes_text

_MAX_FILES = 20_000
_MAX_BYTES = 10**9
#: These can be made again, so nobody is told that they stay.
_GENERATED = ("thinwire-received", "__pycache__", ".venv", "venv", ".git")
_MAX_SHOWN = 3  # files and folders of those that stay


def list_code_files(script: Path, requested: Iterable[Path] = ()) -> list[Path]:
    """Return the files to send from the folder of ``script``, and print which are left out.

    Ignored files, hidden files and run folders are left out, unless they are ``requested``. A
    requested folder is listed by the same rules. Raises ConfigError.
    """
    folder = script.parent
    explicit = [_resolve_inside(folder, path) for path in requested]
    files = {script, *filter(Path.is_file, explicit)}
    listed, private = _classify_files([folder, *filter(Path.is_dir, explicit)])
    private -= {script, *explicit}
    if private:
        names = sorted(path.relative_to(folder).as_posix() for path in private)
        suffix = f" and {len(names) - _MAX_SHOWN:,} more" if len(names) > _MAX_SHOWN else ""
        notify(
            "note: --send code leaves out hidden files and run folders: "
            f"{printable(', '.join(names[:_MAX_SHOWN]))}{suffix}; --send code,PATH sends one"
        )
    # A link may lead to a private file, so it stays unless it is named or its target is sent.
    targets = {path.resolve() for path in listed | files if path in files or not path.is_symlink()}
    links = {path for path in listed - {*explicit} if path.resolve() not in targets}
    if links:
        count = counted(len(links), "symbolic link")
        first = min(links).relative_to(folder)
        notify(f"note: --send code leaves out {count}, such as {first}; copy the files in instead")
    sizes = {path: path.stat().st_size for path in (files | listed) - links if path.is_file()}
    if len(sizes) > _MAX_FILES or sum(sizes.values()) > _MAX_BYTES:
        raise ConfigError(
            f"--send code: {folder.absolute()} has {len(sizes):,} files with "
            f"{bytes_text(sum(sizes.values()))}, but the limits are {_MAX_FILES:,} and 1 GB; name "
            f"those that are no code in .gitignore, such as {max(sizes, key=sizes.__getitem__)}"
        )
    return sorted(sizes)


def _classify_files(roots: Iterable[Path]) -> tuple[set[Path], set[Path]]:
    """Return the files below ``roots`` that may be sent, and the private files and folders."""
    listed: set[Path] = set()
    private: set[Path] = set()
    is_run = functools.cache(_is_run_folder)
    for root in roots:
        paths = _list_git_files(root) if shutil.which("git") else _list_all_files(root)
        for path in paths:
            if any(part in _GENERATED for part in path.relative_to(root).parts):
                continue
            if ancestor := _find_private_ancestor(path, root, is_run):
                private.add(ancestor)
            else:
                listed.add(path)
    return listed, private


def _resolve_inside(folder: Path, requested: Path) -> Path:
    """Return a path that ``--send`` names as one below ``folder``. Raises ConfigError."""
    path = Path(os.path.abspath(requested.expanduser()))  # noqa: PTH100  a link keeps its name
    if not os.path.exists(path):  # noqa: PTH110  the word may be too long for a name
        raise ConfigError(
            f"--send: there is no {requested}; write code, and paths beside the script"
        )
    for parent in reversed((path, *path.parents)):
        if parent.is_dir() and parent.samefile(folder):
            return folder / path.relative_to(parent)
    raise ConfigError(f"--send: {requested} is outside the script's folder, {folder}; copy it in")


def _find_private_ancestor(path: Path, root: Path, is_run: Callable[[Path], bool]) -> Path | None:
    """Return the hidden file or folder, the run folder or the key that ``path`` is or lies in."""
    if path.parent == root and migration.is_secret(path):
        return path
    current = root
    for part in path.relative_to(root).parts:
        current /= part
        if part.startswith("."):
            return current
        if current != path and (current == root / "runs" or is_run(current)):
            return current
    return None


def _is_run_folder(folder: Path) -> bool:

    with contextlib.suppress(ConfigError):
        return bool(RunInfo.read(folder))
    # Other programs write a run.json too, so a damaged run is told by a secret that it may have.
    return migration.has_secrets(folder)


def _list_git_files(folder: Path) -> list[Path]:
    def run_git(*args: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *args], cwd=folder, capture_output=True, check=False)

    args = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    args += [f"--exclude={name}/" for name in _GENERATED]
    result = run_git(*args)
    # Outside a repository, or in an ignored folder of one, the folder's own .gitignore applies.
    if result.returncode or not run_git("check-ignore", "-q", ".").returncode:
        with tempfile.TemporaryDirectory(prefix="thinwire-") as empty:
            run_git("init", "--bare", empty)
            result = run_git(f"--git-dir={empty}", "--work-tree=.", *args)
    if result.returncode:
        reason = os.fsdecode(result.stderr).strip()
        raise ConfigError(f"--send code: git can't list {folder}: {reason}")
    return [folder / os.fsdecode(name) for name in result.stdout.split(b"\0") if name]


def _list_all_files(folder: Path) -> list[Path]:
    if any(folder.rglob(".gitignore")):
        raise ConfigError("--send code needs git to read .gitignore; install git")
    return [path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir()]


def localize_argument(argument: str, folders: Iterable[str], received: Path) -> str:
    """Return an argument of the script, with the ``received`` copy of a file that is missing here.

    ``folders`` are the names of the script's folder on the starting machine.
    """
    option, equals, text = argument.rpartition("=")
    path = PurePath(text)
    for folder in filter(path.is_relative_to, folders):
        with contextlib.suppress(OSError):  # The word may be too long for a name.
            copy = received / path.relative_to(folder)
            if text and not Path(text).exists() and copy.exists():
                return f"{option}{equals}{copy}"
    return argument
