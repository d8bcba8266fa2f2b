"""``python -m tests.systems win32 --help 'check --spec int4'``: commands as on another system.

What Python has there in no module and under no name is hidden once torch is imported, which has a
build of its own for each system. So are ``/proc`` and ``/sys``, from all but psutil, which has such
builds too. Workers that a command starts are on the same system.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import shlex
import signal
import socket
import subprocess
import sys
import traceback
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn

import psutil

_MODULES = ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty")
_SIGNALS = (
    *("SIGALRM", "SIGHUP", "SIGKILL", "SIGPIPE", "SIGQUIT", "SIGUSR1", "SIGUSR2"),
    *("SIG_BLOCK", "SIG_SETMASK", "SIG_UNBLOCK"),
    *("alarm", "pthread_kill", "pthread_sigmask", "setitimer", "sigwait"),
)
_OS = (
    *("O_CLOEXEC", "O_DIRECTORY", "O_NONBLOCK", "chown", "fork", "getloadavg", "geteuid", "getuid"),
    *("killpg", "mkfifo", "pread", "preadv", "pwrite", "pwritev", "setsid", "sysconf"),
)
_LINUX = ("posix_fadvise", "sched_getaffinity", "sched_setaffinity", "unshare")
_SOCKETS = ("TCP_CORK", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_USER_TIMEOUT")
_KILL = signal.SIGKILL


def pretend(system: str) -> None:
    """Be ``win32`` or ``darwin``, as far as Python tells."""
    import rich.console  # noqa: F401
    import torch.distributed.pipelining
    import torch.utils.checkpoint

    platform.uname()  # kept for later
    sys.platform = system
    _hide(os, _LINUX)
    _hide(socket, _SOCKETS)
    sys.addaudithook(_refuse_files_of_linux)
    subprocess.Popen = _Popen  # type: ignore[misc]
    if system != "win32":
        return
    sys.modules["msvcrt"] = _Msvcrt("msvcrt")
    if lock := sys.modules.get("thinwire.utils.lock"):  # a fork has imported it for Linux
        lock.msvcrt = sys.modules["msvcrt"]
    for name in _MODULES:
        sys.modules[name] = None  # type: ignore[assignment]
    _hide(signal, _SIGNALS)
    _hide(os, _OS)
    _hide(torch.distributed, ("HashStore",))
    ctypes.CDLL = _no_library  # type: ignore[assignment, misc]
    asyncio.SelectorEventLoop.add_signal_handler = _not_implemented
    asyncio.SelectorEventLoop.connect_read_pipe = _not_implemented
    sys.addaudithook(_refuse_to_move_open_files)
    memory_info = psutil.Process.memory_info
    psutil.Process.memory_info = lambda process: SimpleNamespace(
        rss=(rss := memory_info(process).rss), peak_wset=rss
    )


class _Popen(subprocess.Popen):
    """Starts workers on the pretended system. On Windows, a process that is ended from outside
    gets no signal, and has the exit code 1."""

    def __init__(self, command: list[str], *args: Any, **kwargs: Any) -> None:
        if command[1:4] == ["-m", "thinwire", "_worker"]:
            command = [command[0], "-m", "tests.systems", sys.platform, *command[3:]]
        super().__init__(command, *args, **kwargs)

    def poll(self) -> int | None:
        if (super().poll() or 0) < 0 and sys.platform == "win32":
            self.returncode = 1
        return self.returncode

    def terminate(self) -> None:
        self.send_signal(_KILL if sys.platform == "win32" else signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(_KILL)


def _refuse_files_of_linux(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        callers = (frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(None))
        if not any(name.startswith("psutil") for name in callers):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])


def _refuse_to_move_open_files(event: str, arguments: tuple[Any, ...]) -> None:
    """Windows renames and deletes nothing that is open or mapped; here, by this process."""
    if event not in ("os.rename", "os.remove", "shutil.rmtree"):
        return
    process, named = psutil.Process(), arguments[: 2 if event == "os.rename" else 1]
    with contextlib.suppress(psutil.Error):
        for used in (*process.open_files(), *process.memory_maps()):
            if any(Path(used.path).is_relative_to(Path(name).absolute()) for name in named):
                raise PermissionError(errno.EACCES, "It is in use", used.path)


def _not_implemented(*args: Any) -> NoReturn:
    raise NotImplementedError


class _Msvcrt(ModuleType):
    """Locks of Windows: one kind, refused by an error of its own."""

    LK_NBLCK = 2

    def locking(self, descriptor: int, mode: int, nbytes: int) -> None:
        assert mode == self.LK_NBLCK
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise PermissionError(errno.EACCES, "Permission denied") from None


def _hide(module: ModuleType, names: tuple[str, ...]) -> None:
    for name in names:
        vars(module).pop(name, None)


def _no_library(path: str | None, *args: Any, **kwargs: Any) -> Any:
    """Windows can't load the kernels of Linux, and its C library has no name."""
    if path is None:
        raise TypeError("LoadLibrary() argument 1 must be str, not None")
    raise OSError("[WinError 193] %1 is not a valid Win32 application")


def run(words: str) -> int | str | None:
    """The exit code of a command."""
    from thinwire.app.cli import main

    try:
        return main(shlex.split(words))
    except SystemExit as leaving:
        return leaving.code


def command(system: str, *words: str) -> int | str | None:
    """The exit code of a command on ``system``, which this process then stays on."""
    pretend(system)
    return run(shlex.join(words))


if __name__ == "__main__":
    if sys.argv[2] == "_worker":
        sys.exit(command(*sys.argv[1:]))
    pretend(sys.argv[1])
    for words in sys.argv[2:]:
        print(f"{words}: {run(words)}", file=sys.stderr)
