"""Identifies the code of this installation, since many commits have the same version number.

This file imports only the standard library, because the build runs it to record the commit.
"""

from __future__ import annotations

import datetime
import functools
import hashlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

#: The file in which a wheel or an sdist has the commit that it was built from.
RECORD = "commit.json"
_GIT_S = 5.0


class Installation(NamedTuple):
    """The code of one installation of thinwire.

    Attributes:
        digest: The digest of the package's Python source.
        commit: The hash of its commit, or "" if that is not known.
        time: The time of that commit, in seconds since the epoch.
        is_modified: Whether the source has been edited since that commit.
    """

    digest: str
    commit: str = ""
    time: int = 0
    is_modified: bool = False

    def __str__(self) -> str:
        source = f"source {self.digest[:8]}"
        if not self.commit:
            return f"{source} of an unknown commit"
        date = datetime.datetime.fromtimestamp(self.time, datetime.UTC)
        commit = f"commit {self.commit[:8]} of {date:%Y-%m-%d %H:%M} UTC"
        return f"{commit}, edited to {source}" if self.is_modified else commit

    @classmethod
    def from_json(cls, fields: Any) -> Installation:
        """Return what another machine has sent, or a build has recorded. Raises ValueError."""
        match fields:
            case [str(digest), str(commit), int(time), bool(is_modified)] if 0 <= time < 1 << 33:
                return cls(digest, commit, time, is_modified)
        raise ValueError("the description of thinwire's code is damaged")


@functools.cache
def identify_own() -> Installation:
    """Return the installation that this process runs."""
    return identify(Path(__file__).resolve().parents[1])


def identify(package: Path) -> Installation:
    """Return the installation in the folder ``package``, with the commit of its clone or build."""
    digest = _digest_source(package)
    try:
        return _ask_git(package, digest) or _read_record(package, digest)
    except (OSError, ValueError):
        return Installation(digest)


def _digest_source(package: Path) -> str:
    """Return a digest of the modules, which depends neither on their place nor on line ends."""
    files = {}
    for folder, folders, names in os.walk(package):
        # What can't be imported is no code, such as the backups of editors.
        folders[:] = [name for name in folders if name.isidentifier() and name != "__pycache__"]
        prefix = Path(folder).relative_to(package).as_posix()
        for name in names:
            if name.endswith(".py") and name.removesuffix(".py").isidentifier():
                files[f"{prefix}/{name}"] = Path(folder, name)
    digest = hashlib.sha256()
    for name in sorted(files):
        source = files[name].read_bytes().replace(b"\r\n", b"\n")
        digest.update(f"{name} {len(source)}\n".encode())
        digest.update(source)
    return digest.hexdigest()


def _ask_git(package: Path, digest: str) -> Installation | None:
    """Return the installation if ``package`` is the source in a clone, and git is installed."""
    root = package.parent.parent
    # A virtual environment often lies in a clone, whose commit says nothing about its packages.
    if package.parent.name != "src" or not (root / ".git").exists():
        return None

    def run_git(*arguments: str) -> str:
        command = ["git", "--no-optional-locks", *arguments]
        return subprocess.check_output(
            command, cwd=root, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=_GIT_S
        ).decode(errors="replace")

    try:
        commit, time = run_git("log", "-1", "--no-show-signature", "--format=%H %ct").split()
        changes = run_git("status", "--porcelain", "-uall", "--", f"src/{package.name}/*.py")
    except (OSError, subprocess.SubprocessError):
        return None
    return Installation(digest, commit, int(time), bool(changes))


def _read_record(package: Path, digest: str) -> Installation:
    built = Installation.from_json(json.loads((package / RECORD).read_bytes()))
    return built._replace(digest=digest, is_modified=built.is_modified or built.digest != digest)
