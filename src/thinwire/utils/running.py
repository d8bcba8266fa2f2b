"""Lets a command that coordinates machines be found by this user's other commands.

Each one has a folder in the cache, whose lock ends with its processes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
import shutil
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from thinwire.utils.console.words import printable
from thinwire.utils.digest_cache import find_cache_folder
from thinwire.utils.disk import write_json
from thinwire.utils.lock import FolderLock, is_held

#: It names the file for ``publish_progress``. In the environment, it reaches every worker.
PROGRESS_VARIABLE = "_THINWIRE_PROGRESS"
_RECORD = "command.json"
_PROGRESS = "progress"


@dataclasses.dataclass(frozen=True)
class Command:
    """A command that is running on this machine.

    Attributes:
        title: Its name, and the run or the script that it works on.
        port: The port at which it listens.
        folder: The absolute path of the run folder that it trains, or "".
        pairs: The names of the paired machines that work for it.
        process: The id of its process.
        progress: How far it has come, if that is known.
    """

    title: str
    port: int
    folder: str = ""
    pairs: Sequence[str] = ()
    process: int = dataclasses.field(default_factory=os.getpid)
    progress: str = ""

    def __str__(self) -> str:
        facts = "; ".join(filter(None, [f"process {self.process}", self.progress]))
        return printable(f"{self.title} ({facts})")


@contextlib.contextmanager
def register(command: Command) -> Iterator[Callable[..., None]]:
    """List a command in this context, and yield the function that changes fields of its record.

    A command also runs if it can't be listed.
    """
    with contextlib.ExitStack() as stack:
        folder = None
        with contextlib.suppress(OSError, RuntimeError):  # The latter says that there is no home.
            new = _get_folder() / secrets.token_hex(8)
            new.mkdir(0o700, parents=True)
            stack.callback(shutil.rmtree, new, ignore_errors=True)
            stack.callback(FolderLock(new).release)
            os.environ[PROGRESS_VARIABLE] = str(new / _PROGRESS)
            stack.callback(os.environ.pop, PROGRESS_VARIABLE, None)
            folder = new

        values = dataclasses.asdict(command)

        def update(**changes: object) -> None:
            values.update(changes)
            if folder is not None:
                with contextlib.suppress(OSError):
                    write_json(folder / _RECORD, values)

        update()
        yield update


def list_commands() -> list[Command]:
    """Return the commands of other processes, and forget those that have been killed."""
    commands = []
    with contextlib.suppress(OSError, RuntimeError):
        # A command takes its lock before it writes its record.
        for path in _get_folder().glob(f"*/{_RECORD}"):
            if not is_held(path.parent):
                shutil.rmtree(path.parent, ignore_errors=True)
                continue
            with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
                command = msgspec.convert(json.loads(path.read_bytes()), Command)
                progress = read_progress(path.with_name(_PROGRESS))
                commands.append(dataclasses.replace(command, progress=progress))
    return [command for command in commands if command.process != os.getpid()]


def publish_progress(text: str) -> None:
    """Tell other commands, or the process of ``join --stay``, how far this one has come."""
    if PROGRESS_VARIABLE in os.environ:
        with contextlib.suppress(OSError):
            Path(os.environ[PROGRESS_VARIABLE]).write_text(text, "utf-8", "replace")


def read_progress(path: Path) -> str:
    """Return the text of ``publish_progress``, or "" if there is none at this moment."""
    with contextlib.suppress(OSError):
        return path.read_text("utf-8", "replace")
    return ""


def _get_folder() -> Path:
    # Several machines may share a home folder.
    return find_cache_folder().absolute() / "commands" / socket.gethostname()
