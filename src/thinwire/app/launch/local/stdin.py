"""Hands the command's stdin to a worker, whose own is the pipe from the starting process."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

_VARIABLE = "THINWIRE_STDIN"


@contextlib.contextmanager
def share_stdin_with_workers() -> Iterator[None]:
    """Let the workers that are started in this context inherit a copy of stdin."""
    with contextlib.ExitStack() as stack:
        is_closed = sys.__stdin__ is None
        fd = os.dup(os.open(os.devnull, os.O_RDONLY) if is_closed else 0)
        stack.callback(os.close, fd)
        os.set_inheritable(fd, True)
        if sys.platform == "win32":
            import msvcrt

            fd = msvcrt.get_osfhandle(fd)
        else:
            stack.enter_context(_preserve_terminal())
        os.environ[_VARIABLE] = str(fd)
        stack.callback(os.environ.pop, _VARIABLE)
        yield


@contextlib.contextmanager
def _preserve_terminal() -> Iterator[None]:
    """Restore the terminal, which a worker leaves without echo if it is ended at a prompt."""
    import termios

    modes = termios.tcgetattr(0) if os.isatty(0) else None
    try:
        yield
    finally:
        with contextlib.suppress(OSError, termios.error):
            # A job in the background would be stopped for touching the terminal.
            if modes is not None and os.tcgetpgrp(0) == os.getpgrp():
                termios.tcsetattr(0, termios.TCSANOW, modes)


def shared_stdin_fd() -> int | None:
    """Return the descriptor of the shared stdin, or its handle on Windows."""
    return int(os.environ[_VARIABLE]) if _VARIABLE in os.environ else None


def use_shared_stdin() -> None:
    """Make the shared stdin this worker's stdin, if there is one."""
    fd = shared_stdin_fd()
    if fd is None:
        return
    if sys.platform == "win32":
        import msvcrt

        fd = msvcrt.open_osfhandle(fd, os.O_RDONLY)
    os.dup2(fd, 0)
    del os.environ[_VARIABLE]
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115  It lasts to the end.
