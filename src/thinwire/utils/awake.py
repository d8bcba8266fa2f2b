"""Keeps this machine from falling asleep while it trains. Its screen may still lock and go dark.

wakepy asks the system, from a process of its own, which runs this file. A desktop that is slow to
answer therefore delays nothing, and this process gets no thread that would keep it from forking.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading

_RELEASE_S = 0.5


class WakeLock(contextlib.AbstractContextManager["WakeLock"]):
    """Keeps the machine awake from ``acquire`` until ``release``, or the end of this process.

    Where the system has no way for that, as on a server, it does nothing and says nothing.
    """

    def __init__(self) -> None:
        self._is_held = False
        self._holder: subprocess.Popen[bytes] | None = None

    def acquire(self) -> None:
        """Ask the system to stay awake, without waiting for its answer."""
        if self._is_held:
            return
        self._is_held = True
        if sys.platform == "linux" and not os.environ.get("DBUS_SESSION_BUS_ADDRESS"):
            return  # There is no desktop to ask.
        with contextlib.suppress(OSError):
            self._holder = subprocess.Popen(
                [sys.executable, "-P", __file__],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                # Ctrl-C must not reach it, since the run has yet to save.
                start_new_session=True,
                creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
            )

    def release(self) -> None:
        """Let the machine sleep again."""
        holder = self._holder
        self._holder = None
        self._is_held = False
        if holder is None:
            return
        # Closing the pipe would not be enough, since forked workers have it open too.
        with contextlib.suppress(subprocess.TimeoutExpired):
            holder.communicate(b"\n", timeout=_RELEASE_S)
        holder.kill()  # The system drops the request of a process that has ended.
        holder.wait()

    def __enter__(self) -> WakeLock:
        self.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def _stay_awake_until_input() -> None:
    """Keep the machine awake until stdin has a byte or is closed."""
    from wakepy import keep

    is_over = threading.Event()

    def hold() -> None:
        with keep.running(on_fail="pass") as mode:
            if not mode.active:
                os._exit(0)
            is_over.wait()

    # This process has to end with the run even if the desktop never answers.
    holder = threading.Thread(target=hold, daemon=True)
    holder.start()
    os.read(0, 1)
    is_over.set()
    holder.join(_RELEASE_S)


if __name__ == "__main__":
    _stay_awake_until_input()
