"""Puts the files of ``--send code`` where the script finds them on the starting machine."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.launch.protocol.conversation import safe_join
from thinwire.app.launch.transfer.inputs import RECEIVED, fingerprint
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import counted, printable
from thinwire.utils.disk import make_private_folder, write_json

#: The fingerprint of each file that has been placed, by its path.
_PLACED = RECEIVED / "placed.json"


def install_files(files: Mapping[str, list[Any]], received: Path, relative: str) -> Path:
    """Copy received files below the working folder, and return the folder to run the script from.

    A file of this machine is never replaced, unless an earlier run has placed it just so.

    Args:
        files: The fingerprint of each file, by its name in the script's folder.
        received: The folder that has them here.
        relative: The path from the starting machine's working folder to the script's.
    """
    try:
        folder = safe_join(Path(), relative)
    except OSError:  # The script is outside the working folder there.
        notify(f"note: the script's folder is {received} here")
        return received
    previous: dict[str, Any] = {}
    with contextlib.suppress(OSError, ValueError, TypeError):
        previous = dict(json.loads(_PLACED.read_bytes()))
    # Python could import a file that has been deleted on the starting machine since.
    for name in previous.keys() - {str(folder / name) for name in files}:
        if Path(name).is_relative_to(folder) and fingerprint(Path(name)) == previous[name]:
            safe_join(Path(), name).unlink()
    copied = {}
    conflicts = []
    for name, expected in files.items():
        target = safe_join(folder, name)
        actual = fingerprint(target)
        if actual == expected:
            continue
        is_ours = actual is not None and actual == previous.get(str(target))
        if is_ours or _can_create(target):
            target.parent.mkdir(parents=True, exist_ok=True)
            temporary = target.with_name(f".part-{os.getpid()}")
            temporary.touch(0o600)  # The file leaves the private folder, and may have data.
            shutil.copyfile(safe_join(received, name), temporary)
            with temporary.open("rb") as file:
                if file.read(2) == b"#!":  # Modes are not sent.
                    temporary.chmod(temporary.stat().st_mode | stat.S_IXUSR)
            temporary.replace(target)
            copied[str(target)] = expected
        else:
            conflicts.append(str(target))
    if copied:
        make_private_folder(RECEIVED)
        write_json(_PLACED, previous | copied)
        count = counted(len(copied), "file")
        notify(f"copied {count} of the script's folder to {folder.absolute()}")
    if conflicts:
        notify(
            f"note: this machine keeps {counted(len(conflicts), 'file')} of its own, such as "
            f"{printable(conflicts[0])}; the starting machine's versions are in {received}"
        )
    # The code that runs is always that of the starting machine.
    return received if any(name.endswith(".py") for name in conflicts) else folder


def _can_create(path: Path) -> bool:
    """Return whether a new file can be written here, and not through a link to another folder."""
    is_blocked = any(parent.is_symlink() or parent.is_file() for parent in path.parents)
    return not (is_blocked or os.path.lexists(path))
