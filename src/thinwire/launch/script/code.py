"""Lists the files of a script's folder that ``--send code`` sends."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path, PurePath

from thinwire.console.words import counted
from thinwire.launch.messages import say
from thinwire.settings.config import ConfigError
from thinwire.units import bytes_text

_MOST_FILES, _MOST_BYTES = 20_000, 10**9
#: Run folders and ``.env`` hold keys, and the others can be made again.
_NEVER = ("/runs/", ".env", "/thinwire-received/", "__pycache__/", ".venv/", "venv/", ".git/")


def files_of(script: Path) -> list[Path]:
    """Return the files in the folder of ``script`` that git does not ignore. Raises ConfigError."""
    folder = script.parent
    listed = _listed_by_git(folder) if shutil.which("git") else _all_in(folder)
    plain = {path.resolve() for path in listed if not path.is_symlink()}
    links = {path for path in listed if path.is_symlink() and path.resolve() not in plain} - {
        script
    }
    if links:  # They may lead to what the user keeps from others.
        count, first = counted(len(links), "symbolic link"), min(links).relative_to(folder)
        say(f"note: --send code leaves out {count}, such as {first}; copy the files in instead")
    sizes = {path: path.stat().st_size for path in {script, *listed} - links if path.is_file()}
    if len(sizes) > _MOST_FILES or sum(sizes.values()) > _MOST_BYTES:
        raise ConfigError(
            f"--send code: {folder.absolute()} has {len(sizes):,} files with "
            f"{bytes_text(sum(sizes.values()))}, but the limits are {_MOST_FILES:,} and 1 GB; name "
            f"those that are no code in .gitignore, such as {max(sizes, key=sizes.__getitem__)}"
        )
    return sorted(sizes)


def _listed_by_git(folder: Path) -> list[Path]:
    def git(*words: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *words], cwd=folder, capture_output=True, check=False)

    words = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    words += [f"--exclude={pattern}" for pattern in (*_NEVER, "runs/*/key")]
    done = git(*words)
    # Outside a repository, or in an ignored folder of one, the folder's own .gitignore applies.
    if done.returncode or not git("check-ignore", "-q", ".").returncode:
        with tempfile.TemporaryDirectory(prefix="thinwire-") as empty:
            git("init", "--bare", empty)
            done = git(f"--git-dir={empty}", "--work-tree=.", *words)
    if done.returncode:
        raise ConfigError(
            f"--send code: git can't list {folder}: {os.fsdecode(done.stderr).strip()}"
        )
    return [folder / os.fsdecode(name) for name in done.stdout.split(b"\0") if name]


def _all_in(folder: Path) -> list[Path]:
    if any(folder.rglob(".gitignore")):
        raise ConfigError("--send code needs git to read .gitignore; install git")
    never = {pattern.strip("/") for pattern in _NEVER}
    return [path for path in folder.rglob("*") if never.isdisjoint(path.relative_to(folder).parts)]


def localized(word: str, folders: Iterable[str], received: Path) -> str:
    """Return an argument of the script, with the ``received`` copy of a file that is missing here.

    ``folders`` are the names of the script's folder on the starting machine.
    """
    option, equals, text = word.rpartition("=")
    path = PurePath(text)
    for folder in filter(path.is_relative_to, folders):
        with contextlib.suppress(OSError):  # The word may be too long for a name.
            copy = received / path.relative_to(folder)
            if text and not Path(text).exists() and copy.exists():
                return f"{option}{equals}{copy}"
    return word
